"""The format versions of stored data.

What any release has stored opens whole. A release writes only the newest version of each format, converts older ones
where it reads them, and refuses newer ones, so that it never misreads them.

Versions 1 and 2 are not marked, so a reader tells them apart by their fields. From version 3 on, every record names its
version.

Where each format is marked and converted:

- checkpoints (key `format`): fog_learning/migrations.py
- the state files of the agent, each node's daemon (`format_version`): fog_agent/shared/state_files.py,
  fog_agent/daemon/node/assignment_files.py
- the journal, which is the coordinator's database (row `format` of the table `meta`):
  fog_coordinator/restart/journal_migrations.py, fog_coordinator.restart.journal_migrations.py
- the files of trained models (`foglearn_format`): fog_learning/serving/results/result_file.py
- records of the model registry: fog_coordinator/registry/version_records.py,
  fog_coordinator.registry.registrar.py

These formats have their own version numbers, which start at 1:

- the state of the automatic retraining of served models: fog_coordinator/state/retraining.py
- the inputs captured from requests to a served model: fog_agent/shared/capture_store.py
- a training job's copy of those inputs: fog_learning/training/captured.py
- the reference against which drift of the inputs is measured: fog_agent/worker/monitor/drift_references.py
- the events that wait for a broker of the site: fog_agent/worker/events/disk_queue.py
- the windows of a sensor and the answered photos of a folder: fog_agent/sources/source_file.py
- recordings of cameras and sensors: fog_agent/daemon/recording/store.py
- a node's alarms with their evidence, and its verdicts with what refits need (SQLite's `user_version`):
  fog_agent/shared/alarm_store.py, fog_agent/shared/lesson_store.py
- the baselines in a result of the model `baseline`: fog_learning/models/baseline.py,
  fog_learning/models/photo_baseline.py
- the files of pretrained bases, and the ONNX graph in a frozen one (the number that ends a tensor's name):
  fog_learning/models/pretrained/base_file.py, fog_learning/models/pretrained/frozen_graph.py
- backups (`format` in backup.json): fog_coordinator/shell/backup.py

The tables `lease` and `commits` beside a journal in PostgreSQL have no version. They hold nothing that must outlast the
coordinators, and are created when they are missing (fog_coordinator/shell/lease.py).

A node's cache of features has no version, because each key is a digest of all that decides its value
(fog_learning/training/backends/feature_cache.py).
"""

from __future__ import annotations

from typing import Any, Final

import msgspec

from fog_common.errors import ConfigError

FORMAT: Final = 3
"""The version of the agent's state files, the files of trained models and the records of the registry."""
CHECKPOINT_FORMAT: Final = 5
JOURNAL_FORMAT: Final = 4


class FormatError(ConfigError):
    """Stored data has a format version that this release cannot read. Whoever catches it leaves the data as it is."""


def check_format(description: str, version: object, max_version: int = FORMAT) -> int:
    """Check the format version that a stored record names.

    Args:
        description: The record and where it is, for the error message.
        version: The record's version field, as it was decoded.
        max_version: The newest version of this kind of record.

    Raises:
        FormatError: The version is newer than `max_version`, or is not a valid version.
    """
    if type(version) is not int or not 1 <= version <= max_version:
        raise FormatError(
            f"{description} has format version {version!r:.40}, and this foglearn reads versions 1 to {max_version}. "
            "It is left as it is; open it with the release that wrote it, or a later one"
        )
    return version


class _FormatHeader(msgspec.Struct):
    format: Any = msgspec.UNSET


def check_json_format(description: str, text: bytes) -> None:
    """Check the key `format` of a JSON record before its other keys are read.

    A record without that key passes, and so does a text that is not a JSON object.

    Raises:
        FormatError: The version is too new, or is not a valid version.
    """
    try:
        version = msgspec.json.decode(text, type=_FormatHeader).format
    except (msgspec.MsgspecError, ValueError, RecursionError):
        return
    if version is not msgspec.UNSET:
        check_format(description, version)

"""Reads and submits the YAML file of a loop, in which the coordinator retrains a served model as labels arrive.

The file holds a training job under the key `job`. The coordinator runs that job once in each cycle (one retraining with
its rollout), on the request rows that the serving nodes have captured (stored).
"""

from __future__ import annotations

import warnings
from pathlib import Path
from typing import Any

import msgspec
from msgspec import UNSET
from msgspec.structs import replace

from fog_common import config
from fog_common.errors import ConfigError
from fog_common.wire.api.requests import StartLoop
from fog_common.wire.api.retraining import LoopFile, LoopStatus
from fog_learning.core.registry import method_of
from fog_learning.features.retraining import check_can_train_on_captured
from fog_learning.job.sections import JobFile, job_spec
from fog_learning.validation.job_reader import job_from_document
from fog_learning.validation.job_warnings import collect_warnings
from foglearn.client import Client
from foglearn.pretrained import with_pretrained_base
from foglearn.projects import Log, ship_projects


def read_loop(document: config.Document, warn: Log = warnings.warn) -> LoopFile:
    """Validate a loop file and the job in it, or raise ConfigError with the line of the mistake.

    `warn` receives a message for each key that has no effect.
    """
    if "method" in document.root:
        raise document.error(
            ("method",), "this looks like a job file; a loop file has its keys under `job` (see `fogctl docs loop`)"
        )
    file = document.to(LoopFile)
    if "retrain" in file.job:
        raise document.error(("job", "retrain"), "the loop sets this in each cycle; remove the section")

    def within_job_section(by_path: dict[config.KeyPath, Any]) -> dict[config.KeyPath, Any]:
        return {path[1:]: value for path, value in by_path.items() if path[:1] == ("job",)}

    # Make the section a document of its own, whose errors still point at the lines of the loop file.
    section = config.Document(
        # The job as a cycle runs it, with the section `retrain`, which names the model to start from.
        file.cycle_job(file.model),
        document.source,
        within_job_section(document.lines),
        within_job_section(document.override_options),
        (),  # blank_keys
        within_job_section(document.number_literals),
    )
    _require_captured(section)
    job = job_from_document(section, require_startable=True)
    # The nodes are not known here, so do not assume that they are all of one kind and at one site (flat).
    for text in collect_warnings(section, job, is_flat_fleet=False):
        warn(text)
    # `retrain` was added only for the validation.
    return replace(file, job=job_spec(replace(job, retrain=UNSET)))


def _require_captured(section: config.Document) -> None:
    """Raise ConfigError if the job cannot train on the rows that serving nodes have captured.

    This is checked first, because another error's remedy could be to move rows between nodes, which a loop must not do.
    """
    try:
        job = section.to(JobFile)
        method_of(job)
    except ConfigError:  # job_from_document reports these errors later
        return
    try:
        check_can_train_on_captured(job)
    except ConfigError as error:
        raise section.add_location(error) from None


def submit_loop(
    client: Client, file: LoopFile, key: Path | None = None, unsigned: bool = False, log: Log = warnings.warn
) -> LoopStatus:
    """Upload the code folders and the pretrained model that a validated loop needs, and start the loop.

    `key` is the private key that signs the code, unless `unsigned` is set. Raises the errors of
    `foglearn.submission.submit`.
    """
    job = with_pretrained_base(file.job, client, push=True, log=log)
    job = ship_projects(client, job, key, unsigned, log)
    return client.ask(StartLoop(file.model, msgspec.to_builtins(replace(file, job=job))))

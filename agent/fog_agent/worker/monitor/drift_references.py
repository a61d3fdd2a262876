"""The drift of one node's requests: thins them in time, and keeps each version's reference over restarts."""

from __future__ import annotations

import contextlib
import logging
import math
import time
from pathlib import Path
from random import Random
from typing import Final

import msgspec
from msgspec import Struct

from fog_agent.worker.monitor.sampling import Allowance, AnsweredRows
from fog_common.compat.formats import check_format
from fog_common.system.durable_files import write_durably
from fog_common.wire.serving.monitoring import DriftState
from fog_learning.job.drift_settings import Drift
from fog_learning.serving.drift_statistics import DriftDetector, DriftRecord, features_of
from fog_learning.serving.inference.arrays import tensor_array
from fog_learning.serving.inference.request_sample import MOST_ANSWERED

log = logging.getLogger(__name__)

DRIFT_FORMAT: Final = 1
VERSIONS: Final = 2
"""Whose references are kept, so that a rollback finds its own."""
CPU_SHARE: Final = 0.01
"""Fewer rows are counted if they would take more of a core, as large photos do."""


class _Stored(Struct):
    format: int
    records: dict[int, DriftRecord]


class DriftWatch:
    def __init__(self, settings: Drift, file: Path) -> None:
        """FormatError for the file of a later release."""
        self._settings, self._file, self._random = settings, file, Random()
        self.wanted = math.ceil(1 / max(settings.every_s, 1 / MOST_ANSWERED))
        """Requests in a second."""
        self._allowance: Allowance | None = None
        self._detectors: dict[int, DriftDetector] = {}
        try:
            content = file.read_bytes()
            check_format(str(file), msgspec.json.decode(content, type=dict).get("format"), DRIFT_FORMAT)
            self._detectors = {version: self._detector(each) for version, each in msgspec.json.decode(content, type=_Stored).records.items()}
        except FileNotFoundError:
            pass
        except (OSError, msgspec.MsgspecError, UnicodeError) as error:
            log.warning("the reference for drift cannot be read, and is learned again: %s", error)

    def state(self, version: int) -> DriftState:
        return detector.record.shown if (detector := self._detectors.get(version)) else DriftState()

    def add(self, now: float, version: int, rows: AnsweredRows) -> None:
        if not (count := self._due(now, rows)):
            return
        if version not in self._detectors:
            self._detectors = dict([*self._detectors.items(), (version, self._detector())][-VERSIONS:])
        began, closed = time.thread_time(), []
        for request, places in rows.by_request(self._random.sample(range(len(rows)), count)):
            closed += self._detectors[version].add(
                features_of(rows.signature, rows.inputs(request, places), tensor_array(request.outputs[0])[places])
            )
        if self._allowance is not None:
            self._allowance.per_s = 1 / max(self._settings.every_s, (time.thread_time() - began) / count / CPU_SHARE)
        if closed:
            with contextlib.suppress(OSError):  # the next window tries again
                records = {number: each.record for number, each in self._detectors.items()}
                write_durably(self._file, msgspec.json.encode(_Stored(DRIFT_FORMAT, records)))

    def _due(self, now: float, rows: AnsweredRows) -> int:
        """A pause makes up for the rows of one request, such as an hour's readings, but not for a burst of requests after a night."""
        if not (every_s := self._settings.every_s):
            return len(rows)
        self._allowance = self._allowance or Allowance(1 / every_s, self._settings.window_rows)
        due = self._allowance.take(now, self._settings.window_rows)
        return min(due, len(rows), self.wanted * math.ceil(len(rows) / len(rows.requests)))

    def _detector(self, record: DriftRecord | None = None) -> DriftDetector:
        return DriftDetector(self._settings.window_rows, self._settings.reference_windows, record)

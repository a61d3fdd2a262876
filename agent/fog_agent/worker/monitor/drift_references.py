"""Measures the data drift of the inference requests that one node answers.

A detector collects the sampled rows into windows. It compares each window with a *reference*, which is what it has
learned to be normal under that model version. The references are kept in a file, so that they survive restarts.
"""

from __future__ import annotations

import contextlib
import logging
import math
import time
from collections.abc import Iterable, Iterator
from itertools import groupby
from pathlib import Path
from random import Random
from typing import Any, Final

import msgspec
import numpy as np
from msgspec import Struct
from msgspec.structs import replace
from numpy.typing import NDArray

from fog_agent.worker.monitor.sampling import AnsweredRows
from fog_common.compat.formats import check_format
from fog_common.system.durable_files import write_durably
from fog_common.system.token_bucket import TokenBucket
from fog_common.wire.serving.monitoring import DriftAcceptance, DriftState
from fog_learning.job.drift_settings import Drift
from fog_learning.serving.drift_features import features_of, object_detector_features
from fog_learning.serving.drift_statistics import DriftDetector, DriftRecord
from fog_learning.serving.inference.arrays import tensor_array
from fog_learning.serving.inference.request_sample import MAX_SAMPLED_REQUESTS

log = logging.getLogger(__name__)

DRIFT_FORMAT: Final = 2
"""Format 2 adds the normal ranges to the histograms of format 1, and the fields that it adds all have defaults.

The state of a record of format 1 is reported until its next window.
"""
MAX_KEPT_VERSIONS: Final = 2
"""For how many versions the reference is kept, so that it is still there after a rollback."""
MAX_BYTES_PER_WINDOW: Final = 200_000
"""A larger file is not saved after each window, which spares an SD card."""
MAX_CPU_SHARE: Final = 0.01
"""The share of a core that drift may use. Fewer rows are sampled if they are expensive, as large photos are."""


class _DriftFile(Struct):
    format: int
    records: dict[int, DriftRecord]
    accepted: int = 0
    """The number of the last acceptance that was carried out."""


class DriftMonitor:
    """Feeds a rate-limited sample of the answered rows to one drift detector per model version."""

    def __init__(self, settings: Drift, file: Path) -> None:
        """Load the stored references. Raise FormatError if the file was written by a later release."""
        self._settings = settings
        self._file = file
        self._rng = Random()
        self.requests_per_tick = math.ceil(1 / max(settings.every_s, 1 / MAX_SAMPLED_REQUESTS))
        """How many requests the caller should sample in each tick (second).

        It is one every `every_s` seconds, but at most MAX_SAMPLED_REQUESTS.
        """
        self._token_bucket: TokenBucket | None = None
        self._detectors: dict[int, DriftDetector] = {}
        self._accepted = 0
        self._file_bytes = 0
        self._unsaved_windows = 0
        try:
            content = file.read_bytes()
            check_format(str(file), msgspec.json.decode(content, type=dict).get("format"), DRIFT_FORMAT)
            stored = msgspec.json.decode(content, type=_DriftFile)
            self._accepted = stored.accepted
            self._detectors = {version: self._new_detector(record) for version, record in stored.records.items()}
        except FileNotFoundError:
            pass
        except (OSError, msgspec.MsgspecError, KeyError, ValueError) as error:
            log.warning("the reference for drift cannot be read, and is learned again: %s", error)

    def state(self, version: int) -> DriftState:
        detector = self._detectors.get(version)
        return replace(detector.record.drift_state if detector else DriftState(), accepted=self._accepted)

    def accept(self, version: int, acceptance: DriftAcceptance) -> None:
        """End the version's alarm, and take what it sees now as normal. A repeated acceptance changes nothing."""
        if acceptance.number == self._accepted or not version:  # 0 means that no version is loaded yet
            return
        if acceptance.forget:
            self._detectors = {}
        elif version in self._detectors:
            self._detectors[version].accept()
        self._accepted = acceptance.number
        self._save()

    def add(self, now: float, version: int, rows: AnsweredRows, ticks: int = 1) -> None:
        """Feed a random sample of the rows to the version's detector, and save all detectors when that is due.

        The detector watches features of the model's inputs and of its first output, such as the predicted class.
        `ticks` is the number of seconds in which the rows were answered.
        """
        count = self._take_row_quota(now, rows, ticks)
        if not count:
            return
        detector = self._use_detector(version)
        previous_state = detector.record.drift_state.state
        started_at = time.thread_time()
        unix_time = now + time.time() - time.monotonic()
        closed_windows = []
        for features in _features(rows, self._rng.sample(range(len(rows)), count)):
            closed_windows += detector.add(features, unix_time)
        if self._token_bucket is not None:
            cpu_s_per_row = (time.thread_time() - started_at) / count
            self._token_bucket.rate_per_s = 1 / max(self._settings.every_s, cpu_s_per_row / MAX_CPU_SHARE)
        self._unsaved_windows += len(closed_windows)
        is_due = self._unsaved_windows * MAX_BYTES_PER_WINDOW >= self._file_bytes
        if closed_windows and (is_due or detector.record.drift_state.state != previous_state):
            self._save()

    def _use_detector(self, version: int) -> DriftDetector:
        """Return the version's detector. A new one displaces that of the version that was served longest ago."""
        detector = self._detectors.get(version) or self._new_detector()
        others = [item for item in self._detectors.items() if item[0] != version]
        self._detectors = dict([*others, (version, detector)][-MAX_KEPT_VERSIONS:])  # other threads read the old one
        return detector

    def _save(self) -> None:
        records = {version: detector.record for version, detector in self._detectors.items()}
        content = msgspec.json.encode(_DriftFile(DRIFT_FORMAT, records, self._accepted))
        with contextlib.suppress(OSError):  # a later window tries again
            write_durably(self._file, content)
            self._file_bytes = len(content)
            self._unsaved_windows = 0

    def _take_row_quota(self, now: float, rows: AnsweredRows, ticks: int) -> int:
        """Return how many of these rows may be sampled now.

        The allowance that builds up during a pause may be spent on a request with many rows, such as an hour's
        readings. It may not be spent on a burst of requests, such as the first ones after a night.
        """
        every_s = self._settings.every_s  # one row is sampled in this many seconds, or every row if it is 0
        if not every_s:
            return len(rows)
        if self._token_bucket is None:
            self._token_bucket = TokenBucket(1 / every_s, self._settings.window_rows)
        granted = self._token_bucket.take(now, self._settings.window_rows)
        rows_per_request = math.ceil(len(rows) / len(rows.requests))
        return min(granted, len(rows), ticks * self.requests_per_tick * rows_per_request)

    def _new_detector(self, record: DriftRecord | None = None) -> DriftDetector:
        return DriftDetector(self._settings.window_rows, self._settings.reference_windows, record)


def _features(rows: AnsweredRows, chosen_rows: Iterable[int]) -> Iterator[dict[str, NDArray[Any]]]:
    """Windows are small and come one by one, so those of equal shapes are taken together."""
    signature = rows.signature
    parts = ((rows.inputs(request, indices), request, indices) for request, indices in rows.by_request(chosen_rows))
    if signature.detector:
        yield from (object_detector_features(signature, inputs) for inputs, _, _ in parts)
        return
    pairs = ((inputs, tensor_array(request.outputs[0])[indices]) for inputs, request, indices in parts)
    if not signature.windows:
        yield from (features_of(signature, *pair) for pair in pairs)
        return
    for _, alike in groupby(pairs, lambda pair: {name: array.shape[1:] for name, array in pair[0].items()}):
        feeds, outputs = zip(*alike, strict=True)
        joined = {name: np.concatenate([feed[name] for feed in feeds]) for name in feeds[0]}
        yield features_of(signature, joined, np.concatenate(outputs))

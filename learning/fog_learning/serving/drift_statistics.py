"""Detects drift in the inputs and outputs of a model that a node serves (ADR 86). Needs only numpy.

`drift_features` turns the answered rows into features, and the detector here collects them into windows.
`drift_windows` summarises each window in statistics, and `drift_ranges` compares these with what is normal.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import numpy as np
from msgspec import Struct, field
from msgspec.structs import replace

from fog_common.wire.serving.monitoring import MAX_DRIFT_SCORE, DriftCause, DriftState
from fog_common.wire.text import printable
from fog_learning.core.arrays import Array
from fog_learning.serving.drift_features import features_of
from fog_learning.serving.drift_ranges import LEARNING_S, WEEK_S, NormalRanges
from fog_learning.serving.drift_windows import Statistic, Stillness, WindowSummary

__all__ = ["DriftDetector", "DriftRecord", "features_of"]


MIN_WINDOW_SHARE: Final = 0.1
"""On a slow line, a window ends after `window_rows` seconds, once it has this share of its rows."""
WINDOWS_TO_END_ALARM: Final = 3
BINS: Final = 10


class DriftRecord(Struct):
    """The state of a detector that survives a restart of its process."""

    edges: dict[str, list[float]] = {}
    """The bin edges of each numeric feature, which are the deciles of the first window."""
    reference: dict[str, list[int]] = {}
    """The histogram of each feature over the windows without an alarm while learning. It gives the reported distance."""
    quiet_windows: int = field(default=0, name="against")
    """The number of consecutive windows of the present alarm in which nothing was beyond the bar."""
    drift_state: DriftState = field(default=DriftState(), name="shown")
    features: list[str] = []
    ranges: dict[str, bytes] = {}
    """The arrays of NormalRanges. A record of format 1 has none, and learns them from its next window on."""
    stillness: Stillness = field(default_factory=Stillness)
    reference_windows: int = 0
    """How many windows were learned without a comparison."""
    age_s: float = 0.0
    """The time since the first window began."""
    last_window_at: float | None = None


class DriftDetector:
    """Detects drift in the rows that one version of a model receives on one node.

    The first `reference_windows` windows are taken to be normal. An alarm begins when a statistic is beyond its bar.
    A partly filled window is not in `record`, so a restart loses it.
    """

    def __init__(self, window_rows: int, reference_windows: int, record: DriftRecord | None = None) -> None:
        """Raise KeyError or ValueError if the record is damaged."""
        self.record = record or DriftRecord()
        self._window_rows = window_rows
        self._reference_windows = reference_windows
        self._ranges = NormalRanges.from_bytes(self.record.ranges) if self.record.ranges else None
        self._window: dict[str, Array] = {}
        self._filled_rows = 0
        self._window_began_at = 0.0

    def add(self, features: Mapping[str, Array], at: float | None = None) -> list[bool]:
        """Count rows, and return for each window that they close whether it is beyond the bar.

        `at` is the Unix time of the rows. Without it, they are taken to be a second apart.
        """
        if not self._window:
            self._window = {name: np.empty(self._window_rows, values.dtype) for name, values in features.items()}
        rows = len(next(iter(features.values())))
        consumed_rows = 0
        window_results = []
        while count := min(rows - consumed_rows, self._window_rows - self._filled_rows):
            if at is not None and not self._filled_rows:
                self._window_began_at = at
            destination = slice(self._filled_rows, self._filled_rows + count)
            for name, values in features.items():
                self._window[name][destination] = values[consumed_rows : consumed_rows + count]
            consumed_rows += count
            self._filled_rows += count
            is_late = at is not None and at - self._window_began_at >= self._window_rows
            if self._filled_rows >= self._window_rows * (MIN_WINDOW_SHARE if is_late else 1):
                window_results.append(self._close_window(at))
        return window_results

    def accept(self) -> None:
        """End the alarm, and add the present state to what is normal."""
        record = self.record
        if self._ranges is not None:
            self._ranges.accept()
            record.ranges = self._ranges.to_bytes()
        # Whoever accepts a change has not accepted a fault that is only beginning.
        if record.drift_state.cause != "changed":
            record.stillness.allow_present_rests()
        record.quiet_windows = 0
        score = None if record.drift_state.score is None else 0.0
        record.drift_state = self._without_alarm(replace(record.drift_state, score=score))

    def _close_window(self, at: float | None) -> bool:
        names = [str(name) for name in self._window]
        if self._ranges is not None and self.record.features != names:  # the reference is that of other features
            self.record, self._ranges = DriftRecord(), None
        record = self.record
        record.features = names
        rows, self._filled_rows = self._filled_rows, 0
        window = {name: values[:rows] for name, values in self._window.items()}
        now = self._advance_clock(at, rows)
        summary = WindowSummary(window, record.stillness, self._ranges.centre if self._ranges else None)
        if self._ranges is None:
            self._ranges = NormalRanges(summary.values, summary.is_settled)
        if _is_fault_over(record.drift_state, summary, self._ranges):
            self._ranges.restart_spans()
        margins = self._ranges.margins(summary, record.age_s)
        is_reference = record.reference_windows < self._reference_windows
        if is_reference:
            record.reference_windows += 1
            margins[:] = np.inf
        scores = self._ranges.add(summary, margins, record.age_s)
        record.ranges = self._ranges.to_bytes()
        state = DriftState(windows=record.drift_state.windows + 1, learning_left_s=max(0.0, LEARNING_S - record.age_s))
        record.drift_state = state if is_reference else self._judge(state, summary, scores, window, now)
        if record.drift_state.state == "learning":
            for name, values in window.items():
                record.reference[str(name)] = np.add(*self._histograms(name, values)).tolist()
        return bool(scores.max() > 1)

    def _advance_clock(self, at: float | None, rows: int) -> float:
        """Add the window's time to the age of the reference, and return the time at which it ends."""
        record = self.record
        previous = self._window_began_at if record.last_window_at is None else record.last_window_at
        record.last_window_at = previous + rows if at is None else at
        elapsed_s = record.last_window_at - previous
        if 0 < elapsed_s < WEEK_S:  # otherwise the clock was set, or the node saw nothing of a whole cycle
            record.age_s += elapsed_s
        return record.last_window_at

    def _judge(
        self, state: DriftState, summary: WindowSummary, scores: Array, window: Mapping[str, Array], now: float
    ) -> DriftState:
        """Return the state after a window that has been compared with the reference."""
        record = self.record
        previous = record.drift_state
        was_drifting = previous.state == "drifting"
        score = min(float(scores.max()), MAX_DRIFT_SCORE)
        record.quiet_windows = record.quiet_windows + 1 if was_drifting and score <= 1 else 0
        if 0 < record.quiet_windows < WINDOWS_TO_END_ALARM:
            return replace(previous, windows=state.windows, score=score, learning_left_s=state.learning_left_s)
        feature, cause = _most_telling(summary, scores)
        distance = self._distance(feature, window[feature])
        state = replace(state, distance=distance, feature=printable(str(feature), 100), score=score)
        if score <= 1:
            return self._without_alarm(state)
        return replace(state, state="drifting", cause=cause, since=previous.since if was_drifting else max(0.0, now))

    def _without_alarm(self, state: DriftState) -> DriftState:
        is_learning = self.record.age_s < LEARNING_S or self.record.reference_windows < self._reference_windows
        return replace(state, state="learning" if is_learning else "steady", cause=None, since=None)

    def _distance(self, name: str, values: Array) -> float:
        """Return the total variation between a window's values and the reference."""
        reference, window = self._histograms(name, values)
        return min(1.0, float(np.abs(reference / max(reference.sum(), 1) - window / window.sum()).sum() / 2))

    def _histograms(self, name: str, values: Array) -> tuple[Array, Array]:
        """Return the reference histogram and the window's histogram of a feature, padded to the same length."""
        if values.dtype.kind == "f":
            finite = np.isfinite(values)
            if name not in self.record.edges:
                sorted_values = np.sort(values[finite]) if finite.any() else np.zeros(1)
                self.record.edges[str(name)] = sorted_values[np.arange(1, BINS) * len(sorted_values) // BINS].tolist()
            edges = self.record.edges[name]
            # A value equal to several edges gets the middle bin, so a constant column has bins on both sides.
            # NaN and infinity get an extra bin.
            bin_indices = (np.searchsorted(edges, values, "left") + np.searchsorted(edges, values, "right")) // 2
            values = np.where(finite, bin_indices, BINS)
        reference = self.record.reference.get(name, [])
        window = np.bincount(values, minlength=len(reference))
        return np.array(reference + [0] * (len(window) - len(reference))), window


def _is_fault_over(state: DriftState, summary: WindowSummary, ranges: NormalRanges) -> bool:
    """Whether the alarm is for a fault with a name, of which this window shows nothing."""
    if state.cause in (None, "changed") or (state.score or 0) <= 1:
        return False
    unusual = (summary.statistics[index] for index in np.flatnonzero(ranges.is_above_range(summary.values)))
    return all(statistic.cause == "changed" for statistic in (*unusual, *summary.stopped))


def _most_telling(summary: WindowSummary, scores: Array) -> Statistic:
    """Return the statistic to report. A fault with a name explains the other changes, so it comes first."""
    ranked = [summary.statistics[int(index)] for index in np.argsort(-scores, kind="stable")]
    beyond = ranked[: np.count_nonzero(scores > 1)]
    if not beyond:
        return ranked[0]
    # Standing still changes the spread before it has lasted long enough for an alarm of its own.
    changed = {statistic.feature for statistic in beyond}
    stopped = [
        statistic for statistic in summary.stopped if statistic.cause == "frozen" or statistic.feature in changed
    ]
    causes: tuple[DriftCause, ...] = ("black", "frozen", "stuck", "changed")
    chosen = min([*beyond, *stopped], key=lambda statistic: causes.index(statistic.cause))
    black = Statistic(chosen.feature, "black")
    # A camera that has been black from the start is noticed only because its picture never changes.
    return black if chosen.cause == "frozen" and summary.values[summary.statistics.index(black)] == 1 else chosen

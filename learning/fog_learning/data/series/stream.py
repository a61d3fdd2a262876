"""Cut live readings into the windows that a model takes, as `read_prediction_windows` cuts a file. Does no I/O."""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping, Sequence
from math import inf, isfinite, nan
from typing import Any, Final, NamedTuple

import numpy as np

from fog_common.wire.data.windows import Windowing
from fog_learning.data.series.resampling import Resampler, Row

MAX_SMOOTH_STEP: Final = 0.63
"""As a share of a quantity's standard deviation. The steps of pure noise have 1.4."""


class Window(NamedTuple):
    """One example of shape (features, length), with the time of its last row."""

    time: float
    values: np.ndarray[Any, Any]
    spans_restart: bool = False


class Run(NamedTuple):
    """The latest rows of a stretch without a gap, of shape (rows, features), and the time of the last."""

    time: float
    rows: np.ndarray[Any, Any]
    length: int
    """That of the whole stretch, which decides when the next window is due."""
    whole_from: int


class WindowStream:
    """Collects the readings of one series, which must come in the order of their times.

    If the model's training data was not resampled, the readings with one time make up a row, which needs all features.
    """

    def __init__(self, windowing: Windowing, features: Sequence[str]) -> None:
        self._windowing = windowing
        self._feature_indices = {name: index for index, name in enumerate(features)}
        self._resampler = None
        if windowing.resampled:
            self._resampler = Resampler(windowing.period, windowing.longest_silence, len(features))
        self._late_rows = 0
        self._partial_row: dict[int, float] = {}
        self._partial_row_time = -inf
        # The latest rows of the current run, which is a stretch of complete rows without a gap.
        self._rows: deque[list[float]] = deque(maxlen=windowing.length)
        self._run_length = 0
        self._last_row_time = -inf
        self._earlier: Run | None = None
        self._earlier_until = inf
        self._row_s = 0.0
        self._whole_from = 0
        """The row of the run with which a window must begin to have no rows from before a gap that was bridged."""

    @property
    def late_readings(self) -> int:
        """The number of readings that came too late for their row."""
        return self._resampler.late_readings if self._resampler else self._late_rows

    def add(self, time: float, values: Mapping[str, float]) -> list[Window]:
        """Take the values of one or more quantities, and return the windows that they complete.

        A value that is not finite counts as missing. Quantities that the model does not take are ignored.
        """
        readings = {
            self._feature_indices[name]: value if isfinite(value) else nan
            for name, value in values.items()
            if name in self._feature_indices
        }
        if self._resampler is None:
            return self._add_to_row(time, readings) if readings else []
        rows = [row for index, value in readings.items() for row in self._resampler.add(time, index, value)]
        return self._append_resampled(rows)

    def advance(self, time: float) -> list[Window]:
        """Return the windows that are complete if no reading will come any more with a time before `time`."""
        return self._append_resampled(self._resampler.advance(time)) if self._resampler else []

    @property
    def next_window_time(self) -> float:
        """The time before which `advance` gives no window."""
        if self._resampler is None:
            return inf
        first_row = self._run_length + 1 - self._windowing.length
        return self._resampler.completion_time(1 + (-first_row if first_row < 0 else -first_row % self._windowing.step))

    def run(self) -> Run | None:
        if not self._run_length:
            return self._earlier
        rows = np.array(self._rows, np.float64)[-self._run_length :]
        return Run(self._last_row_time, rows, self._run_length, self._whole_from)

    def resume(self, run: Run, until: float, row_s: float) -> None:
        """Let the next complete row continue the run of an earlier stream, unless its time is after `until`."""
        self._earlier, self._earlier_until, self._row_s = run, until, row_s

    def _bridge(self, run: Run, time: float, row: list[float]) -> None:
        rows, lost = run.rows, round((time - run.time) / self._row_s) - 1
        if lost > 0 and len(rows) > 2:
            with np.errstate(all="ignore"):
                rows = _leading_to(np.array(row), rows, lost)
        self._rows.extend(rows.tolist())
        self._run_length = run.length
        self._whole_from = run.length if lost > 0 else run.whole_from

    def _append_resampled(self, rows: list[Row]) -> list[Window]:
        return [window for row in rows for window in self._append(row.tick * self._windowing.period, row.values)]

    def _add_to_row(self, time: float, readings: dict[int, float]) -> list[Window]:
        if self._windowing.time:
            if time <= self._last_row_time or time < self._partial_row_time:
                self._late_rows += 1
                return []
            if self._partial_row and time != self._partial_row_time:  # the row before stays incomplete
                self._partial_row = {}
                self._run_length = 0
        self._partial_row |= readings
        self._partial_row_time = time
        if len(self._partial_row) < len(self._feature_indices):
            return []
        row = [value for _, value in sorted(self._partial_row.items())]
        self._partial_row = {}
        return self._append(time, row)

    def _append(self, time: float, row: list[float]) -> list[Window]:
        if self._windowing.time and time - self._last_row_time > self._windowing.longest_row_distance:
            self._run_length = 0
        self._last_row_time = time
        if not all(map(isfinite, row)):
            self._run_length = 0
            return []
        if self._earlier is not None:
            if time <= self._earlier_until:
                self._bridge(self._earlier, time, row)
            self._earlier = None
        if not self._run_length:
            self._whole_from = 0
        self._rows.append(row)
        self._run_length += 1
        first_row = self._run_length - self._windowing.length
        if first_row < 0 or first_row % self._windowing.step:
            return []
        return [Window(time, np.array(self._rows, np.float64).T, first_row < self._whole_from)]


def _leading_to(row: np.ndarray[Any, Any], rows: np.ndarray[Any, Any], lost: int) -> np.ndarray[Any, Any]:
    """Return rows that can stand before `row`, which has come after a gap. A jump there would look like a fault.

    A quantity that moves smoothly gets a straight line across the gap. For a noisy one, a line would look as wrong, so
    its old values move towards the new one until the jump is an ordinary step.
    """
    usual_step = np.sqrt(np.square(np.diff(rows, axis=0)).mean(0))
    with_line = np.vstack([rows, np.linspace(rows[-1], row, lost + 2)[1:-1]])[-len(rows) :]
    jump = row - rows[-3:].mean(0)
    moved = rows + jump - jump.clip(-usual_step, usual_step)
    return np.where(usual_step <= MAX_SMOOTH_STEP * rows.std(0), with_line, moved)

"""Makes the windows or table rows of one series from its readings, whose values have the names of a model's columns.

`WindowStream` cuts the windows, as it does in training. The classes here add what only live readings need: they come
with jitter, in pieces, and not at all while nothing changes. This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from math import inf, nan
from typing import Any, Final, NamedTuple

from msgspec.structs import replace

from fog_agent.sources.sensor.messages import Faults
from fog_agent.sources.sensor.times import format_seconds
from fog_common.wire.data.windows import Windowing, is_same_rate
from fog_learning.data.requests.served_columns import format_names
from fog_learning.data.series.stream import Run, WindowStream

JITTER_S: Final = 1.0
"""How much later than its turn a row may arrive without leaving a gap."""
SETTLE_S: Final = 0.25
"""How long a table row waits for the other quantities, if each comes in a message of its own."""
_RATE_ROWS: Final = 20
_RATE_S: Final = 10.0
"""The rate is measured over at least so many rows and seconds, so that jitter does not matter."""
MAX_LEAP_ROWS: Final = 2000
"""The most rows beyond one window that are made at once from held values. After a longer leap, the window is new."""

Cells = dict[str, Any]


class Made(NamedTuple):
    """A window as an array of shape (features, length), or a table row as `Cells`."""

    time: float
    content: Any
    spans_restart: bool = False


class Series:
    """Makes windows or rows of readings. A subclass overrides what applies to it."""

    problem = ""
    """Why the readings give nothing, if that is known."""
    unit_s = 1.0
    """The unit of the model's period. It is less than a second if the training table had times in milliseconds."""

    def hold(self, cells: Cells) -> None:
        """Take values of unknown age, which may complete new readings but make nothing by themselves."""

    def add(self, time: float, arrived_at: float, cells: Cells) -> list[Made]:
        raise NotImplementedError

    def advance(self, time: float, now: float) -> list[Made]:
        """Return what is complete if no reading before `time` will come. `now` is by the monotonic clock."""
        return []

    def wait_s(self, time: float, now: float) -> float:
        """Return for how long `advance` will give nothing, if both of its arguments move on with the clock."""
        return inf

    def run(self) -> Run | None:
        """Return the rows that the next window would go on from."""
        return None

    def resume(self, run: Run, until: float, row_s: float, unit_s: float) -> None:
        """Let the first row follow these, unless its time is after `until`."""


class ResampledSeries(Series):
    """The windows of a model whose training data was resampled, so that readings may come at any times."""

    def __init__(self, windowing: Windowing, features: Sequence[str], faults: Faults) -> None:
        self._windowing = windowing
        self._features = features
        self._faults = faults
        self._stream = WindowStream(windowing, features)
        self._held: Cells = {}
        self._latest: Cells = {}
        self._time: float | None = None
        """The latest time that the stream has been told. It is None until the stream has had a reading."""
        self._open_row_time = inf
        """The time of the row that was still open at a restart."""
        max_leap = (windowing.length + MAX_LEAP_ROWS) * windowing.period
        self._max_leap = max_leap if windowing.longest_silence > max_leap else inf

    def hold(self, cells: Cells) -> None:
        self._held |= cells

    def add(self, time: float, arrived_at: float, cells: Cells) -> list[Made]:
        self._move_to(time)
        if self._time is None:
            self._time = time
            if 0 < time - self._open_row_time <= self._windowing.period:  # no whole row was missed
                self._stream.add(self._open_row_time, self._held)
        if self._held:
            cells, self._held = self._held | cells, {}
        self._latest |= cells
        late_before = self._stream.late_readings
        windows = self._stream.add(time, cells)
        if self._stream.late_readings > late_before:
            self._faults.add("late_reading", f"a reading of {format_names(list(cells))} came too late for its row")
        return [Made(*window) for window in windows]

    def advance(self, time: float, now: float) -> list[Made]:
        self._move_to(time)
        return [] if self._time is None else [Made(*window) for window in self._stream.advance(time)]

    def wait_s(self, time: float, now: float) -> float:
        return self._stream.next_window_time - time

    def run(self) -> Run | None:
        return self._stream.run()

    def resume(self, run: Run, until: float, row_s: float, unit_s: float) -> None:
        self._stream.resume(run, until, row_s)
        self._open_row_time = run.time + row_s

    def _move_to(self, time: float) -> None:
        if self._time is None:
            return
        if time - self._time <= self._max_leap:
            self._time = max(self._time, time)
            return
        self._faults.add("gap", f"no reading came for {format_seconds(time - self._time)}, so the window begins anew")
        self._stream = WindowStream(self._windowing, self._features)
        self._held = self._latest | self._held
        self._time = None


class EvenSeries(Series):
    """The windows of a model that was trained on complete rows, each of which needs a new value of every feature.

    With timestamps, the readings with one time are a row. Without, a row is complete when each feature has come once.
    Held values are ignored, since an old one belongs to no row.
    """

    def __init__(self, windowing: Windowing, features: Sequence[str], has_timestamps: bool, faults: Faults) -> None:
        self._windowing = windowing
        self._features = features
        self._faults = faults
        self._has_timestamps = has_timestamps
        self._set_unit(1.0)
        self._stream = WindowStream(replace(windowing, time=""), features)  # the gaps are found here
        self._row: Cells = {}
        self._piece_time = -inf
        self._row_time = -inf
        self._is_in_step = False
        self._gaps_in_a_row = 0
        self._rate_start = -inf
        self._rate_rows = 0

    def add(self, time: float, arrived_at: float, cells: Cells) -> list[Made]:
        if self._has_timestamps and (time <= self._row_time or time < self._piece_time):
            self._faults.add("late_reading", "a reading is no newer than the row before it, and is left out")
            return []
        if self._row and self._begins_new_row(time, cells):
            if self._is_in_step or self._has_timestamps or not self._row.keys().isdisjoint(cells):
                lacking = format_names([name for name in self._features if name not in self._row])
                self._faults.add("missing_field", f"a row lacks {lacking}, so the window begins anew")
            self.interrupt()
        self._row |= cells
        self._piece_time = time
        if len(self._row) < len(self._features):
            return []
        row, self._row = self._row, {}
        self._check_distance(time)
        self._is_in_step = True
        windows = self._stream.add(time, row)
        return [] if self.problem else [Made(*window) for window in windows]

    def run(self) -> Run | None:
        return None if self.problem else self._stream.run()

    def resume(self, run: Run, until: float, row_s: float, unit_s: float) -> None:
        self._stream.resume(run, until, row_s)
        self._set_unit(unit_s)

    def interrupt(self) -> None:
        """Begin the window anew, because rows may have been lost."""
        self._row = {}
        self._end_run()

    def _set_unit(self, unit_s: float) -> None:
        windowing = self._windowing
        self.unit_s = unit_s
        self._period = windowing.period * unit_s
        self._max_distance = inf
        if windowing.time and windowing.longest_row_distance:
            self._max_distance = windowing.longest_row_distance * unit_s + (0 if self._has_timestamps else JITTER_S)

    def _begins_new_row(self, time: float, cells: Cells) -> bool:
        pause = time - self._piece_time
        if self._has_timestamps:
            return pause > 0
        # Listening may have begun in the middle of a row. The longest pause of a period lies between two rows.
        is_between_rows = not self._is_in_step and 0 < 0.6 * self._period < pause
        return is_between_rows or pause > self._max_distance or not self._row.keys().isdisjoint(cells)

    def _end_run(self) -> None:
        self._stream.add(self._row_time, dict.fromkeys(self._features, nan))
        self._is_in_step = False
        self._rate_start = -inf

    def _check_distance(self, time: float) -> None:
        """End the run at a gap, and notice rows that come at another rate than in training."""
        distance = time - self._row_time
        self._row_time = time
        if self._max_distance < distance < inf:
            self._end_run()
            self._gaps_in_a_row += 1
            if self._gaps_in_a_row >= 3:
                self._set_wrong_rate(distance)
            else:
                self._faults.add("gap", f"no row came for {format_seconds(distance)}, so the window begins anew")
        elif self._gaps_in_a_row:
            self._gaps_in_a_row = 0
            self.problem = ""
        if self._rate_start == -inf:
            self._rate_start, self._rate_rows = time, 0
            return
        self._rate_rows += 1
        if self._rate_rows >= _RATE_ROWS and time - self._rate_start >= _RATE_S:
            measured = (time - self._rate_start) / self._rate_rows
            self._rate_start, self._rate_rows = time, 0
            # A model does not remember in which unit a time column of plain numbers was.
            units = [unit for unit in (1.0, 1e-3, 1e-6, 1e-9) if is_same_rate(measured, self._windowing.period * unit)]
            if units:
                self._set_unit(units[0])
                self.problem = ""
            else:
                self._set_wrong_rate(measured)

    def _set_wrong_rate(self, distance: float) -> None:
        trained = format_seconds(self._period or self._max_distance)
        replay_hint = "" if self._has_timestamps else ", name the messages' timestamp in `time`"
        self.problem = (
            f"a row comes every {format_seconds(distance)}, but the model was trained on one every {trained}; "
            f"change the sensor's rate{replay_hint}, or train with data.windows.period"
        )
        self._faults.add("wrong_rate", self.problem)


class TableSeries(Series):
    """The rows of a model without windows. A quantity keeps its last value until it has a new one.

    A row is made when all columns are new, when one comes a second time, or `SETTLE_S` after its first new value.
    """

    def __init__(self, columns: int, has_timestamps: bool, is_complete: Callable[[Cells], bool]) -> None:
        self._columns = columns
        self._has_timestamps = has_timestamps
        self._is_complete = is_complete
        self._cells: Cells = {}
        self._new: set[str] = set()
        self._time = 0.0
        self._due_at = inf

    def hold(self, cells: Cells) -> None:
        self._cells |= cells

    def add(self, time: float, arrived_at: float, cells: Cells) -> list[Made]:
        is_next_row = (self._has_timestamps and time != self._time) or not self._new.isdisjoint(cells)
        made = self._finish() if is_next_row or arrived_at >= self._due_at else []
        self._cells |= cells
        self._new.update(cells)
        self._time = time
        self._due_at = min(self._due_at, arrived_at + SETTLE_S)
        return made + self._finish() if len(self._new) >= self._columns else made

    def advance(self, time: float, now: float) -> list[Made]:
        return self._finish() if now >= self._due_at else []

    def wait_s(self, time: float, now: float) -> float:
        return self._due_at - now

    def _finish(self) -> list[Made]:
        has_news = bool(self._new)
        self._new.clear()
        self._due_at = inf
        return [Made(self._time, self._cells.copy())] if has_news and self._is_complete(self._cells) else []

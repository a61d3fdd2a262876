"""Follows the readings of one machine: makes its inputs, and knows whether it is alive. Does no I/O."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from math import inf, isnan
from typing import Any, Final

import numpy as np

from fog_agent.sources.sensor.messages import Faults, MessageReader, RawReading
from fog_agent.sources.sensor.series import Cells, EvenSeries, Made, ResampledSeries, Series
from fog_agent.sources.sensor.snapshot import SHORT_GAP_S, MachineSnapshot, QuantitySnapshot, longest_bridged_s
from fog_agent.sources.sensor.times import MAX_LATENESS_S, NO_MORE_READINGS, Rhythm, SensorClock, format_seconds
from fog_agent.sources.sensor.values import BAD_QUALITY, Value
from fog_common.wire.data.windows import MAX_PERIOD_RATIO, Windowing
from fog_common.wire.serving.deployment import ServedColumn
from fog_common.wire.text import printable
from fog_learning.array_type import Array
from fog_learning.data.requests.served_columns import format_names
from fog_learning.data.series.stream import Run
from fog_learning.sums.baseline.outputs import MAX_LOST_SHARE, LongWindow

SLACK_S: Final = 5.0
"""How much later than expected an input may be made before the source counts as silent."""
QUIET_PAUSES: Final = 10
"""A quantity is quiet after this many of its usual pauses, once it has had as many readings."""
MIN_BUSY_READINGS: Final = 60
"""After so many, a machine's usual pause is known even if it follows no timer."""
MIN_SUCCESSOR_READINGS: Final = 3
MAX_OTHER_NAMES: Final = 256
CHECK_S: Final = 0.25
BACKLOG_PAUSES: Final = 3
"""Old readings are a backlog if a live one follows within this many usual pauses. Otherwise the clock was set back."""


@dataclass(slots=True)
class _Quantity:
    value: Any
    topic: str
    rhythm: Rhythm = field(default_factory=Rhythm)
    repeats: int = 0
    """How often it has sent the same value twice, which a sensor that reports only changes does not."""
    is_quiet: bool = False
    arrivals: int = 0
    """Unlike the rhythm's count, it begins anew at a restart."""
    is_rising: bool = False
    turns: int = 0
    """How often it has changed its direction."""
    doubt: str = ""
    """Why it may have changed unseen since its last reading."""

    def record(self, value: Any, arrived_at: float) -> None:
        if value == self.value:
            self.repeats += 1
        elif self.turns < QUIET_PAUSES and isinstance(value, float) and isinstance(self.value, float):
            self.turns += self.is_rising != (value > self.value)
            self.is_rising = value > self.value
        self.value, self.is_quiet, self.doubt = value, False, ""
        if arrived_at != self.rhythm.last_at and not _is_missing(value):  # a batch is one arrival
            self.arrivals += 1
            self.rhythm.record(arrived_at)

    @property
    def has_timer(self) -> bool:
        """A value that goes up and down shows this sooner than one that may be rising to its set point."""
        return self.rhythm.is_regular or (self.turns >= QUIET_PAUSES and self.rhythm.even_pauses >= 2 * QUIET_PAUSES)

    def has_stopped_reporting(self, is_beyond_gap: bool) -> bool:
        """Whether a quiet quantity has stopped, rather than having no change to report.

        A timer and repeated values are both signs that it reports even without a change. One alone may deceive, since
        a value can change steadily, and a device can send all its values when one of them changes. Then the quantity
        may be quiet for as long as the model allows for the whole sensor.
        """
        repeats_values = self.repeats >= QUIET_PAUSES
        if self.has_timer and repeats_values:
            return True
        return (self.has_timer or repeats_values) and is_beyond_gap and not self.may_have_stopped

    @property
    def may_have_stopped(self) -> bool:
        """A machine that has stopped has no change to report, and the model must see that."""
        return self.value == 0 and self.repeats < QUIET_PAUSES


class MachineWatch:
    """`columns` are those of the model that the readings must give. `now` is always monotonic."""

    def __init__(
        self,
        new_series: Callable[[], Series],
        windowing: Windowing | None,
        columns: Mapping[str, ServedColumn],
        has_timestamps: bool,
        reader: MessageReader,
        faults: Faults,
    ) -> None:
        self.readings = Rhythm()
        self.inputs = Rhythm()
        self._new_series = new_series
        self._windowing = windowing
        self.columns = columns
        self._has_timestamps = has_timestamps
        self._reader = reader
        self._faults = faults
        self._series = new_series()
        self._clock = SensorClock()
        self._quantities: dict[str, _Quantity] = {}
        self._dead_reason = ""
        """Why the values that are held cannot be believed, in which case there are no inputs."""
        self._silent_at = inf
        """From when that reason counts as a silence, and no longer as a delay."""
        self._checked_at = -inf
        self._measured_run: Run | None = None
        """The rows from before that reason, which the next ones go on from."""
        self._other_names: dict[str, tuple[float, int]] = {}
        """When each name that the model does not take first came, and how often."""
        self._columns_by_topic: dict[str, Collection[str]] = {}
        """The most columns that one message on each topic has had."""
        self._bad_since: dict[str, float] = {}
        """The columns whose latest value has bad quality."""
        self._old: deque[tuple[str, float, Cells, Cells]] = deque()
        """The readings from the past that have come since the last live one."""
        self._old_until = inf
        self._long_window: LongWindow | None = None
        self._window_time = inf
        self._measured_row_s = 0.0

    def hold(self, topic: str, cells: Cells) -> None:
        """Take values of unknown age."""
        for column, value in cells.items():
            quantity = self._quantities.setdefault(column, _Quantity(value, topic))
            quantity.value, quantity.doubt = value, ""
        self._series.hold(cells)

    @property
    def topics(self) -> set[str]:
        return {quantity.topic for quantity in self._quantities.values()}

    def note_other_names(self, names: Collection[str], arrived_at: float) -> None:
        for name in names:
            first_at, count = self._other_names.pop(name, (arrived_at, 0))
            if count or len(self._other_names) < MAX_OTHER_NAMES:
                self._other_names[name] = first_at, count + 1

    def lacking_columns(self, topic: str, cells: Cells) -> list[str]:
        """Return the columns that a message lacks although its topic has had them together with the others."""
        usual = self._columns_by_topic.get(topic, ())
        if len(cells) >= len(usual):
            if len(cells) > len(usual):
                self._columns_by_topic[topic] = tuple(cells)
            return []
        lacking = [column for column in usual if column not in cells]
        self._faults.add("missing_field", f"a message on {topic} lacks {few_names(lacking)}")
        return lacking

    def take_values_of(self, earlier: MachineWatch) -> None:
        for column, quantity in earlier._quantities.items():
            if column in self.columns:
                self.hold(quantity.topic, {column: quantity.value})

    def snapshot(self, now: float) -> MachineSnapshot | None:
        """Return None if there is nothing to go on from."""
        assert self._windowing is not None
        run, row_s, long = self._series.run(), self._row_s, self._long_window
        if run is None or self._dead_reason or self._bad_since:
            run = Run(-inf, np.zeros(0), 0, 0)
        quantities = {
            column: QuantitySnapshot(each.topic, each.value, each.repeats, each.rhythm.snapshot())
            for column, each in self._quantities.items()
        }
        snapshot = MachineSnapshot(
            run.time,
            self._windowing.length * row_s,
            self._series.unit_s,
            tuple(self.columns),
            run.rows.tobytes(),
            run.length,
            run.whole_from,
            quantities,
            long.snapshot() if long and long.rows else None,
            MAX_LOST_SHARE * long.rows * row_s if long else 0.0,
        )
        is_recent = now - self.readings.last_at < snapshot.lifetime_s
        return snapshot if is_recent and (run.length or snapshot.long_window or self._dead_reason) else None

    def resume(self, snapshot: MachineSnapshot, reading: RawReading, features: int) -> None:
        """Go on from before a restart, as far as the time of the first reading since allows."""
        assert self._windowing is not None
        row_s = self._measured_row_s = snapshot.window_s / self._windowing.length
        for column, stored in snapshot.quantities.items():
            if snapshot.bridges(reading.time):  # a retained value is newer
                self._quantities.setdefault(column, _Quantity(stored.value, stored.topic))
            if (quantity := self._quantities.get(column)) and not quantity.rhythm.count:
                quantity.repeats = stored.repeats
                quantity.rhythm.resume(stored.rhythm, reading.arrived_at)
        self.restart()
        if snapshot.bridges(reading.time):
            rows = np.frombuffer(snapshot.rows).reshape(-1, len(self.columns))
            self._go_on_from(Run(snapshot.time, rows, snapshot.run_length, snapshot.whole_from), row_s, snapshot.unit_s)
        if snapshot.long_window is not None:
            self._long_window = LongWindow(snapshot.long_window.rows, self._windowing, features)
            self._long_window.resume(snapshot.long_window)

    def _go_on_from(self, run: Run, row_s: float, unit_s: float) -> None:
        assert self._windowing is not None
        until = run.time + longest_bridged_s(self._windowing.length * row_s) + 2 * row_s
        self._series.resume(run, until, row_s, unit_s)

    @property
    def _row_s(self) -> float:
        """It is measured if the rows of training had no times."""
        assert self._windowing is not None
        return self._windowing.period * self._series.unit_s or self._measured_row_s or self.readings.usual_pause_s

    def history(self, long_rows: int, time: float, window: Array) -> Array:
        """Take the next window that the model is asked about, and return the features of the long window."""
        assert self._windowing is not None
        if self._long_window is None or self._long_window.rows != long_rows:
            earlier, self._long_window = self._long_window, LongWindow(long_rows, self._windowing, len(window))
            if earlier is not None:
                self._long_window.take_over(earlier)
        unit_s = self._series.unit_s
        self._long_window.bridge(time / unit_s, self._row_s / unit_s)
        return self._long_window.add(time / unit_s, window)

    def add(self, reading: RawReading, cells: Cells, absent: Cells, max_old: int) -> list[Made]:
        """Return the inputs that a reading completes. `absent` has a missing value for each column that it lacks."""
        if self._windowing and reading.time < self._clock.newest - MAX_LATENESS_S:
            self._old_until = min(self._old_until, reading.arrived_at + BACKLOG_PAUSES * self.readings.known_pause_s)
            self._old.append((reading.topic, reading.time, cells, absent))
            self._drop_old(keep=max_old)
            return []
        self._drop_old(keep=0)
        self._old_until = inf
        return self._add(reading.topic, reading.time, cells, absent, reading.arrived_at)

    def advance(self, now: float) -> list[Made]:
        """Return the inputs that are due although no reading has come."""
        if now >= self._old_until:
            old, self._old, self._old_until = self._old, deque(), inf
            return [item for reading in old for item in self._add(*reading, now)]
        if self._old or not self.readings.count:
            return []
        self._check_quantities(now)
        made = self._series.advance(self._settled_time(now), now)
        return self._believed(made, now if self._windowing else self.readings.last_at)

    def due_at(self, now: float) -> float:
        """Return the time before which `advance` gives no input, unless a reading comes."""
        if self._old:
            return self._old_until
        if self._dead_reason or not self.readings.count:
            return inf
        return now + self._series.wait_s(self._settled_time(now), now)

    def _settled_time(self, now: float) -> float:
        return self._clock.settled_time(now) if self._has_timestamps else self._reader.clock.time_at(now)

    def skip_outage(self, now: float, outage_s: float) -> None:
        """A quantity that reports regularly is only overdue. Any other may have sent a change that was lost."""
        for column, quantity in self._quantities.items():
            is_long = outage_s > min(SHORT_GAP_S, quantity.rhythm.usual_pause_s)
            if is_long and not quantity.has_stopped_reporting(True) and not isinstance(self._series, EvenSeries):
                quantity.doubt = (
                    f"{column} on {quantity.topic} may have changed while the broker could not be reached; "
                    "let the sensor send it again, and have the broker retain it"
                )
        self._check_quantities(now)
        if isinstance(self._series, EvenSeries):
            self._series.interrupt()
        elif not self._has_timestamps:
            self._series.advance(self._reader.clock.time_at(now), now)

    def on_messages_lost(self, topics: Collection[str], reason: str) -> None:
        if affected := [quantity for quantity in self._quantities.values() if quantity.topic in topics]:
            for quantity in affected:
                quantity.doubt = reason
            self._dead_reason, self._silent_at = reason, -inf
            self.restart()

    def restart(self) -> None:
        self._series, self._measured_run = self._new_series(), None
        self._series.hold({column: quantity.value for column, quantity in self._quantities.items()})

    def is_live(self, now: float) -> bool:
        """Whether the model has got an input as recently as it should."""
        if now >= self._silent_at or self._series.problem or now - min(self._bad_since.values(), default=now) > SLACK_S:
            return False
        windowing = self._windowing
        if windowing is None or not (windowing.time and windowing.longest_row_distance):
            return now - self.inputs.last_at <= self.inputs.patience_s
        if windowing.resampled and now - self.readings.last_at > self._with_batches(
            windowing.longest_silence + SLACK_S
        ):
            return False
        expected_s = (windowing.step * MAX_PERIOD_RATIO + 1) * (windowing.period or windowing.gap) * self._series.unit_s
        return now - self.inputs.last_at <= self._with_batches(expected_s + SLACK_S)

    def problem(self, now: float) -> str:
        """Say why the model gets no inputs."""
        if not self.readings.count:
            return "the model's quantities have only retained values, which may be old; waiting for a new reading"
        if self._bad_since:
            return f"the quality of {few_names(list(self._bad_since))} is bad; check the sensor and its gateway"
        if reason := self._dead_reason or self._series.problem:
            return reason
        patience_s = min(quantity.rhythm.patience_s for quantity in self._quantities.values())
        if self._windowing and self._windowing.period and not self._has_timestamps:
            patience_s = min(patience_s, self._windowing.longest_silence + SLACK_S)
        if now - self.readings.last_at > patience_s:
            return NO_MORE_READINGS
        last_fault = f"; the last fault: {self._faults.last}" if self._faults.last else ""
        missing = [
            name
            for name, column in self.columns.items()
            if name not in self._quantities or lacks(column, self._quantities[name].value)
        ]
        if missing:
            others = f", but sends {few_names(sorted(self._other_names))}" if self._other_names else ""
            return f"the sensor gives no number for {few_names(missing)}{others}; check the sensor{last_fault}"
        if self._windowing is None:
            return f"the readings make no complete row{last_fault}"
        duration_s = self._windowing.length * self._windowing.period
        duration = f", which takes {format_seconds(duration_s)}" if duration_s else ""
        return f"waiting for a window of {self._windowing.length} rows without a gap{duration}{last_fault}"

    def _with_batches(self, patience_s: float) -> float:
        """Extend a waiting time if the readings have timestamps, since they may then come in batches."""
        return max(patience_s + SLACK_S, self.inputs.patience_s) if self._has_timestamps else patience_s

    def _drop_old(self, keep: int) -> None:
        while len(self._old) > keep:
            topic, *_ = self._old.popleft()
            self._faults.add("late_reading", f"old readings come among the live ones on {topic}, and get no answer")

    def _add(self, topic: str, time: float, cells: Cells, absent: Cells, arrived_at: float) -> list[Made]:
        if self._has_timestamps and self._clock.has_jumped(time, arrived_at):
            self._faults.add("clock_jump", f"the clock of the sensor on {topic} has jumped")
            self.restart()
        # A row is made when the next reading comes, so the first good one completes a row of held values.
        completes_bad_row = bool(self._bad_since and self._windowing)
        self._record_arrival(topic, cells, arrived_at)
        made = self._series.add(time, arrived_at, cells | absent if absent else cells)
        return self._believed([item for item in made if item.time >= time or not completes_bad_row], arrived_at)

    def _believed(self, made: list[Made], arrived_at: float) -> list[Made]:
        if not made or self._dead_reason or self._bad_since:
            return []
        self.inputs.record(arrived_at)
        if self._windowing and not self._windowing.period:
            if made[0].time > self._window_time:
                self._measured_row_s = (made[0].time - self._window_time) / self._windowing.step
            self._window_time = made[-1].time
        return made

    def _record_arrival(self, topic: str, cells: Cells, arrived_at: float) -> None:
        if arrived_at >= self._checked_at + CHECK_S:  # messages may have waited, so that nobody has looked in between
            self._check_quantities(arrived_at)
        if arrived_at != self.readings.last_at:
            self.readings.record(arrived_at)
        for column, value in cells.items():
            quantity = self._quantities.get(column)
            if quantity is None:
                quantity = self._quantities[column] = _Quantity(None, topic)
            quantity.record(value, arrived_at)
            if value is BAD_QUALITY:
                self._bad_since.setdefault(column, arrived_at)
            elif self._bad_since:
                self._bad_since.pop(column, None)
        if self._dead_reason or self._reader.offline_devices:
            self._check_quantities(arrived_at)

    def _check_quantities(self, now: float) -> None:
        """Decide whether the values that are held can be believed, and leave a gap in the rows while they cannot."""
        self._checked_at = now
        findings = [found for column, each in self._quantities.items() if (found := self._distrust(column, each, now))]
        if self._is_overdue(now):
            findings.append((self.readings.last_at + QUIET_PAUSES * self.readings.usual_pause_s, NO_MORE_READINGS))
        self._silent_at, reason = min(findings, key=lambda found: found[0], default=(inf, ""))
        if reason and not self._dead_reason:
            self._measured_run = self._series.run()
        elif self._dead_reason and not reason and not isinstance(self._series, EvenSeries):
            run = self._measured_run
            self.restart()  # its rows hold a value that was not measured
            if run is not None:
                self._go_on_from(run, self._row_s, self._series.unit_s)
        self._dead_reason = reason

    def _distrust(self, column: str, quantity: _Quantity, now: float) -> tuple[float, str] | None:
        """Return from when the machine is silent because of this quantity, and why."""
        if self._reader.offline_devices and (device := self._reader.offline_device(quantity.topic)) is not None:
            return -inf, f"the device {device} is reported as offline; check its power and its network"
        if quantity.doubt:
            return -inf, quantity.doubt
        rhythm = quantity.rhythm
        quiet_s = now - rhythm.last_at
        if not rhythm.count or not rhythm.is_overdue(now):
            return None
        subject, quiet_at = f"{column} on {quantity.topic}", rhythm.last_at + QUIET_PAUSES * rhythm.usual_pause_s
        if _is_missing(quantity.value):  # resampling would hold the number before it
            is_held = isinstance(self._series, ResampledSeries)
            return (quiet_at, f"the sensor gives no number for {column}; check the sensor") if is_held else None
        if rhythm.count < QUIET_PAUSES:
            return None
        if now > quiet_at and not quantity.is_quiet:
            quantity.is_quiet = True
            text = f"{subject} has been quiet for {format_seconds(quiet_s)}, which is far longer than usual"
            self._faults.add("quiet_quantity", text)
        if successors := self._successors(quantity, now):
            remedy = "if it was renamed, give it its old name again, or map the new one with `names` in agent.yaml"
            return -inf, f"{subject} has stopped, and {few_names(successors)} has come instead; {remedy}"
        is_beyond_gap = quiet_s > self._allowed_silence_s(rhythm)
        if (now > quiet_at or rhythm.even_pauses >= QUIET_PAUSES) and quantity.has_stopped_reporting(is_beyond_gap):
            return quiet_at, f"{subject} has gone quiet, although it used to report regularly; check the sensor"
        return None

    def _successors(self, quantity: _Quantity, now: float) -> list[str]:
        """Return the names that have appeared since a quantity last came, and come about as often as it did."""
        if quantity.arrivals < QUIET_PAUSES or quantity.may_have_stopped:
            return []
        rhythm = quantity.rhythm
        return sorted(
            name
            for name, (first_at, count) in self._other_names.items()
            if first_at > rhythm.last_at and count >= max(MIN_SUCCESSOR_READINGS, (now - first_at) / rhythm.overdue_s)
        )

    def _is_overdue(self, now: float) -> bool:
        """Whether a busy machine has fallen quiet altogether. Its held values would look like a fault, or like health."""
        quiet_s = now - self.readings.last_at
        is_busy = self.readings.count >= MIN_BUSY_READINGS and isinstance(self._series, ResampledSeries)
        return is_busy and self.readings.is_overdue(now) and quiet_s > self._allowed_silence_s(self.readings)

    def _allowed_silence_s(self, rhythm: Rhythm) -> float:
        """Values may be steady for a gap that the job has set, or after one of them has just fallen to 0."""
        windowing, since = self._windowing, rhythm.last_at - rhythm.overdue_s
        if windowing is None or not windowing.resampled:
            return 0.0
        has_stopped = any(each.may_have_stopped and each.rhythm.last_at >= since for each in self._quantities.values())
        return windowing.longest_silence if has_stopped else windowing.gap or 0.0


def lacks(column: ServedColumn, value: Value) -> bool:
    return _is_missing(value) and not column.optional


def _is_missing(value: Value) -> bool:
    return isinstance(value, float) and isnan(value)


def few_names(names: list[str]) -> str:
    """List names so briefly that two lists and a remedy fit into one problem."""
    count = len(names)
    while count > 1 and len(", ".join(names[: min(count, 33)])) > 160:
        count = min(count - 1, 32)
    more = f" and {len(names) - count} more" if count < len(names) else ""
    return printable(format_names(names[:count]), 170) + more

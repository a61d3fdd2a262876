"""Turns the readings of a sensor into the inputs of one model, and says why if there are none. Does no I/O."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, field
from functools import lru_cache
from math import isfinite, isnan, nan
from typing import Any, Final, NamedTuple

import numpy as np

from fog_agent.shared.source_config import SensorTopics
from fog_agent.sources.base import Example
from fog_agent.sources.sensor_messages import MAX_TOPICS, Faults, MessageReader, RawReading
from fog_agent.sources.sensor_names import ColumnMatcher
from fog_agent.sources.sensor_payloads import MISSING_WORDS, Fields, Value, to_number, to_time
from fog_agent.sources.sensor_series import Cells, EvenSeries, Made, ResampledSeries, Series, TableSeries
from fog_agent.sources.sensor_times import Rhythm, SensorClock, format_seconds
from fog_common.wire.data.windows import MAX_PERIOD_RATIO
from fog_common.wire.serving.deployment import ServedColumn, Signature, TensorSpec
from fog_common.wire.text import printable
from fog_learning.data.requests.served_columns import column_inputs, convert_cells, format_names
from fog_learning.data.tables.long_layout import quantity_columns, value_column
from fog_learning.serving.inference.checks import DTYPES
from fog_learning.serving.inference.messages import InferTensor, pack_texts

MAX_SERIES: Final = 256
IDLE_SERIES_S: Final = 600.0
"""A series that has been quiet for this long gives way to a new one."""
SLACK_S: Final = 5.0
"""How much later than expected an input may be made before the source counts as silent."""
QUIET_PAUSES: Final = 10
"""A quantity is quiet after this many of its usual pauses, once it has had as many readings."""
_WORD_COLUMN: Final = ServedColumn("word", "word")


class Pending(NamedTuple):
    """A window or a row that waits for the model. It gets its tensors from the version that answers it."""

    made: Made
    arrived_at: float
    series: str


@dataclass(slots=True)
class _Quantity:
    value: Any
    topic: str
    rhythm: Rhythm = field(default_factory=Rhythm)
    repeats: int = 0
    """How often it has sent the same value twice, which a sensor that reports only changes does not."""
    is_quiet: bool = False


@dataclass(slots=True)
class _Group:
    series: Series
    clock: SensorClock = field(default_factory=SensorClock)
    quantities: dict[str, _Quantity] = field(default_factory=dict)
    last_reading_at: float | None = None
    dead_reason: str = ""
    """Why the values that are held cannot be believed, in which case the series gives no inputs."""


class ExampleMaker:
    """Makes the inputs of one model, and of its later versions as long as `can_serve` says so."""

    def __init__(self, signature: Signature, topics: SensorTopics, reader: MessageReader, faults: Faults) -> None:
        self.rhythm = Rhythm()
        """The times at which inputs were made."""
        self._reader = reader
        self._faults = faults
        self._has_timestamps = bool(topics.time)
        self._first_signature = signature
        self._windowing = signature.windows or None
        self._features = signature.features
        self._missing_numbers = frozenset(signature.missing_numbers)
        self._columns = {column.name: column for _, columns in column_inputs(signature) for column in columns}
        time_columns = [name for name, column in self._columns.items() if column.kind == "time"]
        # A model's only column of times has the time of the reading, unless a quantity has its name.
        self._time_column = time_columns[0] if len(time_columns) == 1 < len(self._columns) else None
        # In a recording, `time` is always the time of the reading.
        columns_to_match = [name for name in self._features if name != "time" or self._time_column != "time"]
        self._matcher = ColumnMatcher(columns_to_match, set(topics.names.values()))
        self._groups: dict[str, _Group] = {}
        self._columns_by_topic: dict[str, Collection[str]] = {}
        """The most columns that one message on each topic has had."""
        self.use(signature)
        for reading in reader.latest_readings():
            self.add(reading)

    def can_serve(self, signature: Signature) -> bool:
        """Whether this version takes the same windows or rows, so that what has been collected stays valid."""
        first = self._first_signature
        if signature.windows and first.windows:
            has_same_ticks = not first.windows.resampled or first.windows.period == signature.windows.period
            has_same_cut = has_same_ticks and first.windows.is_compatible_with(signature.windows)
        else:
            has_same_cut = signature.windows == first.windows
        return (
            has_same_cut
            and set(signature.features) == set(first.features)
            and set(signature.columns or ()) == set(first.columns or ())
            and signature.missing_numbers == first.missing_numbers
        )

    def use(self, signature: Signature) -> None:
        """Make the tensors for this version from now on. It must have passed `can_serve`."""
        self.signature = signature
        self._inputs = column_inputs(signature)
        positions = {name: index for index, name in enumerate(self._features)}
        self._feature_order = [positions[name] for name in signature.features]

    def example(self, pending: Pending) -> Example:
        time, content = pending.made
        tensors = []
        for spec, columns in self._inputs:
            if self._windowing:
                tensors.append(_number_tensor(spec, content[self._feature_order]))
                continue
            row = [content.get(column.name, time) for column in columns]
            if spec.datatype == "BYTES":
                tensors.append(InferTensor(spec.name, "BYTES", (1, len(row)), pack_texts(row)))
            else:
                tensors.append(_number_tensor(spec, row))
        return Example(time, pending.arrived_at, tuple(tensors), {"series": pending.series} if pending.series else {})

    def add(self, reading: RawReading) -> list[Pending]:
        """Take a reading, and return the inputs that it completes."""
        series_name, values, is_long = self._unpack(reading.values)
        if self._matcher.learn(values):  # the values so far were those of another quantity
            self._groups.clear()
            self._columns_by_topic.clear()
            for earlier in self._reader.latest_readings():
                self.add(earlier)
        columns_by_name = self._matcher.columns_by_name
        cells = {
            column: self._convert(column, value, reading.topic)
            for name, value in values.items()
            if (column := columns_by_name.get(name))
        }
        lacking = [] if is_long or reading.retained else self._lacking_columns(reading.topic, cells)
        if not cells or (group := self._group(series_name, reading)) is None:
            return []
        if reading.retained:
            for column, value in cells.items():
                group.quantities.setdefault(column, _Quantity(value, reading.topic)).value = value
            group.series.hold(cells)
            return []
        if self._has_timestamps and group.clock.has_jumped(reading.time, reading.arrived_at):
            self._faults.add("clock_jump", f"the clock of the sensor on {reading.topic} has jumped")
            self._restart(group)
        self._record_arrival(group, reading, cells)
        if lacking and not (self._windowing and self._windowing.resampled):
            cells |= {column: "" if self._columns[column].kind == "word" else nan for column in lacking}
        made = group.series.add(reading.time, reading.arrived_at, cells)
        return self._to_pending(series_name, group, made, reading.arrived_at) if made else []

    def advance(self, now: float) -> list[Pending]:
        """Return the inputs that are due although no reading has come. All readings before `now` must be added."""
        pending = []
        for name, group in self._groups.items():
            if group.last_reading_at is None:
                continue
            self._check_quantities(group, now)
            time = group.clock.settled_time(now) if self._has_timestamps else self._reader.clock.time_at(now)
            arrived_at = now if self._windowing else group.last_reading_at
            pending += self._to_pending(name, group, group.series.advance(time, now), arrived_at)
        return pending

    def skip_outage(self, now: float) -> None:
        """Give no answers for the time without a broker, in which rows were lost and changes went unseen."""
        for group in self._groups.values():
            if isinstance(group.series, EvenSeries):
                group.series.interrupt()
            elif not self._has_timestamps:
                group.series.advance(self._reader.clock.time_at(now), now)

    def restart(self) -> None:
        """Begin all windows anew, because readings were lost or their times no longer fit together."""
        for group in self._groups.values():
            self._restart(group)

    def is_live(self, now: float) -> bool:
        """Whether the model has got an input as recently as it should."""
        if all(group.dead_reason or group.series.problem for group in self._groups.values()):
            return False
        windowing = self._windowing
        if windowing is None or not (windowing.time and windowing.longest_row_distance):
            return now - self.rhythm.last_at <= self.rhythm.patience_s
        if windowing.resampled and self._quiet_s(now) > self._with_batches(windowing.longest_silence + SLACK_S):
            return False
        period_s = (windowing.period or windowing.gap) * min(group.series.unit_s for group in self._groups.values())
        expected_s = (windowing.step * MAX_PERIOD_RATIO + 1) * period_s
        return now - self.rhythm.last_at <= self._with_batches(expected_s + SLACK_S)

    def problem(self, now: float) -> str:
        """Say why the model gets no inputs, given that readings have arrived."""
        matched = {*self._matcher.columns_by_name.values(), self._time_column}
        if unmatched := [name for name in self._features if name not in matched]:
            return (
                f"the model needs {_few(unmatched)}, but the readings have {_few(self._reader.names)}; "
                "if they are the same under other names, map them with `names` in the agent's configuration"
            )
        groups = [group for group in self._groups.values() if group.last_reading_at is not None]
        if not groups:
            return "the model's quantities have only retained values, which may be old; waiting for a new reading"
        group = max(groups, key=lambda group: group.last_reading_at or 0.0)
        if reason := group.dead_reason or group.series.problem:
            return reason
        patience_s = min(quantity.rhythm.patience_s for quantity in group.quantities.values())
        if self._windowing and self._windowing.period and not self._has_timestamps:
            patience_s = min(patience_s, self._windowing.longest_silence + SLACK_S)
        if self._quiet_s(now) > patience_s:
            return f"no reading has come for {format_seconds(self._quiet_s(now))}; check the sensor"
        if missing := [name for name, quantity in group.quantities.items() if self._lacks(name, quantity.value)]:
            return f"the sensor gives no number for {_few(missing)}; check the sensor"
        last_fault = f"; the last fault: {self._faults.last}" if self._faults.last else ""
        if self._windowing is None:
            return f"the readings make no complete row{last_fault}"
        duration_s = self._windowing.length * self._windowing.period
        duration = f", which takes {format_seconds(duration_s)}" if duration_s else ""
        return f"waiting for a window of {self._windowing.length} rows without a gap{duration}{last_fault}"

    def _with_batches(self, patience_s: float) -> float:
        """Extend a waiting time if the readings have timestamps, since they may then come in batches."""
        return max(patience_s + SLACK_S, self.rhythm.patience_s) if self._has_timestamps else patience_s

    def _quiet_s(self, now: float) -> float:
        return now - max((group.last_reading_at or 0.0 for group in self._groups.values()), default=0.0)

    def _unpack(self, values: Fields) -> tuple[str, Fields, bool]:
        """Return a reading's series, its quantities, and whether it is a row of a long table, which names its own."""
        windowing = self._windowing
        if windowing is None:
            return "", values, False
        series_name = _to_word(_field(values, windowing.group)) if windowing.group else ""
        name_fields, value_field = _long_layout(tuple(values), windowing.quantity, windowing.value)
        if name_fields and value_field:
            name = ".".join(filter(None, (_to_word(values[name_field]) for name_field in name_fields)))
            if name in self._columns:
                return series_name, {name: values[value_field]}, True
        return series_name, values, False

    def _convert(self, column: str, value: Value, topic: str) -> Value:
        kind = self._columns[column].kind
        if kind == "number" and isinstance(value, float) and isfinite(value) and value not in self._missing_numbers:
            return value
        if kind == "word":
            return _to_word(value)
        number = to_number(value)
        if kind == "time" and (number is None or not isnan(number)):
            number = to_time(value)
        if number is None:
            self._faults.add("not_a_number", f"{column} on {topic} is no {kind}, and counts as missing")
            return nan
        if number in self._missing_numbers:
            number = nan
        if isnan(number) and not self._columns[column].optional:
            self._faults.add("missing_value", f"{column} on {topic} is reported as missing")
        return number

    def _lacking_columns(self, topic: str, cells: Cells) -> list[str]:
        """Return the columns that a message lacks although its topic has had them together with the others."""
        usual = self._columns_by_topic.get(topic, ())
        if len(cells) >= len(usual):
            if len(cells) > len(usual) and len(self._columns_by_topic) < MAX_TOPICS:
                self._columns_by_topic[topic] = tuple(cells)
            return []
        lacking = [column for column in usual if column not in cells]
        self._faults.add("missing_field", f"a message on {topic} lacks {_few(lacking)}")
        return lacking

    def _group(self, name: str, reading: RawReading) -> _Group | None:
        if name not in self._groups:
            if len(self._groups) >= MAX_SERIES:
                idlest = min(self._groups, key=lambda name: self._groups[name].last_reading_at or 0.0)
                last_reading_at = self._groups[idlest].last_reading_at
                if last_reading_at is not None and reading.arrived_at - last_reading_at < IDLE_SERIES_S:
                    self._faults.add("too_many_series", f"{reading.topic} has more than {MAX_SERIES} series")
                    return None
                del self._groups[idlest]
            self._groups[name] = _Group(self._new_series())
        return self._groups[name]

    def _new_series(self) -> Series:
        if self._windowing is None:
            return TableSeries(len(self._columns) - bool(self._time_column), self._has_timestamps, self._is_complete)
        if self._windowing.resampled:
            return ResampledSeries(self._windowing, self._features, self._faults)
        return EvenSeries(self._windowing, self._features, self._has_timestamps, self._faults)

    def _restart(self, group: _Group) -> None:
        group.series = self._new_series()
        group.series.hold({column: quantity.value for column, quantity in group.quantities.items()})

    def _is_complete(self, cells: Cells) -> bool:
        """Whether a row can be answered. Even an optional column must have come once, or its name may be wrong."""
        if self._columns.keys() - cells.keys() - {self._time_column}:
            return False
        return not any(self._lacks(name, value) for name, value in cells.items())

    def _lacks(self, column: str, value: Value) -> bool:
        return isinstance(value, float) and isnan(value) and not self._columns[column].optional

    def _record_arrival(self, group: _Group, reading: RawReading, cells: Cells) -> None:
        group.last_reading_at = reading.arrived_at
        for column, value in cells.items():
            quantity = group.quantities.get(column)
            if quantity is None:
                quantity = group.quantities[column] = _Quantity(None, reading.topic)
            quantity.repeats += value == quantity.value
            quantity.value = value
            quantity.is_quiet = False
            quantity.rhythm.record(reading.arrived_at)
        if group.dead_reason or self._reader.offline_devices:
            self._check_quantities(group, reading.arrived_at)

    def _check_quantities(self, group: _Group, now: float) -> None:
        """Name the quantities that have become quiet, and decide whether one of them is known to be dead."""
        reason = ""
        for column, quantity in group.quantities.items():
            rhythm = quantity.rhythm
            quiet_s = now - rhythm.last_at
            if rhythm.count >= QUIET_PAUSES and quiet_s > QUIET_PAUSES * rhythm.usual_pause_s:
                text = f"{column} on {quantity.topic} has been quiet for {format_seconds(quiet_s)}"
                if not quantity.is_quiet:
                    quantity.is_quiet = True
                    self._faults.add("quiet_quantity", f"{text}, which is far longer than usual")
                if self._is_dead(quantity, quiet_s):
                    reason = reason or f"{text}, although it used to report regularly; check the sensor"
            if (device := self._reader.offline_device(quantity.topic)) is not None:
                reason = f"the device {device} is reported as offline; check its power and its network"
        if group.dead_reason and not reason and not isinstance(group.series, EvenSeries):
            self._restart(group)  # its rows hold a value that was not measured
        group.dead_reason = reason

    def _is_dead(self, quantity: _Quantity, quiet_s: float) -> bool:
        """Whether a quiet quantity has stopped, rather than having no change to report.

        A timer and repeated values are both signs that it reports even without a change. One alone may deceive, since
        a value can change steadily, and a device can send all its values when one of them changes. Then the quantity
        may be quiet for as long as the model allows for the whole sensor.
        """
        has_timer = quantity.rhythm.is_regular
        repeats_values = quantity.repeats >= QUIET_PAUSES
        if has_timer and repeats_values:
            return True
        if quantity.value == 0 and not repeats_values:
            return False  # a machine that has stopped has no change to report, and the model must see that
        allowed_s = self._windowing.longest_silence if self._windowing and self._windowing.resampled else 0.0
        return (has_timer or repeats_values) and quiet_s > allowed_s

    def _to_pending(self, name: str, group: _Group, made: list[Made], arrived_at: float) -> list[Pending]:
        if not made or group.dead_reason:
            return []
        self.rhythm.record(arrived_at)
        return [Pending(item, arrived_at, name) for item in made]


def _number_tensor(spec: TensorSpec, values: Any) -> InferTensor:
    array = np.asarray(values, np.float64)
    if spec.datatype != "FP64":
        with np.errstate(all="ignore"):  # a value that is too large becomes infinite, which the model refuses
            array = array.astype(DTYPES[spec.datatype])
    return InferTensor(spec.name, spec.datatype, (1, *array.shape), array.tobytes())


@lru_cache(maxsize=64)
def _long_layout(names: tuple[str, ...], quantity: tuple[str, ...], value: str) -> tuple[list[str], str | None]:
    """Return the fields that would name a quantity in a long table, and the field that would have its value."""
    names_by_ending = {name.rpartition(".")[2]: name for name in names}
    endings = list(names_by_ending)
    name_endings = quantity or quantity_columns(endings)[:1]
    name_fields = [names_by_ending[ending] for ending in name_endings if ending in names_by_ending]
    return name_fields, names_by_ending.get(value or value_column(endings) or "")


def _field(values: Fields, column: str) -> Value | None:
    """Return the value of the field with this name, whatever its topic puts before it."""
    if column in values:
        return values[column]
    ending = f".{column}"
    return next((value for name, value in values.items() if name.endswith(ending)), None)


def _to_word(value: Value | None) -> str:
    word = str(convert_cells([value], _WORD_COLUMN)[0])
    return "" if word.lower() in MISSING_WORDS else word


def _few(names: list[str]) -> str:
    """List names so briefly that two lists and a remedy fit into one problem."""
    count = len(names)
    while count > 1 and len(", ".join(names[: min(count, 33)])) > 160:
        count = min(count - 1, 32)
    more = f" and {len(names) - count} more" if count < len(names) else ""
    return printable(format_names(names[:count]), 170) + more

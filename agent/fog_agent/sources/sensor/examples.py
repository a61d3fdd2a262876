"""Turns the readings of a sensor into the inputs of one model, and says why if there are none. Does no I/O."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from functools import lru_cache, partial
from math import inf, isfinite, isnan, nan
from typing import Any, Final, NamedTuple

import numpy as np

from fog_agent.shared.source_config import SensorTopics
from fog_agent.sources.base import Example, MachineHealth
from fog_agent.sources.sensor.messages import MACHINE_NAME, Faults, MessageReader, RawReading
from fog_agent.sources.sensor.roster import MIN_MACHINE_MESSAGES, NO_QUANTITY, TOO_MANY, Roster
from fog_agent.sources.sensor.series import Cells, EvenSeries, Made, ResampledSeries, Series, TableSeries
from fog_agent.sources.sensor.snapshot import MachineSnapshot, SensorSnapshot
from fog_agent.sources.sensor.values import BAD_QUALITY, MISSING_WORDS, Fields, HexText, Value, to_number, to_time
from fog_agent.sources.sensor.watch import MachineWatch, few_names, lacks
from fog_common.wire.data.baselines import HISTORY_INPUT, MACHINE_INPUT, UNLEARNED, LearnedMachine, MachinePlace
from fog_common.wire.data.windows import Windowing
from fog_common.wire.serving.deployment import ServedColumn, Signature, TensorSpec
from fog_common.wire.serving.sources import MAX_MACHINES
from fog_learning.data.requests.served_columns import convert_cells, sensor_inputs
from fog_learning.data.series.column_matching import ColumnMatcher, split_tag
from fog_learning.data.tables.long_layout import quantity_columns, value_column
from fog_learning.serving.inference.checks import DTYPES
from fog_learning.serving.inference.messages import InferTensor, pack_texts

MAX_SERIES: Final = MAX_MACHINES
IDLE_SERIES_S: Final = 600.0
"""A series that has been quiet for this long gives way to a new one."""
MAX_HELD_VALUES: Final = 100_000
"""The most values of old readings that all series together hold back."""
_WORD_COLUMN: Final = ServedColumn("word", "word")


class Pending(NamedTuple):
    """A window or a row that waits for the model. It gets its tensors from the version that answers it."""

    made: Made
    arrived_at: float
    series: str
    watch: MachineWatch


class ExampleMaker:
    """Makes the inputs of one model, and of its later versions as long as `can_serve` says so."""

    def __init__(
        self,
        signature: Signature,
        topics: SensorTopics,
        reader: MessageReader,
        faults: Faults,
        place: MachinePlace,
        roster: Roster,
    ) -> None:
        self._roster = roster
        self._place = place
        reader.set_model(signature)
        self._splits_by_id = MACHINE_NAME in topics.names.values()
        self._first_ids: dict[str, str] = {}
        """The id that first gave each column."""
        self._names_machines = topics.names_machines
        self._reader = reader
        self._faults = faults
        self._has_timestamps = bool(topics.time)
        self._first_signature = signature
        self._windowing = signature.windows or None
        self._is_resampled = bool(self._windowing and self._windowing.resampled)
        self._features = signature.sensor_features
        self._missing_numbers = frozenset(signature.missing_numbers)
        self._columns = {column.name: column for _, columns in sensor_inputs(signature) for column in columns}
        time_columns = [name for name, column in self._columns.items() if column.kind == "time"]
        # A model's only column of times has the time of the reading, unless a quantity has its name.
        self._time_column = time_columns[0] if len(time_columns) == 1 < len(self._columns) else None
        # In a recording, `time` is always the time of the reading.
        columns_to_match = [name for name in self._features if name != "time" or self._time_column != "time"]
        self._matcher = ColumnMatcher(columns_to_match, set(topics.names.values()))
        self._watches: dict[str, MachineWatch] = {}
        self._newcomers: dict[str, MachineWatch] = {}
        """The names that are no machines yet, or that have been turned away."""
        self._snapshots: dict[str, MachineSnapshot] = {}
        """Those of the machines that have had no reading since a restart."""
        self._resumed_at = 0.0
        self._resumed_columns: set[str] = set()
        self.due_at = inf
        """The monotonic time before which `advance` gives nothing."""
        self.use(signature)
        for reading in reader.latest_readings():
            self.add(reading)

    def can_serve(self, signature: Signature) -> bool:
        """Whether this version takes the same windows or rows, so that what has been collected stays valid."""
        first = self._first_signature
        return (
            _have_same_cut(first.windows or None, signature.windows or None)
            and set(signature.sensor_features) == set(first.sensor_features)
            and set(signature.columns or ()) == set(first.columns or ())
            and signature.missing_numbers == first.missing_numbers
            and bool(signature.baselines) == bool(first.baselines)
        )

    def use(self, signature: Signature) -> None:
        """Make the tensors for this version from now on. It must have passed `can_serve`."""
        self.signature = signature
        self._inputs = sensor_inputs(signature)
        positions = {name: index for index, name in enumerate(self._features)}
        self._feature_order = [positions[name] for name in signature.sensor_features]
        self._learned: dict[str, LearnedMachine] = {}
        self._optional = self._names_of(signature.baselines.optional if signature.baselines else ())
        self._splits_by_id |= bool(signature.baselines and self._place.has_learned_ids(signature.baselines))

    def snapshot(self, now: float) -> SensorSnapshot | None:
        if self._windowing is None:
            return None
        machines = {name: each for name, watch in self._all_watches.items() if (each := watch.snapshot(now))}
        self._snapshots = {
            name: each for name, each in self._snapshots.items() if now < self._resumed_at + each.lifetime_s
        }
        return SensorSnapshot(
            self._windowing, tuple(self._features), self._reader.id_path, self._splits_by_id, self._snapshots | machines
        )

    def resume(self, snapshot: SensorSnapshot, now: float) -> None:
        if snapshot.features != tuple(self._features) or not _have_same_cut(snapshot.windowing, self._windowing):
            return
        self._snapshots, self._resumed_at = dict(snapshot.machines), now
        self._roster.expected.update(
            name for name, each in snapshot.machines.items() if each.messages >= MIN_MACHINE_MESSAGES
        )
        self._reader.id_path = snapshot.id_path
        if snapshot.splits_by_id and not self._splits_by_id:
            self._splits_by_id = True
            self._watches.pop("", None)

    def example(self, pending: Pending) -> Example:
        time, content, spans_restart = pending.made
        if self._windowing and len(content) < len(self._features):
            content = np.full((len(self._features), self._windowing.length), nan)
            content[[name in pending.watch.columns for name in self._features]] = pending.made.content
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
        is_partial = False
        if self.signature.baselines:
            machine = self._machine(pending.series)
            history = pending.watch.history(machine.long_rows, time, content)
            tensors += self._machine_tensors(machine, history)
            is_partial = bool(machine.long_rows and np.isnan(history).all())
        keys = ("machine", "series") if self._names_machines else ("series",)
        details = dict.fromkeys(keys, pending.series) if pending.series else {}
        return Example(
            time, pending.arrived_at, tuple(tensors), details, spans_restart=spans_restart, is_partial=is_partial
        )

    def add(self, reading: RawReading) -> list[Pending]:
        """Take a reading, and return the inputs that it completes."""
        if reading.machine or not (self._windowing and self._windowing.machines_in_tags):
            return self._add(reading)
        by_machine: dict[str, Fields] = {}
        for tag, value in reading.values.items():
            machine, quantity = split_tag(tag, self._features)
            by_machine.setdefault(machine, {})[quantity] = value
        self._splits_by_id |= any(by_machine)
        parts = (reading._replace(machine=machine, values=values) for machine, values in by_machine.items())
        return [pending for part in parts for pending in self._add(part)]

    def _add(self, reading: RawReading) -> list[Pending]:
        group_name, values, is_long = self._unpack(reading)
        if self._matcher.learn(values):  # the values so far were those of another quantity
            self._watches.clear()
            self._newcomers.clear()
            for earlier in self._reader.latest_readings():
                self.add(earlier)
        columns_by_name = self._matcher.columns_by_name
        cells = {
            column: self._convert(column, value, reading.topic)
            for name, value in values.items()
            if (column := columns_by_name.get(name))
        }
        name = self._series_name(reading.machine, group_name, cells)
        if self._splits_by_id and not name and (self._newcomers or any(self._watches)):
            return []
        is_watched = not name or name in self._watches or self._admits(name, reading, cells)
        watches = self._watches if is_watched else self._newcomers
        if (watch := self._watch(watches, name, reading, cells) if cells else watches.get(name)) is None:
            return []
        if len(values) > len(cells) and not reading.retained:
            watch.note_other_names(reading.values.keys() - columns_by_name.keys(), reading.arrived_at)
        lacking = [] if is_long or reading.retained else watch.lacking_columns(reading.topic, cells)
        if not cells:
            return []
        if self._snapshots and not reading.retained:
            snapshot = self._snapshots.pop(name, None)
            if snapshot is not None and snapshot.columns == tuple(watch.columns) and not watch.inputs.count:
                watch.resume(snapshot, reading, len(self._features))
                self._resumed_columns.update(watch.columns if snapshot.bridges(reading.time) else ())
        if self._optional:
            cells = {column: value for column, value in cells.items() if column in watch.columns}
            lacking = [column for column in lacking if column in watch.columns]
            if not cells:
                return []
        if reading.retained:
            watch.hold(reading.topic, cells)
            return []
        absent: Cells = {}
        if lacking and not self._is_resampled:
            absent = {column: "" if self._columns[column].kind == "word" else nan for column in lacking}
        max_old = 1 + MAX_HELD_VALUES // ((len(self._watches) + len(self._newcomers)) * len(self._columns))
        completed = watch.add(reading, cells, absent, max_old)
        if not is_watched and not self._answers_newcomers:
            return []
        due_at = watch.due_at(reading.arrived_at)
        self.due_at = due_at if len(self._watches) + len(self._newcomers) == 1 else min(self.due_at, due_at)
        return [Pending(made, reading.arrived_at, name, watch) for made in completed]

    def advance(self, now: float) -> list[Pending]:
        """Return the inputs that are due although no reading has come. All readings before `now` must be added."""
        watches = self._all_watches if self._answers_newcomers else self._watches
        pending = [
            Pending(made, watch.inputs.last_at, name, watch)
            for name, watch in watches.items()
            for made in watch.advance(now)
        ]
        self.due_at = min((watch.due_at(now) for watch in watches.values()), default=inf)
        return pending

    @property
    def _all_watches(self) -> dict[str, MachineWatch]:
        return self._watches | self._newcomers

    @property
    def _answers_newcomers(self) -> bool:
        """A single reading may stand for a part, which needs its verdict. But it must not be held to fill a window."""
        return not self._is_resampled and len(self._watches) < MAX_SERIES

    @property
    def follows_the_clock(self) -> bool:
        """Whether the node's clock alone completes the windows, so that a reading need not be looked at before."""
        return self._is_resampled and not self._has_timestamps

    def skip_outage(self, now: float, outage_s: float) -> None:
        """Give no answers for the time without a broker, in which rows were lost and changes went unseen."""
        for watch in self._all_watches.values():
            watch.skip_outage(now, outage_s)

    def on_messages_lost(self, topics: Collection[str], reason: str) -> None:
        for watch in self._all_watches.values():
            watch.on_messages_lost(topics, reason)

    def restart(self) -> None:
        """Begin all windows anew, because their times no longer fit together."""
        self._snapshots.clear()
        for watch in self._all_watches.values():
            watch.restart()

    def drop_windows(self, machines: Collection[str]) -> None:
        for watches in (self._watches, self._newcomers):
            for name in [name for name in watches if "" in machines or name in machines]:
                del watches[name]

    def forget(self, machines: Collection[str]) -> None:
        self._snapshots = {name: each for name, each in self._snapshots.items() if name not in machines}

    def is_watched(self, machine: str) -> bool:
        return machine in self._watches

    def watched_topics(self) -> set[str]:
        return {topic for watch in self._watches.values() for topic in watch.topics}

    def is_live(self, now: float) -> bool:
        return any(watch.is_live(now) for watch in self._watches.values())

    def problem(self, now: float) -> str:
        """Say why the model gets no inputs, given that readings have arrived."""
        matched = {*self._matcher.columns_by_name.values(), *self._resumed_columns, self._time_column}
        unmatched = [name for name in self._features if name not in matched]
        if unmatched and self.signature.input_features:
            return (
                f"the model needs {self.describe_needs(unmatched)}, but the readings have {few_names(self._reader.names)}; "
                "add the missing topics to the source's `topic` in agent.yaml, or map other names with `names`"
            )
        if self._newcomers and not self._watches and self._optional.issuperset(unmatched):
            return f"waiting for {MIN_MACHINE_MESSAGES} new messages of one machine; retained ones may be old, and do not count"
        if not (unmatched or self._watches):  # it has handed its machines over
            return "waiting for the next reading"
        if not self._optional.issuperset(unmatched) or not self._watches:
            return (
                f"the model needs {few_names(unmatched)}, but the readings have {few_names(self._reader.names)}; "
                "if they are the same under other names, map them with `names` in the agent's configuration"
            )
        return max(self._watches.values(), key=lambda watch: watch.readings.last_at).problem(now)

    def describe_needs(self, columns: Collection[str]) -> str:
        """List these columns of a model with several inputs, as in 'force (input ram)'."""
        return few_names(
            [
                f"{column.name} (input {spec.name})"
                for spec, input_columns in self._inputs
                for column in input_columns
                if column.name in columns
            ]
        )

    def machines(self, now: float) -> dict[str, MachineHealth]:
        """Return the health of each series that has a name."""
        return {
            name: MachineHealth("live")
            if watch.is_live(now)
            else MachineHealth("silent" if watch.inputs.count else "connecting", watch.problem(now))
            for name, watch in self._watches.items()
            if name
        }

    def _unpack(self, reading: RawReading) -> tuple[str, Fields, bool]:
        """Return a reading's group, its quantities, and whether it names them itself, as a row of a long table does."""
        is_long = bool(reading.by_position)
        values = {**reading.by_position, **reading.values} if is_long else reading.values
        windowing = self._windowing
        if windowing is None:
            return "", values, is_long
        group_name = _to_word(_field(values, windowing.group)) if windowing.group else ""
        name_fields, value_field = _long_layout(tuple(values), windowing.quantity, windowing.value)
        if name_fields and value_field:
            name = ".".join(filter(None, (_to_word(values[name_field]) for name_field in name_fields)))
            if name in self._columns:
                others = reading.values if len(reading.aliases) > 1 or name in reading.values else {}
                return group_name, others | {name: values[value_field]}, True
        # The recorder has made up the groups of its table, so a field of that name is only a quantity.
        return "" if windowing.is_recorded else group_name, values, is_long

    def _series_name(self, machine: str, group_name: str, cells: Cells) -> str:
        if self._names_machines:
            return machine if group_name in ("", machine) else f"{machine} {group_name}"
        # A model with the id among its columns has learned all machines as one series.
        if group_name or not machine or self._reader.id_name in self._matcher.columns_by_name:
            return group_name
        # The ids may take turns only in quantities that this model does not take.
        if not self._splits_by_id and any(self._first_ids.setdefault(column, machine) != machine for column in cells):
            self._splits_by_id = True
            self._watches.pop("", None)  # it has the readings from before the machines were told apart
        return machine if self._splits_by_id else ""

    def _convert(self, column: str, value: Value, topic: str) -> Value:
        kind = self._columns[column].kind
        if kind == "number" and isinstance(value, float) and isfinite(value) and value not in self._missing_numbers:
            return value
        if value is BAD_QUALITY:
            return "" if kind == "word" else value
        if kind == "word":
            return _to_word(value)
        number = to_number(value)
        if kind == "time" and (number is None or not isnan(number)):
            number = to_time(value)
        if number is None:
            advice = "; it looks hexadecimal, so record and train again" if isinstance(value, HexText) else ""
            self._faults.add("not_a_number", f"{column} on {topic} is no {kind}, and counts as missing{advice}")
            return nan
        if number in self._missing_numbers:
            number = nan
        if isnan(number) and not self._columns[column].optional:
            self._faults.add("missing_value", f"{column} on {topic} is reported as missing")
        return number

    def _names_of(self, columns: Collection[int]) -> set[str]:
        return {name for column, name in enumerate(self.signature.features) if column in columns}

    def _machine(self, series: str) -> LearnedMachine:
        """Return what a version of `baseline` knows of a series."""
        assert self.signature.baselines
        if series not in self._learned:
            if len(self._learned) > MAX_SERIES:
                self._learned.clear()
            self._learned[series] = self.signature.baselines.machine(
                self._place.number_in(self.signature.baselines, series)
            )
        return self._learned[series]

    def _machine_tensors(self, machine: LearnedMachine, history: Any) -> list[InferTensor]:
        return [
            InferTensor(MACHINE_INPUT, "BYTES", (1,), pack_texts([machine.name])),
            InferTensor(
                HISTORY_INPUT, "FP64", (1, len(history)), history.reshape(2, -1).take(self._feature_order, 1).tobytes()
            ),
        ]

    def _unneeded_columns(self, series: str, cells: Cells, watch: MachineWatch | None) -> set[str]:
        """A learned machine needs the quantities that it was learned with, and any other those that it has shown."""
        if not self._optional:
            return {self._time_column} if self._time_column else set()
        if (machine := self._machine(series)).name != UNLEARNED:
            return self._names_of(machine.lacks)
        shown = (column for column, value in cells.items() if not lacks(self._columns[column], value))
        return self._optional.difference(shown, watch.columns if watch else ())

    def _admits(self, name: str, reading: RawReading, cells: Cells) -> bool:
        """Follow a name that is not watched, and return whether it is from now on."""
        roster, watches = self._roster, self._watches
        if (displaced := roster.hear(name, reading)) is not None:
            self._newcomers.pop(displaced, None)
        if not roster.is_machine(name):
            return False
        if not cells and name not in self._newcomers:
            roster.leave_out(name, NO_QUANTITY)
            return False
        if len(watches) >= MAX_SERIES:
            idlest = min(watches, key=lambda name: watches[name].readings.last_at)
            if reading.arrived_at - watches[idlest].readings.last_at < IDLE_SERIES_S:
                self._faults.add("too_many_series", f"{reading.topic} brings more than {MAX_SERIES} machines")
                roster.leave_out(name, TOO_MANY)
                return False
            del watches[idlest]
            roster.forget([idlest])
        roster.admit(name)
        if name in self._newcomers:
            watches[name] = self._newcomers.pop(name)
        return True

    def _watch(self, watches: dict[str, MachineWatch], name: str, reading: RawReading, cells: Cells) -> MachineWatch:
        unneeded = self._unneeded_columns(name, cells, watches.get(name))
        if (snapshot := self._snapshots.get(name)) and snapshot.bridges(reading.time):
            stored = {key: each.value for key, each in snapshot.quantities.items()}
            unneeded = self._unneeded_columns(name, cells | stored, watches.get(name))
        replaced = None
        if self.signature.baselines and name in watches and self._columns.keys() - watches[name].columns != unneeded:
            replaced = watches.pop(name)
        if name not in watches:
            columns = {name: column for name, column in self._columns.items() if name not in unneeded}
            watches[name] = MachineWatch(
                partial(self._new_series, tuple(columns)),
                self._windowing,
                columns,
                self._has_timestamps,
                self._reader,
                self._faults,
            )
            if replaced is not None:
                watches[name].take_values_of(replaced)
        return watches[name]

    def _new_series(self, features: Sequence[str]) -> Series:
        if self._windowing is None:
            return TableSeries(len(self._columns) - bool(self._time_column), self._has_timestamps, self._is_complete)
        if self._is_resampled:
            return ResampledSeries(self._windowing, features, self._faults)
        return EvenSeries(self._windowing, features, self._has_timestamps, self._faults)

    def _is_complete(self, cells: Cells) -> bool:
        """Whether a row can be answered. Even an optional column must have come once, or its name may be wrong."""
        if self._columns.keys() - cells.keys() - {self._time_column}:
            return False
        return not any(lacks(self._columns[name], value) for name, value in cells.items())


def _have_same_cut(first: Windowing | None, second: Windowing | None) -> bool:
    if first is None or second is None:
        return first is second
    return (not first.resampled or first.period == second.period) and first.is_compatible_with(second)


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

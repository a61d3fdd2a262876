"""Decides what a sensor's messages give, and in which state the source is. `source.py` adds the threads and clocks.

It also makes the readings that are recorded or shown, where no model says what each quantity is. Does no I/O.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Collection, Iterable
from itertools import islice, starmap, takewhile
from math import inf, isnan
from typing import TYPE_CHECKING, Final

from fog_agent.shared.source_config import SensorTopics
from fog_agent.sources.base import Example, MachineHealth, Reading
from fog_agent.sources.sensor.messages import MAX_LATEST_VALUES, MAX_NAMES, Faults, Message, MessageReader, RawReading
from fog_agent.sources.sensor.objects import METADATA_KEYS, id_kind, plain_key
from fog_agent.sources.sensor.roster import Roster
from fog_agent.sources.sensor.times import NO_MORE_READINGS, Rhythm, SensorClock
from fog_agent.sources.sensor.values import BAD_QUALITY, Fields, Value, is_timestamp, to_number
from fog_common.wire.data.baselines import MachinePlace
from fog_common.wire.data.recorded_tables import recorded_name
from fog_common.wire.serving.deployment import Signature
from fog_common.wire.serving.sources import SourceStatus
from fog_common.wire.text import printable
from fog_learning.data.requests.served_columns import format_names

if TYPE_CHECKING:
    from fog_agent.sources.sensor.examples import ExampleMaker, Pending
    from fog_agent.sources.sensor.snapshot import SensorSnapshot


_TIME_NAMES: Final = frozenset(["time", "timestamp", "ts", "datetime", "last_seen"])


class PlainReadings:
    """Converts values to numbers where they are, and lets retained values join the next new reading.

    Timestamps are left out, since a model must not learn from them and a reading has its own time.
    """

    def __init__(self, has_timestamps: bool, faults: Faults, by_position: bool = False) -> None:
        self._name_of = _first_format_name if by_position else recorded_name
        self.rhythm = Rhythm()
        """The times of the readings that have measured something."""
        self.is_bad = False
        """Whether the latest reading had nothing but values of bad quality."""
        self._has_timestamps = has_timestamps
        self._faults = faults
        self._retained: dict[str, Fields] = {}
        self._retained_count = 0
        self._clocks: dict[tuple[str, str], SensorClock] = {}

    def add(self, reading: RawReading) -> list[Reading]:
        if self._retained_count > MAX_LATEST_VALUES or len(self._clocks) > MAX_NAMES:
            self._retained, self._clocks, self._retained_count = {}, {}, 0
        values = {}
        for name, value in reading.values.items():
            if name.rpartition(".")[2].lower() not in _TIME_NAMES or not is_timestamp(value):
                number = to_number(value)
                values[self._name_of(name)] = value if number is None else number
        if reading.retained:
            self._retained.setdefault(reading.machine, {}).update(values)
            self._retained_count += len(values)
            return []
        if not values:
            return []
        if self._has_timestamps:
            clock = self._clocks.setdefault((reading.topic, reading.machine), SensorClock())
            if clock.has_jumped(reading.time, reading.arrived_at):
                self._faults.add("clock_jump", f"the clock of the sensor on {reading.topic} has jumped")
        self.is_bad = BAD_QUALITY in reading.values.values() and not any(starmap(_is_measurement, values.items()))
        if not self.is_bad:
            self.rhythm.record(reading.arrived_at)
        return [
            Reading(reading.time, self._retained.pop(reading.machine, {}) | values, reading.machine, reading.aliases)
        ]


def _first_format_name(name: str) -> str:
    return "time.value" if name == "time" else name


def _is_measurement(name: str, value: Value) -> bool:
    is_metadata = plain_key(name.rpartition(".")[2]) in METADATA_KEYS or id_kind(name)
    return isinstance(value, float) and not isnan(value) and not is_metadata


MAX_WAIT_S: Final = 10.0
"""An input that the model has not taken by then is dropped, so that a slow model does not fall ever further behind."""
MAX_PENDING: Final = 20_000
MAX_PENDING_VALUES: Final = 4_000_000
MIN_ADVANCE_GAP_S: Final = 0.05
"""Inputs that are due although no reading has come are made together, at most this often."""
REVIEW_S: Final = 1.0
"""Quantities are checked for having gone quiet at most this often."""
FLOOD_SHOWN_S: Final = 30.0
"""The status names a flood for this long after the last loss."""


class SensorState:
    """Gives readings until it is told a model, and the inputs of that model afterwards. `now` is always monotonic."""

    def __init__(
        self,
        topics: SensorTopics,
        is_one_machine: bool = False,
        by_position: bool = False,
        place: MachinePlace = MachinePlace(),
    ) -> None:
        self._place = place
        self.faults = Faults()
        self.dropped = 0
        self.messages = 0
        self.roster = Roster(topics.names_machines)
        self._flood, self._flood_at = "", -inf
        self._topics = topics
        self._reader = MessageReader(topics, self.faults, is_one_machine, by_position)
        self._plain = PlainReadings(bool(topics.time), self.faults, by_position)
        self._readings: list[Reading] = []
        self._maker: ExampleMaker | None = None
        self._pending: deque[Pending] = deque()
        self._max_pending = MAX_PENDING
        self._advanced_at = -inf
        self._backlog_since = inf
        """Since when the model has been leaving inputs behind. Those that wait out a swap of versions are not late."""
        self._has_delivered = False

    def set_model(self, signature: Signature) -> None:
        if self._maker is not None and self._maker.signature is signature:
            return
        if self._maker is not None and self._maker.can_serve(signature):
            self._maker.use(signature)
            return
        from fog_agent.sources.sensor.examples import ExampleMaker  # it loads numpy, which recording does without

        self._maker = ExampleMaker(signature, self._topics, self._reader, self.faults, self._place, self.roster)
        self._pending.clear()
        values = len(signature.sensor_features) * (signature.windows.length if signature.windows else 8)
        self._max_pending = max(1, min(MAX_PENDING, MAX_PENDING_VALUES // values))

    def snapshot(self, now: float, wall_time: float) -> SensorSnapshot | None:
        self._check_node_clock(now, wall_time)
        return self._maker.snapshot(now) if self._maker else None

    def resume(self, snapshot: SensorSnapshot, now: float, wall_time: float) -> None:
        """Let each machine go on from before a restart, if its next reading comes soon enough."""
        self._check_node_clock(now, wall_time)
        if self._maker is not None:
            self._maker.resume(snapshot, now)

    def receive(self, message: Message) -> None:
        self.messages += 1
        self._check_node_clock(message.arrived_at, message.wall_time)
        for reading in self._reader.read(message):
            if self._maker is None:
                self._readings += self._plain.add(reading)
            elif pending := self._maker.add(reading):
                self._queue(pending)

    def advance(self, now: float, wall_time: float) -> None:
        """Let time pass while the broker is connected. All messages that arrived before `now` must be received."""
        if self._maker is not None and now >= min(self.due_at, self._advanced_at + REVIEW_S):
            self._advanced_at = now
            self._check_node_clock(now, wall_time)
            self._queue(self._maker.advance(now))

    @property
    def due_at(self) -> float:
        """The time before which `advance` makes no input, unless a message comes."""
        return max(self._maker.due_at, self._advanced_at + MIN_ADVANCE_GAP_S) if self._maker else inf

    @property
    def follows_the_clock(self) -> bool:
        return self._maker is not None and self._maker.follows_the_clock

    def on_reconnected(self, now: float, outage_s: float) -> None:
        self.faults.add("reconnected", "the connection to the broker was lost, and is back")
        if self._maker is not None:
            self._maker.skip_outage(now, outage_s)

    def on_messages_lost(self, by_topic: Counter[str], now: float) -> None:
        if by_topic:
            self._report_flood(by_topic.most_common(1)[0][0], by_topic.total(), "the node can read", now)
            if self._maker is not None:
                self._maker.on_messages_lost(by_topic, self._flood)

    def watched_topics(self) -> Collection[str]:
        """Return the topics on which the machines send the model's quantities."""
        return self._maker.watched_topics() if self._maker else ()

    def is_watched(self, machine: str) -> bool:
        return self._maker is not None and self._maker.is_watched(machine)

    def drop_windows(self, machines: Collection[str]) -> None:
        """The empty name stands for all machines."""
        if self._maker is not None:
            self._maker.drop_windows(machines)
        self._has_delivered &= "" not in machines

    def forget(self, machines: Collection[str]) -> None:
        """Drop the windows of these machines, their latest values, and their inputs that wait."""
        self.drop_windows(machines)
        self._reader.forget(machines)
        self.roster.forget(machines)
        if self._maker is not None:
            self._maker.forget(machines)
        self._pending = deque(each for each in self._pending if each.series not in machines)

    def take_readings(self) -> list[Reading]:
        readings, self._readings = self._readings, []
        self._has_delivered |= bool(readings)
        return readings

    def take_examples(self, now: float, limit: int) -> list[Example]:
        self._backlog_since = min(self._backlog_since, now)
        if now - self._backlog_since > MAX_WAIT_S:
            late = sum(1 for _ in takewhile(lambda each: now - each.arrived_at > MAX_WAIT_S, self._pending))
            self._drop_inputs(min(late, len(self._pending) - 1), now)
        pending = self._pending
        if len(pending) <= limit:
            self._backlog_since = inf
        if self._maker is None or not pending:
            return []
        self._has_delivered = True
        return [self._maker.example(pending.popleft()) for _ in range(min(limit, len(pending)))]

    def status(self, now: float) -> tuple[SourceStatus, str]:
        """Return the state of a source whose broker is connected, and the reason if it is not live, or only in part."""
        rhythm = self._plain.rhythm
        is_live = self._maker.is_live(now) if self._maker else now - rhythm.last_at <= rhythm.patience_s
        floods = [self._flood] if now - self._flood_at <= FLOOD_SHOWN_S else []
        if is_live:
            return "live", "; ".join(floods + self.roster.problems(now))
        return "silent" if self._has_delivered else "connecting", "; ".join(
            dict.fromkeys([*floods, self._problem(now)])
        )

    def machines(self, now: float) -> dict[str, MachineHealth]:
        return self._maker.machines(now) if self._maker else {}

    def _problem(self, now: float) -> str:
        names = self._reader.names
        if not names:
            advice = self.faults.last or "check the topic, the broker's access list, and that the sensor is on"
            if self._reader.ignored_topic:
                advice += f"; {self._reader.ignored_topic} is ignored unless `topic` spells it out"
            if self._maker is not None and self._maker.signature.input_features:
                needs = self._maker.describe_needs(self._maker.signature.sensor_features)
                advice = f"this one source must bring {needs}; {advice}"
            return f"no reading has come on {format_names(self._topics.filters)}; {advice}"
        if self._maker is not None:
            return self._maker.problem(now)
        if self._plain.is_bad:
            return "the readings have bad quality; check the sensor and its gateway"
        if not self._plain.rhythm.count:
            return f"only retained values have come, which may be old; waiting for a new one of {format_names(names)}"
        return NO_MORE_READINGS

    def _check_node_clock(self, monotonic: float, wall_time: float) -> None:
        if self._reader.clock.has_jumped(monotonic, wall_time) and not self._topics.time:
            self.faults.add("clock_jump", "the node's clock has jumped")
            if self._maker is not None:
                self._maker.restart()

    def _queue(self, pending: Iterable[Pending]) -> None:
        self._pending.extend(pending)
        if len(self._pending) > self._max_pending:
            self._drop_inputs(len(self._pending) - self._max_pending * 9 // 10 - 1, self._pending[-1].arrived_at)

    def _drop_inputs(self, count: int, now: float) -> None:
        """Drop so many of the oldest, unless some machines have far more inputs than the others. These lose all."""
        if count <= 0:
            return
        before = len(self._pending)
        counts = Counter(each.watch for each in self._pending)
        ((busiest, most),) = counts.most_common(1)
        mean = before / len(counts)
        if most > 1.5 * mean:
            self._pending = deque(each for each in self._pending if counts[each.watch] <= mean)
            self._backlog_since = now
        else:
            self._pending = deque(islice(self._pending, count, None))
        self._report_flood(min(busiest.topics), before - len(self._pending), "the model can answer", now)

    def _report_flood(self, topic: str, lost: int, limit: str, now: float) -> None:
        self.dropped += lost
        self._flood_at = now
        self._flood = f"more comes on {printable(topic, 100)} than {limit}, so readings are dropped; let it send less"
        self.faults.add("flood", self._flood)

"""Turns the MQTT messages of a sensor into readings with names and times, and counts faults. Does no I/O.

It also finds the field that tells machines apart, where several send the same quantities on one topic. Does no I/O.

A name such as `id` proves nothing, since it may number the messages, a batch of parts, or the quantities. The evidence is
that its values take turns for the same quantities. Until there is some, the source is one machine.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from fog_agent.shared.source_config import SensorTopics
from fog_agent.sources.sensor.objects import QualityReader, id_kind
from fog_agent.sources.sensor.payloads import MAX_FIELDS, MAX_NAME_CHARS, ParsedReading, PayloadError, PayloadParser
from fog_agent.sources.sensor.times import NodeClock
from fog_agent.sources.sensor.topics import TopicName, TopicNamer, availability
from fog_agent.sources.sensor.values import (
    BAD_QUALITY,
    HEX_OR_DECIMAL_CHARS,
    Fields,
    HexField,
    Value,
    hex_value,
    to_number,
    to_time,
)
from fog_common.wire.data.recordings import HEX_SUFFIX
from fog_common.wire.serving.deployment import Signature
from fog_common.wire.serving.sources import MAX_MACHINE_CHARS, MAX_MACHINES, MAX_PROBLEM_CHARS
from fog_common.wire.text import printable

MAX_TURN_MESSAGES: Final = 16
"""A value that lasts for more messages in a row may be a recipe or a batch."""
MAX_CANDIDATES: Final = 256


def id_text(value: Value | None) -> str:
    """Return an id as text, or '' if the value cannot be one."""
    if isinstance(value, float):
        return str(int(value)) if value.is_integer() and abs(value) < 1e20 else ""
    return value or ""


@dataclass(slots=True)
class _Turns:
    """The values that one field has had beside the same quantities."""

    latest: str
    arrived_at: float
    messages: int = 1
    earlier: set[str] = field(default_factory=set)
    returns: int = 0

    def show_machines(self, value: str, arrived_at: float) -> bool:
        is_new_message, self.arrived_at = arrived_at != self.arrived_at, arrived_at
        if value == self.latest:
            self.messages += is_new_message
            return False
        if len(self.earlier) >= MAX_MACHINES - 1:  # such as a counter of eight bits
            return False
        self.earlier.add(self.latest)
        self.returns += value in self.earlier and self.messages <= MAX_TURN_MESSAGES
        self.latest, self.messages = value, 1
        return 4 * self.returns >= len(self.earlier)  # random ids come back too, but rarely


class MachineFinder:
    """Follows the readings of one source."""

    def __init__(self) -> None:
        self.path = ""
        """The field with the machine's id, once it is known."""
        self._turns: dict[tuple[str, int], _Turns] = {}
        self._constant_ids: dict[str, str] | None = None
        """The ids that every reading so far has had."""

    def learn(self, fields: Mapping[str, Value], quantities: Collection[str], arrived_at: float) -> None:
        """Take the fields of a reading that have an `id_kind`, and the names of what it has measured."""
        ids = {path: text for path, value in fields.items() if (text := id_text(value)) and _may_be_id(path, text)}
        constant_ids = ids if self._constant_ids is None else self._constant_ids
        self._constant_ids = dict(constant_ids.items() & ids.items())
        if not ids:
            return
        # Devices that measure different things may share a quantity such as `rssi`, and are still one machine.
        layout = hash(frozenset(quantities))
        for path in sorted(ids, key=lambda path: (id_kind(path) != "clear", "name" not in path.lower(), path)):
            if (turns := self._turns.get((path, layout))) is None:
                if len(self._turns) < MAX_CANDIDATES:
                    self._turns[path, layout] = _Turns(ids[path], arrived_at)
                continue
            is_second_device = id_kind(path) == "clear" and constant_ids.get(path, ids[path]) != ids[path]
            if is_second_device or turns.show_machines(ids[path], arrived_at):
                self.path = path
                self._turns.clear()
                return


def _may_be_id(path: str, text: str) -> bool:
    """A field `pump` may hold `P7`, but also a speed, or a state such as `idle`."""
    has_digit = any(map(str.isdigit, text))
    is_word = to_number(text) is None
    return has_digit and is_word if id_kind(path) == "noun" else has_digit or is_word


MESSAGE_OVERHEAD_BYTES: Final = 300
MAX_TOPICS: Final = 2048
MAX_NAMES: Final = 8192
MAX_ID_FIELDS: Final = 16
MAX_LATEST_VALUES: Final = 50_000
MACHINE_NAME: Final = "machine"
"""A field to which `names` gives this name has the id of the machine."""


class Faults:
    """How often each kind of fault has occurred, and the latest one in words."""

    def __init__(self) -> None:
        self.counts: dict[str, int] = {}
        self._last = ""

    def add(self, kind: str, text: str) -> None:
        self.counts[kind] = self.counts.get(kind, 0) + 1
        self._last = text

    @property
    def last(self) -> str:
        return printable(self._last, MAX_PROBLEM_CHARS)


class Message(NamedTuple):
    """A message from the broker. `arrived_at` is by the monotonic clock, and `wall_time` is the same moment."""

    topic: str
    payload: bytes
    retained: bool
    arrived_at: float
    wall_time: float

    @property
    def size(self) -> int:
        """About the bytes that it takes in memory."""
        return len(self.payload) + len(self.topic) + MESSAGE_OVERHEAD_BYTES


class RawReading(NamedTuple):
    """The values of one reading by the names of their quantities, with texts as the sensor spelled them."""

    topic: str
    time: float
    arrived_at: float
    values: Fields
    retained: bool
    """The broker has stored it, so it may be of any age."""
    machine: str = ""
    by_position: Mapping[str, Value] = {}
    """See `ParsedReading`. There is none unless the message names its quantities, and may then leave any of them out."""
    aliases: Mapping[str, str] = {}
    serial: int = 0
    """Tells its message from the others on its topic."""


@dataclass(slots=True)
class _Topic:
    """A topic, or the topics that differ only in their machine."""

    key: str
    name: TopicName
    names_by_path: dict[str, str] = field(default_factory=dict)
    id_paths: list[str] = field(default_factory=list)
    texts: dict[str, HexField] = field(default_factory=dict)
    messages: int = 0


class MessageReader:
    """Reads the messages of one source. The first topic that uses a name keeps it."""

    def __init__(
        self, topics: SensorTopics, faults: Faults, is_one_machine: bool = False, by_position: bool = False
    ) -> None:
        self.clock = NodeClock()
        self.offline_devices: set[str] = set()
        """The topics of the devices whose last word was that they are offline."""
        self.ignored_topic = ""
        """The latest topic that was taken for commands or chatter."""
        self._model_columns: Collection[str] = ()
        self.id_name = ""
        """The quantity that tells the machines apart, if one does."""
        self._config = topics
        self._quality = QualityReader({name.rpartition(".")[2] for name in topics.names})
        self._parser = PayloadParser(topics.time, self._quality, by_position)
        self._finder = None if is_one_machine or by_position or topics.names_machines else MachineFinder()
        self._latest: dict[tuple[str, str], Fields] = {}
        """By topic and machine."""
        self._latest_count = 0
        self._positions: set[str] = set()
        self._faults = faults
        self._namer = TopicNamer(topics.filters)
        self._topics: dict[str, _Topic] = {}
        self._topics_by_name: dict[str, str] = {}
        self._next_cleanup_at = 0.0

    @property
    def names(self) -> list[str]:
        """The names of the quantities that have arrived."""
        return sorted(self._topics_by_name.keys() - self._positions)

    @property
    def id_path(self) -> str:
        """The field that tells the machines apart, if one does."""
        return self._finder.path if self._finder else ""

    @id_path.setter
    def id_path(self, path: str) -> None:
        if self._finder is not None and path and not self._finder.path:
            self._finder.path = path
            self._latest, self._latest_count = {}, 0  # they were of several machines

    def set_model(self, signature: Signature) -> None:
        """Let a model's columns and classes settle what a message alone leaves open."""
        self._model_columns = frozenset(signature.sensor_features)
        words = [column.name for column in signature.columns or () if column.kind == "word"]
        self._quality.measured_keys |= {name.rpartition(".")[2] for name in words}
        self._quality.classes = signature.classes

    def latest_readings(self) -> Iterator[RawReading]:
        """Return what each topic said last, as if the broker had retained it."""
        for (topic, machine), values in self._latest.items():
            yield RawReading(topic, 0.0, 0.0, values, retained=True, machine=machine)

    def forget(self, machines: Collection[str]) -> None:
        for key in [key for key in self._latest if key[1] in machines]:
            self._latest_count -= len(self._latest.pop(key))

    def offline_device(self, topic: str) -> str | None:
        """Return the device under whose topic this one lies, if that device is offline."""
        return next((device for device in self.offline_devices if f"{topic}/".startswith(f"{device}/")), None)

    def read(self, message: Message) -> list[RawReading]:
        """Return the readings in a message. There are none in chatter, or in a message that is counted as a fault."""
        topic = message.topic
        if reported := availability(topic, message.payload):
            self._set_availability(*reported)
            return []
        if not message.payload:  # it only deletes a retained message
            return []
        if self._namer.is_model_output(topic, message.payload):
            return []
        key, machine = self._namer.split_machine(topic) if self._config.names_machines else (topic, "")
        if key != topic and not (machine.strip() and machine.isprintable() and len(machine) <= MAX_MACHINE_CHARS):
            text = f"a machine's name must have 1 to {MAX_MACHINE_CHARS} printable characters, unlike that in {topic}"
            self._faults.add("too_many_names", text)
            return []
        known = self._topics.get(key) or self._add_topic(key, message.arrived_at)
        if known is None:
            return []
        try:
            batch, left_out = self._parser.parse(message.payload, known.name.prefix.rpartition(".")[2])
        except PayloadError as error:
            is_sparkplug = topic.startswith("spBv1.0/") and error.kind == "unreadable"
            text = (
                "is Sparkplug B; `fogctl docs gateways` shows how to turn it into JSON" if is_sparkplug else str(error)
            )
            self._faults.add(error.kind, f"a message on {topic} {text}")
            return []
        known.messages += 2 if message.retained else 1  # a retained message does not come again, so its topic is kept
        if left_out and known.messages <= 2:
            self._faults.add(
                "too_large",
                f"{known.name.of(left_out[0])} on {topic} is too long, and is left out; see `fogctl docs sensors`",
            )
        readings = [reading for parsed in batch if (reading := self._reading(message, known, machine, parsed))]
        if len(readings) > 1:
            readings.sort(key=lambda reading: reading.time)
        if readings and message.retained:
            self._faults.add(
                "stale_retained", f"the reading on {topic} was retained and may be old, so it gives no answer alone"
            )
        elif readings and self.offline_devices and (device := self.offline_device(topic)) is not None:
            self.offline_devices.discard(device)
        return readings

    def _set_availability(self, device: str, is_online: bool) -> None:
        if is_online:
            self.offline_devices.discard(device)
        elif device not in self.offline_devices and len(self.offline_devices) < MAX_TOPICS:
            self.offline_devices.add(device)
            self._faults.add("offline", f"the device {device} is reported as offline")

    def _add_topic(self, topic: str, now: float) -> _Topic | None:
        name = self._namer.name(topic)
        if name is None:
            self.ignored_topic = topic
            return None
        if len(name.bare) > MAX_NAME_CHARS:
            self._faults.add("too_many_names", f"a topic is too long to be a name, and is left out: {topic}")
            return None
        if len(self._topics) >= MAX_TOPICS or len(self._topics_by_name) >= MAX_NAMES:
            self._faults.add("too_many_names", f"there are too many topics, such as {topic}; narrow the filter")
            self._forget_topics_used_once(now)
        if len(self._topics) >= MAX_TOPICS:
            return None
        self._topics[topic] = _Topic(topic, name)
        return self._topics[topic]

    def _forget_topics_used_once(self, now: float) -> None:
        """Make room, so that topics with a serial number in them cannot lock a sensor out."""
        if now >= self._next_cleanup_at:
            self._next_cleanup_at = now + 1
            self._topics = {topic: known for topic, known in self._topics.items() if known.messages > 1}
            self._topics_by_name = {
                name: topic for name, topic in self._topics_by_name.items() if topic in self._topics
            }
            self._positions &= self._topics_by_name.keys()

    def _reading(self, message: Message, known: _Topic, machine: str, parsed: ParsedReading) -> RawReading | None:
        time = self._time_of(message, parsed)
        if time is None:
            return None
        values = self._named_values(known, parsed.fields)
        by_position: Fields = {}
        aliases = {}
        if parsed.by_position:
            by_position = self._named_values(known, parsed.by_position)
            names = known.names_by_path
            aliases = {names[old]: names[new] for old, new in parsed.aliases.items() if old in names and new in names}
            for name in by_position.keys() & self._config.names.values():  # the owner's name for a position wins
                values.pop(aliases.pop(name, ""), None)
                values[name] = by_position[name]
            self._positions |= by_position.keys() - values.keys()
        if not values:
            return None
        if BAD_QUALITY in values.values():
            name = next(name for name, value in values.items() if value is BAD_QUALITY)
            self._faults.add("bad_quality", f"{name} on {message.topic} has bad quality, and counts as missing")
        if self._finder is not None:
            machine = self._machine_by_id(self._finder, known, values, message.arrived_at)
        self._keep_latest(message.topic, machine, by_position | values)
        topic, _, retained, arrived_at, _ = message
        return RawReading(topic, time, arrived_at, values, retained, machine, by_position, aliases, known.messages)

    def _named_values(self, known: _Topic, fields: Fields) -> Fields:
        values: Fields = {}
        for path, value in fields.items():
            if not (name := known.names_by_path.get(path) or self._add_name(known, path)):
                continue
            values[name] = value
            if value is BAD_QUALITY or (isinstance(value, str) and not value.strip(HEX_OR_DECIMAL_CHARS)):
                values |= self._with_hexadecimal(known, path, name, value)
        return values

    def _with_hexadecimal(self, known: _Topic, path: str, name: str, value: Value) -> Fields:
        if (texts := known.texts.get(path)) is None:
            texts = known.texts[path] = HexField()
        given_name = self._config.names.get(known.name.of(path) + HEX_SUFFIX)
        hex_name = given_name or name + HEX_SUFFIX
        texts.is_hex |= bool(given_name) or hex_name in self._model_columns
        values: Fields = {name: texts.mark(value) if isinstance(value, str) else value}
        if texts.is_hex and path not in known.id_paths:
            values[hex_name] = hex_value(value) if isinstance(value, str) else value
        return values

    def _machine_by_id(self, finder: MachineFinder, known: _Topic, values: Fields, arrived_at: float) -> str:
        names = known.names_by_path
        if not finder.path:
            ids = {path: values[names[path]] for path in known.id_paths if names[path] in values}
            finder.learn(ids, values, arrived_at)
            if not finder.path:
                return ""
            self._latest, self._latest_count = {}, 0  # they were of several machines
        self.id_name = names.get(finder.path, self.id_name)
        return id_text(values.get(self.id_name))

    def _keep_latest(self, topic: str, machine: str, values: Fields) -> None:
        latest = self._latest.pop((topic, machine), {})
        self._latest_count -= len(latest)
        latest |= values
        self._latest[topic, machine] = latest
        self._latest_count += len(latest)
        while self._latest_count > MAX_LATEST_VALUES:
            self._latest_count -= len(self._latest.pop(next(iter(self._latest))))

    def _time_of(self, message: Message, parsed: ParsedReading) -> float | None:
        """Return the time of a reading, and take its timestamp out of the fields."""
        key = self._config.time
        if not key:
            return self.clock.time_at(message.arrived_at)
        if key in parsed.aliases:
            parsed.fields.pop(parsed.aliases.pop(key), None)
        fields = parsed.by_position if key in parsed.by_position else parsed.fields
        if key not in fields:
            self._faults.add("missing_field", f"a message on {message.topic} lacks {key}, which `time` names")
            return None
        time = to_time(fields.pop(key))
        if time is None:
            self._faults.add("bad_time", f"{key} on {message.topic} is neither ISO 8601 nor a number since 1970")
        return time

    def _add_name(self, known: _Topic, path: str) -> str | None:
        topic = known.key
        name = printable(known.name.of(path), MAX_NAME_CHARS)
        name = self._config.names.get(name, name)
        if owner := self._topics_by_name.get(name):
            self._faults.add(
                "name_collision",
                f"{owner} and {topic} both give {name}, and only the first counts; list the topics that you need",
            )
            return None
        if len(self._topics_by_name) >= MAX_NAMES or len(known.names_by_path) >= 2 * MAX_FIELDS:
            self._faults.add("too_many_names", f"{topic} has too many names, and new ones are left out")
            return None
        self._topics_by_name[name] = topic
        known.names_by_path[path] = name
        if id_kind(path) and len(known.id_paths) < MAX_ID_FIELDS:
            known.id_paths.append(path)
        if self._finder is not None and self._config.names.get(known.name.of(path)) == MACHINE_NAME:
            self._finder.path = path
        return name

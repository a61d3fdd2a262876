"""Turns the MQTT messages of a sensor into readings with names and times, and counts faults. Does no I/O."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from fog_agent.shared.source_config import SensorTopics
from fog_agent.sources.sensor_names import TopicName, TopicNamer, availability
from fog_agent.sources.sensor_payloads import (
    MAX_FIELDS,
    MAX_PAYLOAD_BYTES,
    Fields,
    PayloadError,
    parse_payload,
    to_time,
)
from fog_agent.sources.sensor_times import NodeClock
from fog_common.wire.serving.sources import MAX_PROBLEM_CHARS
from fog_common.wire.text import printable

MAX_TOPICS: Final = 2048
MAX_NAMES: Final = 8192
MAX_NAME_CHARS: Final = 200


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


class RawReading(NamedTuple):
    """The values of one reading by the names of their quantities, with texts as the sensor spelled them."""

    topic: str
    time: float
    arrived_at: float
    values: Fields
    retained: bool
    """The broker has stored it, so it may be of any age."""


@dataclass(slots=True)
class _Topic:
    name: TopicName
    names_by_path: dict[str, str] = field(default_factory=dict)
    latest: Fields = field(default_factory=dict)
    messages: int = 0


class MessageReader:
    """Reads the messages of one source. The first topic that uses a name keeps it."""

    def __init__(self, topics: SensorTopics, faults: Faults) -> None:
        self.clock = NodeClock()
        self.offline_devices: set[str] = set()
        """The topics of the devices whose last word was that they are offline."""
        self.ignored_topic = ""
        """The latest topic that was taken for commands or chatter."""
        self._config = topics
        self._faults = faults
        self._namer = TopicNamer(topics.filters)
        self._topics: dict[str, _Topic] = {}
        self._topics_by_name: dict[str, str] = {}
        self._next_cleanup_at = 0.0

    @property
    def names(self) -> list[str]:
        """The names of the quantities that have arrived."""
        return sorted(self._topics_by_name)

    def latest_readings(self) -> Iterator[RawReading]:
        """Return what each topic said last, as if the broker had retained it."""
        for topic, known in self._topics.items():
            yield RawReading(topic, 0.0, 0.0, known.latest, retained=True)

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
        if topic not in self._topics and self._namer.is_model_output(topic, message.payload):
            return []
        known = self._topics.get(topic) or self._add_topic(topic, message.arrived_at)
        if known is None:
            return []
        try:
            if len(message.payload) > MAX_PAYLOAD_BYTES:
                raise PayloadError("too_large", f"has more than {MAX_PAYLOAD_BYTES // 1024} KiB")
            batch, left_out = parse_payload(message.payload)
        except PayloadError as error:
            self._faults.add(error.kind, f"a message on {topic} {error}")
            return []
        known.messages += 2 if message.retained else 1  # a retained message does not come again, so its topic is kept
        if left_out and known.messages <= 2:
            self._faults.add("too_large", f"{known.name.of(left_out[0])} on {topic} is too long, and is left out")
        readings = [reading for fields in batch if (reading := self._reading(message, known, fields))]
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
        self._topics[topic] = _Topic(name)
        return self._topics[topic]

    def _forget_topics_used_once(self, now: float) -> None:
        """Make room, so that topics with a serial number in them cannot lock a sensor out."""
        if now >= self._next_cleanup_at:
            self._next_cleanup_at = now + 1
            self._topics = {topic: known for topic, known in self._topics.items() if known.messages > 1}
            self._topics_by_name = {
                name: topic for name, topic in self._topics_by_name.items() if topic in self._topics
            }

    def _reading(self, message: Message, known: _Topic, fields: Fields) -> RawReading | None:
        time = self._time_of(message, fields)
        if time is None:
            return None
        values = {}
        for path, value in fields.items():
            if name := known.names_by_path.get(path) or self._add_name(message.topic, known, path):
                values[name] = value
        known.latest |= values
        return RawReading(message.topic, time, message.arrived_at, values, message.retained) if values else None

    def _time_of(self, message: Message, fields: Fields) -> float | None:
        """Return the time of a reading, and take its timestamp out of the fields."""
        key = self._config.time
        if not key:
            return self.clock.time_at(message.arrived_at)
        if key not in fields:
            self._faults.add("missing_field", f"a message on {message.topic} lacks {key}, which `time` names")
            return None
        time = to_time(fields.pop(key))
        if time is None:
            self._faults.add("bad_time", f"{key} on {message.topic} is neither ISO 8601 nor a number since 1970")
        return time

    def _add_name(self, topic: str, known: _Topic, path: str) -> str | None:
        name = printable(known.name.of(path), MAX_NAME_CHARS)
        name = self._config.names.get(name, name)
        if owner := self._topics_by_name.get(name):
            self._faults.add(
                "name_collision",
                f"{owner} and {topic} both give {name}, and only the first counts; list the topics that you need",
            )
            return None
        is_full = len(self._topics_by_name) >= MAX_NAMES or len(known.names_by_path) >= MAX_FIELDS
        if is_full or len(path) > MAX_NAME_CHARS:
            self._faults.add("too_many_names", f"{topic} has too many or too long names, and new ones are left out")
            return None
        self._topics_by_name[name] = topic
        known.names_by_path[path] = name
        return name

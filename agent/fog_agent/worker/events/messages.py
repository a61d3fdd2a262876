"""The topics of one source, and the JSON of its events and its status."""

from __future__ import annotations

import re
import zlib
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from urllib.parse import quote

import msgspec

from fog_agent.worker.timestamps import iso_time
from fog_common.errors import ConfigError
from fog_common.ids import validate_id

if TYPE_CHECKING:
    from fog_learning.array_type import Array
    from fog_learning.sums.baseline.changes.machine import Status

MAX_MESSAGE_BYTES: Final = 8192
MAX_LISTED_CLASSES: Final = 32
"""This many of a detector's classes get a sensor in Home Assistant, and are in `counts` however long that gets."""
_MAX_WARNING_CHARS: Final = 300
_MACHINE_IN_EVENT: Final = re.compile(rb'"source":"[\w-]+","machine":("(?:[^"\\]|\\.)*"),"version"')


@dataclass(slots=True)
class Judgement:
    """What no event shows of an answer. `Sensitivity` fills in all but the first two, which are the graph's."""

    views: Array
    machine_number: int = 0
    status: Status | None = None
    release: Callable[[Collection[int]], None] | None = None
    """Ends changes of the answer's machine. Only the feed's thread may call it."""


class Answer(NamedTuple):
    """A model's answer for one example of a source."""

    id: str
    """The id of the request, which becomes that of the event."""
    time: float
    """When the frame was taken or the window ended, in seconds since 1970."""
    arrived_at: float
    """When the frame or the last reading reached the node, by `time.monotonic`."""
    version: int
    fields: dict[str, Any]
    """The example's details, followed by the flat answer."""
    is_blind: bool = False
    """The photo or frame has shown nothing, so the answer says nothing about the present state."""
    machine: str = ""
    """The machine that a placeholder in the source's filter has named."""
    part: int = 0
    """The part's number, if the camera gives one frame for each."""
    judgement: Judgement | None = None
    """Only a `baseline` of readings has one."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Topics:
    """Makes every topic on which a source's publisher writes, so that none lies outside the owner's prefixes.

    Raises:
        ConfigError: There is no prefix, or a name is not an id and so could add levels or wildcards to a topic.
    """

    publish_under: str
    discovery_prefix: str
    fleet: str
    node: str
    model: str
    source: str
    machine: str = ""
    """A name that the node's owner has given. It holds in the whole site, so the topics leave the node out."""
    series: str = ""
    """An id from the messages, which holds only within its source."""

    def __post_init__(self) -> None:
        if not self.publish_under:
            raise ConfigError("this node publishes nothing on that broker; set its `publish_under` in agent.yaml")
        for subject in ("fleet", "node", "model", "source"):
            validate_id(getattr(self, subject), subject)

    @property
    def events(self) -> str:
        return f"{self._parent}/events"

    @property
    def status(self) -> str:
        return f"{self._parent}/status"

    @property
    def events_of_machines(self) -> str:
        """The filter for the events of all machines that a placeholder names."""
        return f"{self.publish_under}/machines/+/{self.model}/{self.source}/events"

    @property
    def _parent(self) -> str:
        origin = f"machines/{_level(self.machine)}" if self.machine else self.node
        series = f"/series/{_level(self.series)}" if self.series else ""
        return f"{self.publish_under}/{origin}/{self.model}/{self.source}{series}"

    def of_event(self, payload: bytes) -> str:
        """Return the topic of a queued event, which may be from a time when the source had other machines."""
        named = _MACHINE_IN_EVENT.search(payload)
        machine = msgspec.json.decode(named[1]) if named else ""
        return (self if machine == self.machine else replace(self, machine=machine)).events

    @property
    def device_id(self) -> str:
        """The name of the source's device in Home Assistant. It is unambiguous, because ids have no underscores."""
        if not self.machine and not self.series:
            return f"foglearn_{self.fleet}_{self.node}_{self.model}_{self.source}"
        name = re.sub(r"[^A-Za-z0-9-]", "-", self.series or self.machine)
        return f"foglearn_{self.fleet}_{name}_{self.model}_{self.source}_{zlib.crc32(self.status.encode()):08x}"

    @property
    def device_name(self) -> str:
        words = (
            (self.machine, self.model, self.series)
            if self.machine
            else (self.model, self.source, self.series, "on", self.node)
        )
        return " ".join(filter(None, words))

    @property
    def names(self) -> dict[str, str]:
        """The fields that say where a message comes from."""
        names = ("node", "model", "source", "machine", "series")
        return {name: value for name in names if (value := getattr(self, name))}

    def discovery(self, platform: str, object_id: str) -> str:
        assert self.discovery_prefix and f"{platform}_{object_id}".isidentifier()
        return f"{self.discovery_prefix}/{platform}/{self.device_id}/{object_id}/config"


def _level(name: str) -> str:
    """Return a name as one level of a topic."""
    return re.sub(r"[/+#%]", lambda match: quote(match[0], safe=""), name)


def object_counts(fields: Mapping[str, Any]) -> dict[str, int] | None:
    """Return a detector's count of each class, or None for the answer of any other model."""
    counts = fields.get("counts")
    return counts if isinstance(counts, dict) else None


def event_payload(topics: Topics, answer: Answer) -> bytes:
    machine = {"machine": answer.machine} if answer.machine else {}
    envelope = {"id": answer.id, "time": iso_time(answer.time), **topics.names, **machine, "version": answer.version}
    return bounded_json(envelope | ({"part": answer.part} if answer.part else {}), answer.fields)


def bounded_json(envelope: Mapping[str, Any], fields: Mapping[str, Any]) -> bytes:
    """Return one JSON object of at most MAX_MESSAGE_BYTES, in which NaN and infinity are null.

    No field replaces one of the envelope. The largest fields are left out if need be, and `warning` names them.
    """
    fields = {name: value for name, value in fields.items() if name not in envelope}
    payload = _encode({**envelope, **fields})
    if len(payload) <= MAX_MESSAGE_BYTES:
        return payload
    if object_counts(fields) is not None:
        fields = _shortened_detections(envelope, fields)
        if len(payload := _encode({**envelope, **fields})) <= MAX_MESSAGE_BYTES:
            return payload
    sizes = {name: len(_encode({name: value})) for name, value in fields.items()}
    room = MAX_MESSAGE_BYTES - len(_encode(envelope)) - 6 * _MAX_WARNING_CHARS  # JSON may need 6 bytes for a character
    left_out = []
    for name in sorted(sizes, key=sizes.__getitem__):
        room -= sizes[name]
        if room < 0:
            left_out.append(name)
            del fields[name]
    warning = f"left out to stay within {MAX_MESSAGE_BYTES} bytes: {', '.join(left_out)}"
    if fields.get("warning"):
        warning += f"; {fields['warning']}"
    return _encode({**envelope, **fields, "warning": warning[:_MAX_WARNING_CHARS]})


def _shortened_detections(envelope: Mapping[str, Any], fields: dict[str, Any]) -> dict[str, Any]:
    """Leave out the boxes with the lowest scores, and the zeros of a very long list of classes. The counts stay right."""
    counts = fields["counts"]
    if len(_encode(counts)) > MAX_MESSAGE_BYTES // 2:
        numbered = enumerate(counts.items())
        counts = {name: count for index, (name, count) in numbered if count or index < MAX_LISTED_CLASSES}
    fields = fields | {"counts": counts}
    boxes = fields.get("boxes", [])
    room = MAX_MESSAGE_BYTES - len(_encode({**envelope, **fields, "boxes": [], "boxes_omitted": len(boxes)}))
    for index, box in enumerate(boxes):
        room -= len(_encode(box)) + len(",")
        if room < 0:
            return fields | {"boxes": boxes[:index], "boxes_omitted": len(boxes) - index}
    return fields


def _encode(message: Mapping[str, Any]) -> bytes:
    try:
        return msgspec.json.encode(message)
    except UnicodeEncodeError:  # the name of a file need not be UTF-8
        return msgspec.json.encode({name: _printable(value) for name, value in message.items()})


def _printable(value: Any) -> Any:
    return value.encode(errors="replace").decode() if isinstance(value, str) else value

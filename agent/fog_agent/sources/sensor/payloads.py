"""Turns the payload of a sensor's MQTT message into named values. Does no I/O.

A payload is a bare value, a JSON object, or a JSON list of objects with one reading each. Texts stay as they came,
because only a model's column says whether `off` is a boolean or one word among others.
"""

from __future__ import annotations

import json
import re
from collections import Counter
from collections.abc import Collection
from dataclasses import dataclass, field
from math import nan
from typing import Any, Final

import msgspec

from fog_agent.sources.sensor.objects import (
    CONTAINER_KEYS,
    METADATA_KEYS,
    KeyRoles,
    QualityReader,
    as_bad_value,
    has_own_time,
    id_kind,
    key_roles,
    name_key,
    plain_key,
    quantity_name,
    resolve_senml,
)
from fog_agent.sources.sensor.values import BAD_QUALITY, Fields, Value, to_number
from fog_common.wire.data.readings import MIN_EPOCH_S

MAX_PAYLOAD_BYTES: Final = 256 * 1024
MAX_FIELDS: Final = 2048
MAX_LIST_ITEMS: Final = 16
"""The items of a longer list are not named by their position. Its numbers are a burst."""
MAX_BURST_AXES: Final = 8
MAX_NAME_CHARS: Final = 200
MAX_DEPTH: Final = 8
MAX_WORD_CHARS: Final = 100
_SEND_JSON: Final = "have it sent as JSON, or see `fogctl docs gateways`"
_LINE_PROTOCOL: Final = re.compile(
    r'[^\s,=]+(,(\\.|[^\s\\])+)? [^\s,=]+=\S.*? \d{10,19}$|[^\s,=]+,\w+=\S+ [^\s,=]+=[-\d"tf]', re.M
)


class PayloadError(ValueError):
    """A payload has no readings. The message follows the words 'a message on TOPIC', and quotes no value."""

    def __init__(self, kind: str, message: str) -> None:
        super().__init__(message)
        self.kind = kind


@dataclass(slots=True)
class ParsedReading:
    fields: Fields = field(default_factory=dict)
    by_position: Fields = field(default_factory=dict)
    """The fields of objects that name their quantity, under paths such as `values.0.v`, which older models use."""
    aliases: dict[str, str] = field(default_factory=dict)
    """For each of those that is also in `fields`, its path there."""


class PayloadParser:
    """Parses the messages of one source.

    Args:
        time_path: The field with the time, which bad quality does not touch.
        quality: That of the same source.
        by_position: Name every field by its path, and leave long lists out.
    """

    def __init__(self, time_path: str, quality: QualityReader, by_position: bool) -> None:
        self._time_path = time_path
        self._quality = quality
        self._by_position = by_position
        self._topic_name = ""
        self._left_out: list[str] = []
        self._reading = ParsedReading()
        self._name_counts: Counter[str] = Counter()

    def parse(self, payload: bytes, topic_name: str = "") -> tuple[list[ParsedReading], list[str]]:
        """Return the readings, and the first path that was left out as too long or too deep, if any.

        An object whose name only repeats `topic_name`, the end of the topic's prefix, keeps the paths of its fields.

        Raises:
            PayloadError: The payload is neither JSON nor a short text, or is past a limit.
        """
        if len(payload) > MAX_PAYLOAD_BYTES:
            raise PayloadError("too_large", f"has more than {MAX_PAYLOAD_BYTES // 1024} KiB")
        try:
            text = payload.decode().strip("\ufeff\0 \t\r\n")  # some firmware sends the end of its C string too
        except UnicodeError:
            raise PayloadError("unreadable", f"is not text; {_SEND_JSON}") from None
        if not text.startswith(("{", "[", '"')):
            return [ParsedReading({"": _bare_value(text)})], []

        document = _decode_json(text)
        is_batch = isinstance(document, list) and all(isinstance(item, dict) for item in document)
        if is_batch and document and not self._by_position and not {"bn", "bt"}.isdisjoint(document[0]):
            resolve_senml(document)
        self._topic_name, self._left_out = plain_key(topic_name), []
        readings: list[ParsedReading] = []
        for item in document if is_batch else [document]:
            self._reading = reading = ParsedReading()
            self._name_counts.clear()
            self._add(item, "", 0, False, reading.fields)
            if reading.fields or not readings:
                readings.append(reading)
        return readings, self._left_out

    def _add(
        self, value: object, path: str, depth: int, is_bad: bool, fields: Fields, owner: Collection[str] = ()
    ) -> None:
        """Add any JSON value to `fields`. `owner` has the keys of the object that holds it."""
        if len(path) > MAX_NAME_CHARS or (depth >= MAX_DEPTH and isinstance(value, dict | list)):
            self._leave_out(path)
        elif isinstance(value, dict):
            self._add_object(value, path, depth, is_bad, fields)
        elif isinstance(value, list):
            self._add_list(value, path, depth, is_bad, fields, owner)
        elif path in fields:
            raise PayloadError("name_collision", "has a key with a dot that spells the path of another field")
        elif is_bad and path != self._time_path:
            fields[path] = BAD_QUALITY
        elif not isinstance(value, str):
            fields[path] = _number(value)
        elif len(value) <= MAX_WORD_CHARS and value.isprintable():
            fields[path] = value.strip()
        else:
            self._leave_out(path)
        if len(fields) > MAX_FIELDS:
            raise PayloadError("too_large", f"has more than {MAX_FIELDS} fields")

    def _add_object(self, entry: dict[str, Any], path: str, depth: int, is_bad: bool, fields: Fields) -> None:
        roles = key_roles(entry)
        if roles is not None:
            is_bad = is_bad or self._quality.is_bad(entry, roles)
            # Under any other key, that key is the name already.
            if not _without_containers(path.rpartition(".")[2]) and (
                key := self._name_key(entry, roles, fields, False)
            ):
                self._add_lone_quantity(entry, roles, key, path, depth, is_bad)
                return
        self._add_fields(entry, roles, path, depth, is_bad, fields)

    def _add_fields(
        self, entry: dict[str, Any], roles: KeyRoles | None, path: str, depth: int, is_bad: bool, fields: Fields
    ) -> None:
        prefix = f"{path}." if path else ""
        for key, item in entry.items():
            item_path = prefix + key
            is_ordinary = len(item_path) <= MAX_NAME_CHARS and len(fields) < MAX_FIELDS and item_path not in fields
            if type(item) is float and is_ordinary and not is_bad:  # the usual case, which is worth a shortcut
                fields[item_path] = item
            else:
                self._add(item, item_path, depth + 1, is_bad and _is_measured(key, item, roles), fields, entry)

    def _add_lone_quantity(
        self, entry: dict[str, Any], roles: KeyRoles, key: str, path: str, depth: int, is_bad: bool
    ) -> None:
        """Add an object that is in no list. The id of a machine in it keeps its path, as in any other message."""
        self._add_fields(entry, roles, path, depth, is_bad, self._reading.by_position)
        ids = {other: entry[other] for other in roles.ids if other != key}
        for other, value in ids.items():
            self._add(value, _joined(path, other), depth + 1, False, self._reading.fields)
        roles = roles._replace(others=[other for other in roles.others if other not in ids])
        name = _joined(_without_containers(path), quantity_name(entry, roles, key, ids))
        self._add_quantity(entry, roles, name, path, depth, is_bad)

    def _add_list(
        self, items: list[Any], path: str, depth: int, is_bad: bool, fields: Fields, owner: Collection[str]
    ) -> None:
        is_long = len(items) > MAX_LIST_ITEMS
        if is_long and (self._by_position or fields is not self._reading.fields):
            if self._by_position:
                self._leave_out(path)
            return
        container = _without_containers(path)
        unnamed = {}
        for index, item in enumerate(items):
            entry = as_bad_value(item) if isinstance(item, dict) else {}
            roles = key_roles(entry) if entry else None
            if roles is None or not (key := self._name_key(entry, roles, fields, True)):
                unnamed[index] = item
                continue
            position = _joined(path, str(index))
            is_item_bad = is_bad or self._quality.is_bad(entry, roles)
            if index == 0 or not is_long:  # `time` may name a field of the first
                self._add_fields(
                    item, roles, position, depth + 1, is_item_bad and item is entry, self._reading.by_position
                )
            name = _joined(container, quantity_name(entry, roles, key, owner))
            self._add_quantity(entry, roles, name, position, depth + 1, is_item_bad)
        if not is_long:
            for index, item in unnamed.items():
                self._add(item, _joined(path, str(index)), depth + 1, is_bad, fields)
        elif len(unnamed) == len(items):
            self._add_burst(items, path, is_bad)

    def _name_key(self, entry: dict[str, Any], roles: KeyRoles, fields: Fields, in_list: bool) -> str:
        if self._by_position or fields is not self._reading.fields:
            return ""
        key = name_key(entry, roles, in_list)
        return "" if key and not in_list and self._topic_name and plain_key(entry[key]) == self._topic_name else key

    def _add_quantity(
        self, entry: dict[str, Any], roles: KeyRoles, name: str, position: str, depth: int, is_bad: bool
    ) -> None:
        """Add an object's value under its name, and its further numbers beneath that."""
        reading = self._reading
        self._name_counts[name] += 1
        is_later_value = self._name_counts[name] > 1 and has_own_time(entry) and name in reading.fields
        if not is_later_value and (self._name_counts[name] > 1 or name in reading.fields):
            name = f"{name}#{self._name_counts[name]}"
        paths = {key: f"{name[: MAX_NAME_CHARS + 1]}.{key}" for key in roles.others if not isinstance(entry[key], str)}
        for key, path in ({roles.value: name} | ({} if is_later_value else paths)).items():
            reading.fields.pop(path, None)
            self._add(entry[key], path, depth + 1, is_bad and key == roles.value, reading.fields)
            if path in reading.fields and (alias := _joined(position, key)) in reading.by_position:
                reading.aliases[alias] = path

    def _add_burst(self, items: list[Any], path: str, is_bad: bool) -> None:
        if not (axes := _burst_axes(items)):
            self._leave_out(path)
            return
        try:
            from fog_agent.sources.sensor.bursts import summarise_burst
        except ModuleNotFoundError:  # a node without numpy still reads the other fields
            self._leave_out(path)
            return
        for axis, samples in axes.items():
            for name, value in summarise_burst(samples).items():
                self._add(value, _joined(path, axis, name), 0, is_bad, self._reading.fields)

    def _leave_out(self, path: str) -> None:
        if not self._left_out:
            self._left_out.append(path[:MAX_NAME_CHARS])


def _bare_value(text: str) -> Value:
    if "=" in text and _LINE_PROTOCOL.match(text[:2000]):
        raise PayloadError("unreadable", 'is in InfluxDB\'s line protocol; in Telegraf, set data_format = "json"')
    if len(text) > MAX_WORD_CHARS or not text.isprintable():
        raise PayloadError("unreadable", f"is neither a number, a word nor JSON; {_SEND_JSON}")
    return text


def _decode_json(text: str) -> Any:
    try:
        try:
            return msgspec.json.decode(text)
        except msgspec.DecodeError:
            return json.loads(text)  # slower, but it takes the NaN that Python programs write
    except (ValueError, RecursionError):
        raise PayloadError("broken_json", "is not valid JSON") from None


def _number(value: object) -> float:
    return float(value) if isinstance(value, (int, float)) and abs(value) < 1e308 else nan


def _joined(*parts: str) -> str:
    return ".".join(filter(None, parts))


def _without_containers(path: str) -> str:
    return _joined(*(part for part in path.split(".") if plain_key(part) not in CONTAINER_KEYS))


def _is_measured(key: str, value: object, roles: KeyRoles | None) -> bool:
    """Whether the quality of an object applies to this field of it."""
    if roles is not None and key == roles.value:
        return True
    is_word = isinstance(value, str) and to_number(value) is None
    return not (is_word or plain_key(key) in METADATA_KEYS or id_kind(key[:MAX_NAME_CHARS]))


def _burst_axes(items: list[Any]) -> dict[str, list[float]]:
    """Return the samples of each axis of a list such as [1, 2, …], [[1, 5], …] or [{"x": 1, "y": 5}, …]."""
    first = items[0]
    if not isinstance(first, list | dict):
        columns = {"": items}
    elif len(first) > MAX_BURST_AXES or any(type(item) is not type(first) or len(item) != len(first) for item in items):
        return {}
    elif isinstance(first, list):
        columns = {str(axis): [item[axis] for item in items] for axis in range(len(first))}
    elif any(isinstance(value, str) and plain_key(key) not in METADATA_KEYS for key, value in first.items()) or any(
        id_kind(key[:MAX_NAME_CHARS]) for key in first
    ):
        return {}  # they are different things, and not the samples of one
    else:
        columns = {key: [item.get(key) for item in items] for key in first if plain_key(key) not in METADATA_KEYS}
    axes = {
        axis: list(map(_number, column))
        for axis, column in columns.items()
        if set(map(type, column)) <= {int, float, type(None)}
    }
    return {
        axis: samples for axis, samples in axes.items() if not samples[0] > MIN_EPOCH_S or samples != sorted(samples)
    }

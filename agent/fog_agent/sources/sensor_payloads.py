"""Turns the payload of a sensor's MQTT message into named values. Does no I/O.

A payload is a bare value, a JSON object, or a JSON list of objects with one reading each. Texts stay as they came,
because only a model's column says whether `off` is a boolean or one word among others.
"""

from __future__ import annotations

import json
from math import isfinite, nan
from typing import Final

import msgspec

from fog_common.wire.serving.deployment import ServedColumn
from fog_learning.data.requests.served_columns import BOOLEANS, convert_cells

Value = float | str
Fields = dict[str, Value]
"""The values of one reading by their dotted path in the JSON. A bare value has the empty path."""

MAX_PAYLOAD_BYTES: Final = 256 * 1024
MAX_FIELDS: Final = 2048
MAX_LIST_ITEMS: Final = 16
"""A longer list inside a reading is a spectrum or a log rather than a few quantities."""
MAX_DEPTH: Final = 8
MAX_WORD_CHARS: Final = 100
MIN_EPOCH_S: Final = 1e9
MAX_EPOCH_S: Final = 1e11
"""A larger timestamp is in a smaller unit than seconds."""
MISSING_WORDS: Final = frozenset(["", "nan", "-nan", "null", "n/a", "na", "unavailable"])
_MISSING_NUMBER_WORDS: Final = MISSING_WORDS | {"none", "nil", "unknown", "undefined", "-", "--"}
_TIME_COLUMN: Final = ServedColumn("time", "time")


class PayloadError(ValueError):
    """A payload has no readings. The message follows the words 'a message on TOPIC', and quotes no value."""

    def __init__(self, kind: str, message: str) -> None:
        super().__init__(message)
        self.kind = kind


def parse_payload(payload: bytes) -> tuple[list[Fields], list[str]]:
    """Return the readings in a payload, and the paths that were left out because they are too long or too deep.

    Raises:
        PayloadError: The payload is neither JSON nor a short text.
    """
    try:
        text = payload.decode().strip("\ufeff\0 \t\r\n")  # some firmware sends the end of its C string too
    except UnicodeError:
        raise PayloadError("unreadable", "is not text; send a number, a word or JSON") from None
    if not text.startswith(("{", "[", '"')):
        if len(text) > MAX_WORD_CHARS or not text.isprintable():
            raise PayloadError("unreadable", "is neither a number, a word nor JSON")
        return [{"": text}], []
    document = _decode_json(text)
    is_batch = isinstance(document, list) and all(isinstance(item, dict) for item in document)
    readings: list[Fields] = []
    left_out: list[str] = []
    for item in document if is_batch and isinstance(document, list) else [document]:
        fields: Fields = {}
        _flatten(item, "", 0, fields, left_out)
        if len(fields) > MAX_FIELDS:
            raise PayloadError("too_large", f"has more than {MAX_FIELDS} fields")
        readings.append(fields)
    return readings, left_out


def _decode_json(text: str) -> object:
    try:
        try:
            return msgspec.json.decode(text)
        except msgspec.DecodeError:
            return json.loads(text)  # slower, but it takes the NaN that Python programs write
    except (ValueError, RecursionError):
        raise PayloadError("broken_json", "is not valid JSON") from None


def _flatten(value: object, path: str, depth: int, fields: Fields, left_out: list[str]) -> None:
    if isinstance(value, dict | list):
        if depth >= MAX_DEPTH or (isinstance(value, list) and len(value) > MAX_LIST_ITEMS):
            left_out.append(path)
            return
        prefix = f"{path}." if path else ""
        for key, item in value.items() if isinstance(value, dict) else enumerate(value):
            item_path = f"{prefix}{key}"
            if type(item) is float and item_path not in fields:  # the usual case, which is worth a shortcut
                fields[item_path] = item
            else:
                _flatten(item, item_path, depth + 1, fields, left_out)
    elif path in fields:
        raise PayloadError("name_collision", "has a key with a dot that spells the path of another field")
    elif isinstance(value, str):
        if len(value) <= MAX_WORD_CHARS and value.isprintable():
            fields[path] = value.strip()
        else:
            left_out.append(path)
    else:
        fields[path] = float(value) if isinstance(value, int | float) and abs(value) < 1e308 else nan


def to_number(value: Value) -> float | None:
    """Return a value as a number, which is NaN if it is reported as missing. Return None for any other word."""
    if isinstance(value, str):
        try:
            if "_" in value:  # Python would read 1_2 as 12
                return None
            value = float(value)
        except ValueError:
            word = str(value).lower()
            return nan if word in _MISSING_NUMBER_WORDS else BOOLEANS.get(word)
    return value if isfinite(value) else nan


def to_time(value: Value | None) -> float | None:
    """Return a timestamp in seconds since 1970, or None if the value is none. A time without a zone counts as UTC."""
    if isinstance(value, str):
        try:
            value = convert_cells([value], _TIME_COLUMN)[0]
        except ValueError:
            return None
    if not isinstance(value, float) or not 0 <= value < MAX_EPOCH_S * 1e9:
        return None
    for units_per_second in (1, 1e3, 1e6):
        if value < MAX_EPOCH_S * units_per_second:
            return value / units_per_second
    return value / 1e9


def is_timestamp(value: Value) -> bool:
    """Whether a value is a date or a time since 1970, rather than a duration."""
    time = to_time(value)
    return time is not None and (time >= MIN_EPOCH_S or to_number(value) is None)

"""Recognises the keys with which a JSON object gives a quantity's name, value, quality and machine. Does no I/O."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping, Sequence
from functools import lru_cache
from typing import Any, Final, Literal, NamedTuple

from fog_common.wire.data.readings import FLAG_KEYS, OPC_DA_GOOD, QUALITY_KEYS, is_bad_mark

# Keys are compared as `plain_key` spells them. Within a tuple, an earlier one wins.
_VALUE_KEYS: Final = ("value", "val", "v", "vb", "reading", "tagvalue", "presentvalue", "currentvalue", "wert")
_NAME_KEYS: Final = (
    *("quantity", "tagname", "tag", "metric", "variable", "parameter", "param", "field", "measurement", "signal"),
    *("resourcename", "datapoint", "point", "property", "name", "n", "displayname", "key", "label", "item", "path"),
    *("valuetype", "tagid", "nodeid", "entityid", "sensorname", "sensor", "sensorid", "id", "register", "address"),
    *("channel", "type"),
)
_DATA_TYPE: Final = re.compile(r"(?i)(u?int(eger)?|float|double|l?real|number|bool(ean)?|string|d?word|analog)\d*")
_TIME_KEYS: Final = ("t", "bt", "ts", "time", "timestamp", "sourcetimestamp", "servertimestamp", "origin")
_TELLING_KEYS: Final = frozenset([*_VALUE_KEYS, *FLAG_KEYS, *QUALITY_KEYS])
METADATA_KEYS: Final = frozenset([*FLAG_KEYS, *QUALITY_KEYS, *_TIME_KEYS, "status", "bver", "bv", "datatype", "seq"])
CONTAINER_KEYS: Final = frozenset(
    [
        *("values", "vals", "tags", "metrics", "items", "readings", "measurements", "points", "datapoints"),
        *("variables", "sensors", "data", "payload", "d", "e"),
    ]
)
"""These say nothing about what they hold, so they are no part of a name."""

IdKind = Literal["clear", "possible", "noun"]

_NOUNS: Final = "pump|motor|fan|compressor|meter|tank|press|robot|unit|line|room|node|sensor|station"
_ID_KINDS: Final[dict[IdKind, re.Pattern[str]]] = {
    "clear": re.compile(
        rf"(device|machine|asset|equipment)(id|name|no|nr|number)?|(dev|slave|{_NOUNS})(id|name)|deveui|imei|bn"
    ),
    "possible": re.compile(r"id|uid|name|sensor|dev|mac|macaddress|addr|address|serial(no|number)?|sn|src|clientid"),
    "noun": re.compile(_NOUNS.replace("|unit", "")),
}
_OTHER_THING: Final = re.compile(r"(?i)gateway|wifi|(^|\.)(\d+|gw|job|order|part|product|recipe|batch|event|error)\.")

_MAX_KEY_CHARS: Final = 40
_MAX_CACHED_CHARS: Final = 500


class KeyRoles(NamedTuple):
    """The keys of one object, as it spells them."""

    value: str
    names: list[str]
    qualities: list[str]
    others: list[str]
    """The keys that may be further measurements."""
    ids: dict[str, IdKind]


def plain_key(key: str) -> str:
    """Return a key without case and punctuation, or '' if it is too long to be a known one."""
    return _plain_key(key) if len(key) <= _MAX_KEY_CHARS else ""


@lru_cache(maxsize=4096)
def _plain_key(key: str) -> str:
    return re.sub(r"[\W_]+", "", key.lower())


@lru_cache(maxsize=4096)
def id_kind(path: str) -> IdKind | None:
    """Return how much a field's path suggests the id of a machine."""
    key = plain_key(path.rpartition(".")[2])
    kind = next((kind for kind, pattern in _ID_KINDS.items() if pattern.fullmatch(key)), None)
    return None if kind is None or _OTHER_THING.search(path) else kind


def key_roles(entry: Mapping[str, Any]) -> KeyRoles | None:
    """Return None for the usual object, which has a key for each quantity and no quality."""
    keys = tuple(entry)
    is_small = len("".join(keys)) <= _MAX_CACHED_CHARS
    return _key_roles(keys) if is_small else _key_roles.__wrapped__(keys)


@lru_cache(maxsize=256)
def _key_roles(keys: tuple[str, ...]) -> KeyRoles | None:
    plain = {key: plain_key(key) for key in keys}
    if _TELLING_KEYS.isdisjoint(plain.values()):
        return None
    spelled = {word: key for key, word in plain.items()}
    value = next((spelled[word] for word in _VALUE_KEYS if word in spelled), "")
    names = [spelled[word] for word in _NAME_KEYS if word in spelled] if value else []
    qualities = [
        key for key, word in plain.items() if word in FLAG_KEYS or word in QUALITY_KEYS or (value and word == "status")
    ]
    others = [key for key, word in plain.items() if word not in METADATA_KEYS and key != value and key not in names]
    ids = {key: kind for key in keys if plain[key] and (kind := id_kind(key))}
    return KeyRoles(value, names, qualities, others, ids)


def as_bad_value(entry: dict[str, Any]) -> dict[str, Any]:
    """Rewrite an item of a list that has a name, and an error in place of its value. Return any other as it is."""
    keys = {plain_key(key) for key in entry} if "error" in entry or "Error" in entry else set()
    if "error" in keys and keys <= {"error", *_NAME_KEYS, *_TIME_KEYS}:
        return {key: value for key, value in entry.items() if plain_key(key) != "error"} | {"value": None, "q": False}
    return entry


def name_key(entry: Mapping[str, Any], roles: KeyRoles, in_list: bool) -> str:
    """Return the key that names the quantity of the object's value, or '' if there is none."""
    for key in roles.names:
        name = entry[key]
        if isinstance(name, str) and name.strip() and name.isprintable() and not _DATA_TYPE.fullmatch(name):
            # In {"id": "meter-1", "v": 230, "i": 5}, `v` is a voltage, and `id` a machine.
            is_doubtful = not in_list and (plain_key(key) == "id" or plain_key(roles.value) == "v")
            return "" if is_doubtful and _has_other_numbers(entry, roles) else key
    return next((key for key in roles.names if in_list and type(entry[key]) is int), "")


def quantity_name(entry: Mapping[str, Any], roles: KeyRoles, key: str, shared_keys: Collection[str]) -> str:
    """Return the name under `key`, with what else tells the object from others of that name.

    An id under one of the `shared_keys` holds for the whole reading, so it names a machine instead.
    """
    name = str(entry[key]).strip()
    for other, kind in roles.ids.items():
        if kind == "clear" and other != key and other not in shared_keys:
            name = f"{entry[other]}.{name}"
    measured = entry.get("type")
    if isinstance(measured, str) and plain_key(key).startswith(("sensor", "id")) and not _DATA_TYPE.fullmatch(measured):
        return f"{name}.{measured}"
    return name


def has_own_time(entry: Mapping[str, Any]) -> bool:
    return any(plain_key(key) in _TIME_KEYS for key in entry)


def _has_other_numbers(entry: Mapping[str, Any], roles: KeyRoles) -> bool:
    return any(type(entry[key]) in (int, float) and key not in roles.ids for key in roles.others)


class QualityReader:
    """Judges the quality marks of one source. `measured_keys` are those that its owner uses as quantities."""

    def __init__(self, measured_keys: set[str]) -> None:
        self.measured_keys = measured_keys
        self.classes: Sequence[str] = ()
        """Those of the model. In a whole row, `quality: bad` may be the label of a part."""
        self._usual_codes: dict[str, int] = {}
        """For each key its first code, until it has had the good one of OPC DA."""

    def is_bad(self, entry: Mapping[str, Any], roles: KeyRoles) -> bool:
        for key in roles.qualities:
            if entry[key] is True or key in self.measured_keys or (not roles.value and entry[key] in self.classes):
                continue
            word, mark = plain_key(key), entry[key]
            # Beside other numbers, `q` may be a flow or a reactive power, and `good` a count of parts.
            may_be_code = bool(roles.value) and (word not in ("q", "good") or not _has_other_numbers(entry, roles))
            marks = mark.values() if isinstance(mark, dict) else [mark]  # OPC UA has {"Code": …, "Symbol": …}
            if any(self._is_bad_mark(word, each, may_be_code) for each in marks):
                return True
        return False

    def _is_bad_mark(self, word: str, mark: object, may_be_code: bool) -> bool:
        if type(mark) is not int:
            return is_bad_mark(word, mark) and (may_be_code or mark is not False or word not in ("good", "isgood"))
        if may_be_code and mark == OPC_DA_GOOD and not word.startswith("status"):
            self._usual_codes[word] = mark
        return may_be_code and is_bad_mark(word, mark, self._usual_codes.setdefault(word, mark))


def resolve_senml(records: list[dict[str, Any]]) -> None:
    """Give each record of a SenML pack (RFC 8428) the base fields that hold for it, with its own time in `bt`."""
    has_several_base_names = len({str(record["bn"]) for record in records if "bn" in record}) > 1
    bases: dict[str, Any] = {}
    for record in records:
        bases |= {key: record[key] for key in ("bn", "bt", "bv") if isinstance(record.get(key), str | int | float)}
        if "v" not in record and "vb" not in record:
            continue
        record.update(bases)
        for base, offset, total in (("bt", "t", "bt"), ("bv", "v", "v")):
            terms = [record.get(base, ""), record.get(offset, "")]
            if all(type(term) in (int, float) and abs(term) < 1e300 for term in terms):
                record[total] = sum(terms)
        if isinstance(record.get("bn"), str) and (has_several_base_names or "n" not in record):
            record["n"] = f"{record.pop('bn')[:200]}{record.get('n', '')}"

"""Names the quantities of a sensor after their topics, and finds them among a model's columns. Does no I/O."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Sequence
from typing import Final, NamedTuple

from fog_agent.shared.source_config import MACHINE_LEVEL
from fog_agent.sources.sensor_filters import matches
from fog_common.wire.data.recorded_tables import recorded_name

_COMMAND_LEVELS: Final = frozenset(["set", "get", "cmd", "cmnd", "command"])
_CHATTER_ENDINGS: Final = frozenset(["debug", "logging", "config", "info1", "info2", "info3"])
_AVAILABILITY_ENDINGS: Final = frozenset(["status", "lwt", "availability"])
_ENTITY_DOMAINS: Final = ("sensor", "binary_sensor", "switch", "number", "input_number", "input_boolean")
"""The first parts of Home Assistant's names for things that have one value."""
_UNIT: Final = re.compile(r"\s*[(\[][^()\[\]]*[)\]]$")
_OWN_ENVELOPE: Final = re.compile(rb'"node":"[\w-]+","model":"([\w-]+)","source":"([\w-]+)"')
_EXACT, _RESPELLED, _SAME_ENDING = range(3)


class TopicName(NamedTuple):
    """What a topic contributes to the names of its quantities."""

    prefix: str
    """It comes before the path of each field in the JSON, and may be empty."""
    bare: str
    """The name of a bare value."""

    def of(self, path: str) -> str:
        if not path:
            return self.bare
        return f"{self.prefix}.{path}" if self.prefix else path


class TopicNamer:
    """Names topics by the levels that the filters leave open, so that a name is the same for every machine.

    The levels before the first wildcard are left out if all filters share them.
    """

    def __init__(self, filters: Sequence[str]) -> None:
        self._filters = [topic_filter.split("/") for topic_filter in filters]
        self._shared_levels = set.intersection(*(set(_fixed_start(levels)) for levels in self._filters))

    def split_machine(self, topic: str) -> tuple[str, str]:
        """Return the topic with the placeholder in place of its machine, and that machine, if it has one."""
        levels = topic.split("/")
        for pattern in self._filters:
            if MACHINE_LEVEL in pattern and (index := pattern.index(MACHINE_LEVEL)) < len(levels):
                shared_levels = [*levels[:index], MACHINE_LEVEL, *levels[index + 1 :]]
                if matches(pattern, shared_levels) and not topic.startswith("zigbee2mqtt/bridge/"):
                    return "/".join(shared_levels), levels[index]
        return topic, ""

    def name(self, topic: str) -> TopicName | None:
        """Return the topic's name, or None if it carries no readings. What a filter spells out is never ignored."""
        levels = topic.split("/")
        matching = [pattern for pattern in self._filters if matches(pattern, levels)]
        if not matching:
            return None
        pattern = max(matching, key=lambda pattern: len(_fixed_start(pattern)))
        if self._is_chatter(topic, levels, pattern):
            return None
        fixed = _fixed_start(pattern)
        parts = [level for level in fixed if level not in self._shared_levels] + levels[len(fixed) :]
        parts = [part for part in parts if part not in ("", MACHINE_LEVEL)]
        if parts[-1:] == ["state"]:  # ESPHome ends every topic with it
            parts.pop()
        if parts:
            return TopicName(".".join(parts), ".".join(parts))
        if len(fixed) < len(pattern):
            return TopicName("", "state")
        return TopicName(
            "", next((level for level in reversed(levels) if level not in ("", "state", MACHINE_LEVEL)), "state")
        )

    def _is_chatter(self, topic: str, levels: list[str], pattern: list[str]) -> bool:
        is_open = [index >= len(pattern) or pattern[index] in ("+", "#") for index in range(len(levels))]
        open_levels = {level.lower() for level, opened in zip(levels, is_open, strict=True) if opened}
        is_esphome_sensor = levels[-3::2] == ["sensor", "state"]  # its name may be any word
        if open_levels & _COMMAND_LEVELS and not is_esphome_sensor:
            return True
        if topic.startswith("zigbee2mqtt/bridge/") and "bridge" in open_levels:
            return True
        return is_open[-1] and levels[-1].lower() in _CHATTER_ENDINGS

    def is_model_output(self, topic: str, payload: bytes) -> bool:
        """Whether this is an event or a status of any node, under any prefix, for which no filter asks by name."""
        if not topic.endswith(("/events", "/status")) or not (names := _OWN_ENVELOPE.search(payload)):
            return False
        levels = self.split_machine(topic)[0].split("/")
        is_wanted = any(pattern[-1] == levels[-1] and matches(pattern, levels) for pattern in self._filters)
        return not is_wanted and f"/{names[1].decode()}/{names[2].decode()}/" in topic


def _fixed_start(pattern: list[str]) -> list[str]:
    return pattern[: next((index for index, level in enumerate(pattern) if level in ("+", "#")), len(pattern))]


def availability(topic: str, payload: bytes) -> tuple[str, bool] | None:
    """Return the topic of a device and whether it is online, or None if the message is not about that."""
    device, _, ending = topic.rpartition("/")
    if ending.lower() not in _AVAILABILITY_ENDINGS:
        return None
    match = re.fullmatch(rb'\s*(?:\{\s*"state"\s*:\s*")?(online|offline)(?:"\s*\})?\s*', payload, re.IGNORECASE)
    return (device, match[1].lower() == b"online") if match else None


class ColumnMatcher:
    """Finds the quantity for each of a model's columns, among the names that have arrived so far.

    The same name is best, then another spelling of it, then a name with the same ending. A column stays without a
    quantity if two fit equally well, or if its quantity fits another column as well. Endings count only as long as no
    column has a name that the sensor uses itself, since such a model was trained on the sensor's own names.

    Args:
        columns: The names of the model's columns.
        renamed: The names that the node's owner has given, which say nothing about the sensor's own.
    """

    def __init__(self, columns: Sequence[str], renamed: Collection[str] = ()) -> None:
        self.columns_by_name: dict[str, str] = {}
        self._renamed = renamed
        self._columns = set(columns)
        self._by_spelling: dict[str, list[str]] = {}
        self._by_ending: dict[str, list[str]] = {}
        for column in columns:
            self._by_spelling.setdefault(_spelling(column), []).append(column)
            for ending in _endings(column) | _entity_endings(column):
                self._by_ending.setdefault(ending, []).append(column)
        self._candidates: dict[str, dict[str, int]] = {column: {} for column in columns}
        self._seen: set[str] = set()

    def learn(self, names: Iterable[str]) -> bool:
        """Consider these names too. Return whether a column has lost the quantity that it had."""
        if self._seen.issuperset(names):
            return False
        if len(self._seen) > 20_000:
            self._seen.clear()
        has_candidates = [self._add_candidate(name) for name in names if name not in self._seen]
        if not any(has_candidates):
            return False
        before = self.columns_by_name
        self.columns_by_name = self._match()
        return not before.items() <= self.columns_by_name.items()

    def _add_candidate(self, name: str) -> bool:
        self._seen.add(name)
        domain, _, entity = name.partition(".")
        ranks = dict.fromkeys(
            self._by_ending.get(_spelling(entity if domain in _ENTITY_DOMAINS else name), ()), _SAME_ENDING
        )
        for ending in _endings(name):
            ranks |= dict.fromkeys(self._by_spelling.get(ending, ()), _SAME_ENDING)
        ranks |= dict.fromkeys(self._by_spelling.get(_spelling(name), ()), _RESPELLED)
        if exact := next((each for each in (name, recorded_name(name)) if each in self._columns), None):
            ranks = {exact: _EXACT if exact == name else _RESPELLED}
        for column, rank in ranks.items():
            if rank == _EXACT or len(self._candidates[column]) < 64:
                self._candidates[column][name] = rank
        return bool(ranks)

    def _match(self) -> dict[str, str]:
        matched: dict[str, str] = {}
        undecided = dict(self._candidates)
        for rank in (_EXACT, _RESPELLED, _SAME_ENDING):
            if rank == _SAME_ENDING and any(name in self._columns and name not in self._renamed for name in matched):
                break
            claims: dict[str, list[str | None]] = {}
            for column, candidates in list(undecided.items()):
                names = [name for name, fit in candidates.items() if fit == rank and name not in matched]
                for name in names:
                    claims.setdefault(name, []).append(column if len(names) == 1 else None)
                if names:
                    del undecided[column]
            matched |= {name: claim[0] for name, claim in claims.items() if len(claim) == 1 and claim[0]}
        return matched


def _parts(name: str) -> list[str]:
    """Split a name at its dots, without case, punctuation, a unit in brackets or a last part that says nothing."""
    parts = [re.sub(r"[\W_]+", "", part) for part in re.split(r"[./]", _UNIT.sub("", name).casefold())]
    return parts[:-1] if len(parts) > 1 and parts[-1] in ("value", "state") else parts


def _spelling(name: str) -> str:
    return "".join(_parts(name)) or name


def _endings(name: str) -> set[str]:
    parts = _parts(name)
    return {"".join(parts[start:]) for start in range(1, len(parts))}


def _entity_endings(column: str) -> set[str]:
    """Return the endings of a name such as `sensor.pump_1_flow`, in which Home Assistant puts the device first."""
    domain, _, entity = column.partition(".")
    return _endings(entity.replace("_", ".")) if domain in _ENTITY_DOMAINS else set()

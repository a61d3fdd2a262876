"""Matches a sensor's topics with its filters, and names its quantities after them. Does no I/O."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final, NamedTuple

from fog_common.wire.serving.sources import MACHINE_LEVEL

_COMMAND_LEVELS: Final = frozenset(["set", "get", "cmd", "cmnd", "command"])
_CHATTER_ENDINGS: Final = frozenset(["debug", "logging", "config", "info1", "info2", "info3"])
_AVAILABILITY_ENDINGS: Final = frozenset(["status", "lwt", "availability"])
_OWN_ENVELOPE: Final = re.compile(rb'"node":"[\w-]+","model":"([\w-]+)","source":"([\w-]+)"')
MAX_COPY_DELAY_S: Final = 0.1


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


def matches(pattern: list[str], levels: list[str]) -> bool:
    if pattern[-1] == "#":
        pattern, levels = pattern[:-1], levels[: len(pattern) - 1]
    return len(pattern) == len(levels) and all(
        wanted in ("+", level) for wanted, level in zip(pattern, levels, strict=True)
    )


def _covers(wide: list[str], narrow: list[str]) -> bool:
    if narrow[0].startswith("$") and wide[0] != narrow[0]:  # no wildcard stands for the broker's own topics
        return False
    return matches(wide, narrow) and (narrow[-1] != "#" or (wide[-1] == "#" and len(wide) <= len(narrow)))


class SensorFilters:
    """Gives each message once, although a broker may send it for each filter that it matches."""

    def __init__(self, filters: Sequence[str]) -> None:
        patterns = [text.split("/") for text in dict.fromkeys(text.replace(MACHINE_LEVEL, "+") for text in filters)]
        self._patterns = [
            one for one in patterns if not any(other != one and _covers(other, one) for other in patterns)
        ]
        self.subscriptions = ["/".join(pattern) for pattern in self._patterns]
        """The filters that no other one covers. They may still overlap in part."""
        self._latest = ("", b"")
        self._latest_at = 0.0
        self._copies = 0

    def is_copy(self, topic: str, payload: bytes, now: float) -> bool:
        """Take the next message, and return whether it only repeats the one before for another filter."""
        if (topic, payload) == self._latest and now - self._latest_at <= MAX_COPY_DELAY_S:
            self._copies += 1
            if self._copies < sum(matches(pattern, topic.split("/")) for pattern in self._patterns):
                return True
        self._latest, self._latest_at, self._copies = (topic, payload), now, 0
        return False

"""Gives each message once, although a broker may send it for each filter that it matches. Does no I/O."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from fog_common.wire.serving.sources import MACHINE_LEVEL

MAX_COPY_DELAY_S: Final = 0.1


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

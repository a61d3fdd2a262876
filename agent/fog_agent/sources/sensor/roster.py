"""Decides which names in a sensor's messages are machines, and remembers those that are left out. Does no I/O."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection
from dataclasses import dataclass, field
from typing import Final

from fog_agent.sources.sensor.messages import RawReading
from fog_agent.sources.sensor.times import Rhythm
from fog_common.wire.serving.sources import MAX_MACHINES
from fog_common.wire.text import format_list, printable

MIN_MACHINE_MESSAGES: Final = 3
"""A name with fewer new messages on one topic may be that of a passing radio, or a garbled one."""
MAX_NEWCOMERS: Final = 1024
MAX_COUNTED_TOPICS: Final = 64
MIN_LEFT_OUT_S: Final = 60.0
"""A machine that is left out is reported for at least this long after its last message."""
TOO_MANY: Final = (
    f"a source has at most {MAX_MACHINES}; forget those that are gone, or divide them among several sources"
)
NO_QUANTITY: Final = (
    "none of the model's quantities comes; map other names with `names` in agent.yaml, or narrow its `topic`"
)


@dataclass(slots=True)
class _Newcomer:
    messages: Counter[str] = field(default_factory=Counter)
    """By topic."""
    latest: tuple[str, int] = ("", 0)
    rhythm: Rhythm = field(default_factory=Rhythm)
    reason: str = ""
    """Why it is left out, although it is a machine."""

    @property
    def count(self) -> int:
        return max(self.messages.values(), default=0)


class Roster:
    """The problem goes to the coordinator, so it lists machines only if they `are_named` by the node's owner."""

    def __init__(self, are_named: bool) -> None:
        self.expected: set[str] = set()
        """These are machines from their first new reading."""
        self._are_named = are_named
        self._newcomers: dict[str, _Newcomer] = {}
        """The names that are not watched. The one that was heard last comes last."""

    def hear(self, name: str, reading: RawReading) -> str | None:
        """Count a reading of a name that is not watched. Return another such name that has given way to it."""
        newcomer = self._newcomers.pop(name, None) or _Newcomer()
        self._newcomers[name] = newcomer
        if not reading.retained and newcomer.latest != (reading.topic, reading.serial):
            newcomer.latest = (reading.topic, reading.serial)
            newcomer.rhythm.record(reading.arrived_at)
            if reading.topic in newcomer.messages or len(newcomer.messages) < MAX_COUNTED_TOPICS:
                newcomer.messages[reading.topic] += 1
        if len(self._newcomers) <= MAX_NEWCOMERS:
            return None
        del self._newcomers[oldest := next(iter(self._newcomers))]
        return oldest

    def is_machine(self, name: str) -> bool:
        return self._newcomers[name].count >= (1 if name in self.expected else MIN_MACHINE_MESSAGES)

    def admit(self, name: str) -> None:
        del self._newcomers[name]
        self.expected.add(name)

    def leave_out(self, name: str, reason: str) -> None:
        self._newcomers[name].reason = reason

    def forget(self, names: Collection[str]) -> None:
        self.expected.difference_update(names)
        for name in names:
            self._newcomers.pop(name, None)

    def problems(self, now: float) -> list[str]:
        """Say which machines are left out, and why."""
        by_reason: dict[str, list[str]] = {}
        for name, each in self._newcomers.items():
            has_shown_all = each.reason and each.count >= MIN_MACHINE_MESSAGES  # its other topics have had their turn
            if has_shown_all and now - each.rhythm.last_at <= max(MIN_LEFT_OUT_S, each.rhythm.patience_s):
                by_reason.setdefault(each.reason, []).append(name)
        return [f"{self._describe(names)} not watched, because {reason}" for reason, names in sorted(by_reason.items())]

    def _describe(self, names: list[str]) -> str:
        which = f" ({printable(format_list(sorted(names), 3), 80)})" if self._are_named else ""
        return f"1 machine{which} is" if len(names) == 1 else f"{len(names)} machines{which} are"

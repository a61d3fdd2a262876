"""Counts the messages that the coordinator has refused from each MQTT user, and quarantines users who cause faults.

A fault is an unexpected exception in the coordinator. A quarantined user's messages are dropped for a while. This
module does no I/O.
"""

from __future__ import annotations

from typing import Final

from msgspec import Struct

from fog_common.grouping import drop_oldest

MAX_SENDERS: Final = 4096
"""The number of users that are remembered. Beyond it, the one whose last refusal is oldest is forgotten."""
QUARANTINE_AFTER_FAULTS: Final = 3
"""After a user's messages have caused this many faults, the user is ignored for QUARANTINE_S."""
QUARANTINE_S: Final = 600.0


class SenderRecord(Struct):
    """The refusals and faults of one broker user."""

    refused_count: int = 0
    last_reason: str = ""
    faults: int = 0
    quarantined_until: float = 0.0
    """Time at which its quarantine ends."""


class RefusedSenders:
    """The records of all senders, by the user name that the broker has authenticated."""

    def __init__(self) -> None:
        self._senders: dict[str, SenderRecord] = {}

    def record_refusal(self, name: str, reason: str) -> None:
        sender = self._senders[name] = self._senders.pop(name, SenderRecord())  # the newest is the last
        drop_oldest(self._senders, keep=MAX_SENDERS)
        sender.refused_count += 1
        sender.last_reason = reason

    def record_fault(self, now: float, name: str) -> bool:
        """Count a fault that this user's message caused, and return whether a quarantine begins."""
        self.record_refusal(name, "internal")
        sender = self._senders[name]
        sender.faults += 1
        if sender.faults < QUARANTINE_AFTER_FAULTS:
            return False
        sender.faults = 0
        sender.quarantined_until = now + QUARANTINE_S
        return True

    def is_quarantined(self, now: float, name: str) -> bool:
        sender = self._senders.get(name)
        return sender is not None and now < sender.quarantined_until

    def problem_of(self, now: float, name: str) -> str | None:
        """Return a sentence about the user's refused messages, or None if there were none."""
        sender = self._senders.get(name)
        if sender is None:
            return None
        if now < sender.quarantined_until:
            return (
                f"is ignored for another {sender.quarantined_until - now:.0f} s: "
                "its messages caused internal errors in the coordinator, see its log"
            )
        return f"{sender.refused_count} of its messages were refused, the last one as {sender.last_reason}"

    def problems(self, now: float) -> list[tuple[str, str]]:
        """Return (user, sentence) for every user with refused messages, sorted by name."""
        return [(name, text) for name in sorted(self._senders) if (text := self.problem_of(now, name))]

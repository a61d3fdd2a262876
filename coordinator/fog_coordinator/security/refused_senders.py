"""Users whose messages were refused: counts for a person, and a pause for those whose messages hit faults of the coordinator. Pure."""

from __future__ import annotations

from typing import Final

from msgspec import Struct

MOST: Final = 4096
"""Users that are remembered; beyond it the one that was quiet for longest is forgotten."""
FAULTS: Final = 3
"""Faults of the coordinator while it handled messages of one user, from which on it hears the user no more for QUARANTINE_S."""
QUARANTINE_S: Final = 600.0


class Standing(Struct):
    """What was refused of one user of the broker."""

    refused: int = 0
    reason: str = ""
    """Of the last refusal."""
    faults: int = 0
    until: float = 0.0
    """Time at which its quarantine ends."""


class Senders:
    """By the name that the broker has authenticated."""

    def __init__(self) -> None:
        self._senders: dict[str, Standing] = {}

    def refuse(self, name: str, reason: str) -> None:
        sender = self._at(name)
        sender.refused += 1
        sender.reason = reason

    def fault(self, now: float, name: str) -> bool:
        """A message of this user hit a fault; returns whether its quarantine begins."""
        self.refuse(name, "internal")
        sender = self._at(name)
        sender.faults += 1
        if sender.faults < FAULTS:
            return False
        sender.faults, sender.until = 0, now + QUARANTINE_S
        return True

    def is_quarantined(self, now: float, name: str) -> bool:
        sender = self._senders.get(name)
        return sender is not None and now < sender.until

    def trouble(self, now: float, name: str) -> str | None:
        """What was refused of a user, as a sentence for a person; None if nothing was."""
        sender = self._senders.get(name)
        if sender is None:
            return None
        if now < sender.until:
            return f"is ignored for another {sender.until - now:.0f} s: its messages caused internal errors in the coordinator, see its log"
        return f"{sender.refused} of its messages were refused, the last one as {sender.reason}"

    def troubles(self, now: float) -> list[tuple[str, str]]:
        """(user, sentence) by name."""
        return [(name, text) for name in sorted(self._senders) if (text := self.trouble(now, name)) is not None]

    def _at(self, name: str) -> Standing:
        sender = self._senders.pop(name, None) or Standing()
        self._senders[name] = sender  # the newest is the last
        if len(self._senders) > MOST:
            del self._senders[next(iter(self._senders))]
        return sender

"""Which party is silent while a request waits: a message to the client's own inbox tells the broker from the coordinator. Pure."""

from __future__ import annotations

from typing import Final, Literal

from msgspec import Struct

ECHO_S: Final = 0.75
"""Wait for an answer after which an echo is sent, and the time between two echoes."""
SILENT_S: Final = 1.75
"""Wait after which a party counts as silent. With the pause between two polls a watcher knows within 3 s."""


class AnswerWait(Struct):
    """One wait. Times are seconds of a monotonic clock."""

    since: float
    echoed_at: float | None = None
    """Time at which the last echo was sent."""

    def echo_due(self, now: float) -> bool:
        return now >= (self.since if self.echoed_at is None else self.echoed_at) + ECHO_S

    def party(self, now: float, connected: bool, heard_at: float) -> Literal["", "broker", "coordinator"]:
        """'' while the wait is short. heard_at: time of the last sign of the broker."""
        if now < self.since + SILENT_S:
            return ""
        return "coordinator" if connected and now < heard_at + SILENT_S else "broker"

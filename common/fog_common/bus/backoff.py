"""Wait before the next connection attempt. Pure; full jitter, so that a fleet does not reconnect all at once."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from random import Random
from typing import Literal

EndKind = Literal["no_link", "unreachable", "refused", "lost", "taken_over"]
"""no_link: nothing answered. unreachable: the broker's machine answered, but no broker listens there, or it is too busy for TLS.
refused: no CONNACK, or one with an error. lost: broker or network failed, or somebody ended the connection.
taken_over: a newer connection of the same user has the seat (fog_common.bus.shared_state), which nobody else can claim."""


@dataclass(slots=True)
class Backoff:
    initial_s: float = 1.0
    """Upper bound of a wait during a shorter absence; later the absence so far is the bound, so that one second away never costs a wait of ten."""
    max_s: float = 30.0
    """Upper bound of every wait for a broker that is away."""
    takeover_s: float = 10.0
    """Of two machines with one name the newer stays: the older tries again after half to all of this, doubled at each attempt."""
    max_takeover_s: float = 600.0
    """Upper bound of the doubling; a connection that lasted at least this long resets the doubling."""
    no_link_s: float = 2.0
    """Upper bound of a wait while nothing answers. Such attempts load no broker, so they come often enough to notice the link's return at once."""
    uniform: Callable[[float, float], float] = field(default_factory=lambda: Random().uniform)
    _offline_s: float = 0.0
    """Seconds waited so far, less the seconds for which connections stood."""
    _takeover_count: int = 0
    _no_link_count: int = 0

    def wait_s(self, end_kind: EndKind, uptime_s: float) -> float:
        """Seconds until the next attempt, after a connection that lasted `uptime_s` seconds; 0: it never stood."""
        if uptime_s >= self.max_takeover_s:
            self._takeover_count = 0
        self._no_link_count = self._no_link_count + 1 if end_kind == "no_link" else 0
        if end_kind == "no_link":
            # If it is the broker's machine that is down, the attempts are billed. So after some minutes they slowly become rarer.
            max_wait_s = min(self.max_s, self.no_link_s * max(1.0, self._no_link_count / 100))
            return self.uniform(max_wait_s / 2, max_wait_s)
        if end_kind == "taken_over":
            max_wait_s = min(self.max_takeover_s, self.takeover_s * 2.0 ** min(self._takeover_count, 20))
            self._takeover_count += 1
            return self.uniform(max_wait_s / 2, max_wait_s)
        self._offline_s = max(0.0, self._offline_s - uptime_s)
        wait_s = self.uniform(0.0, min(self.max_s, max(self.initial_s, self._offline_s)))
        self._offline_s += wait_s
        return wait_s

"""Chooses how long an MQTT client waits before it tries to reconnect to the broker.

The waits are random, so that the nodes do not all reconnect at the same moment after an outage.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from random import Random
from typing import Literal

EndKind = Literal["no_link", "unreachable", "refused", "lost", "taken_over"]
"""How a connection, or an attempt to connect, has ended.

- "no_link" means that nothing answered.
- "unreachable" means that the broker's host answered, but no broker listens there, or it is too busy for TLS.
- "refused" means that the broker did not answer the MQTT login (no CONNACK), or answered with an error.
- "lost" means that the broker or the network failed, or that somebody closed the connection.
- "taken_over" means that another machine has connected under this client's name (see `shared_state.ConnectionClaim`).
"""


@dataclass(slots=True)
class Backoff:
    """The reconnection policy of one client. It has three schedules: for "no_link", "taken_over" and all other ends."""

    initial_s: float = 1.0
    """The longest wait at the start of an outage.

    Later, the time waited so far is the bound, so that an outage of one second never costs a wait of ten.
    """
    max_s: float = 30.0
    """The longest wait for a broker that is down."""
    takeover_s: float = 10.0
    """The longest wait after another machine with the same name has taken over. The shortest is half of it.

    Both double with each further takeover.
    """
    max_takeover_s: float = 600.0
    """The limit of that doubling. A connection that has lasted at least this long resets it."""
    no_link_s: float = 2.0
    """The longest wait while nothing answers. These attempts load no broker, so they can be frequent."""
    uniform: Callable[[float, float], float] = field(default_factory=lambda: Random().uniform)
    _offline_s: float = 0.0
    """The seconds waited so far, minus the seconds spent connected."""
    _takeover_count: int = 0
    _no_link_count: int = 0

    def wait_s(self, end_kind: EndKind, uptime_s: float) -> float:
        """Return the seconds until the next attempt.

        `uptime_s` is how long the connection lasted, or 0 if it never opened.
        """
        if uptime_s >= self.max_takeover_s:
            self._takeover_count = 0
        self._no_link_count = self._no_link_count + 1 if end_kind == "no_link" else 0
        if end_kind == "no_link":
            # If the node's network works and only the broker's machine is down, each attempt costs metered traffic.
            # So after 100 attempts, which take some minutes, the waits grow in proportion to their count.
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

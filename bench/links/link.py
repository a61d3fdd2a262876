"""The properties of the network links that the benchmarks emulate between a node and the MQTT broker."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

MONTH_S: Final = 30 * 86_400
"""The billing period of a data plan, to which measured traffic is scaled."""


@dataclass(frozen=True)
class Link:
    """A node's link to the broker. Rates are in kbit/s, and `up` is the direction away from the node.

    Attributes:
        loss: The fraction of packets that is lost, in each direction.
        on_s: If `off_s` is set, the link flaps. It works for a window of `on_s`, then drops all packets for `off_s`.
        nat_idle_s: If set, a NAT forgets a connection that was silent for this long, and drops its later packets.
    """

    rtt_ms: float
    up_kbit: float
    down_kbit: float
    loss: float = 0.0
    on_s: float = 0.0
    off_s: float = 0.0
    nat_idle_s: float = 0.0

    @property
    def period_s(self) -> float:
        return self.on_s + self.off_s

    def is_off(self, elapsed_s: float) -> bool:
        """Return whether the link is off `elapsed_s` after the start of its first window."""
        return self.off_s > 0 and elapsed_s % self.period_s >= self.on_s

    def windows(self, elapsed_s: float) -> int:
        """Return how many windows have begun by `elapsed_s` after the start of the first."""
        return int(elapsed_s // self.period_s) + 1


WIRED: Final = Link(10, 50_000, 50_000)
LTE: Final = Link(80, 2000, 10_000)
SLOW: Final = Link(600, 256, 2000)
POOR: Final = Link(600, 256, 256, loss=0.02)
THIN: Final = Link(600, 64, 2000)
FLAP: Final = Link(80, 1000, 10_000, on_s=20, off_s=40)

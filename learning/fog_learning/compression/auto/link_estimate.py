"""A node's time from call to answer as a function of the round's bytes, learned from its answers. Pure.

The time is computing + a base (round trip, Saves, handling) + bytes x seconds a byte. Answers of one size cannot tell the base from the rate, so
the base explains as much as it may, and the rate changes only if it must. Answers of two sizes measure both.
"""

from __future__ import annotations

from statistics import median_low
from typing import Final

from msgspec import Struct, field

from fog_common.facts import NodeLink

UNKNOWN_BYTES_S: Final = 125_000.0
"""Of a link that announces no rate. A low guess costs a part of one round's progress, a high one may cost minutes."""
HANDLING_S: Final = 0.02
"""The first guess of the base, beside the round trip."""
MOST_HANDLING_S: Final = 0.15
"""The largest such part, as long as the base is not measured."""
FASTEST_BYTE_S: Final = 1e-10
NOISE: Final = 0.1
"""Of an answer's whole time, but at least NOISE_S."""
NOISE_S: Final = 0.02
BOLDNESS: Final = 8.0
"""A link whose bytes take no measurable time counts as so many times faster than can be told from the noise, or as announced."""
HOPE: Final = 1.5
"""Such a rate grows by this factor with each answer, until a richer scheme measures it."""
UNLIKE: Final = 1.5
"""Sizes that differ by this factor count as two."""
RECENT: Final = 3
"""Answers whose median counts, so that a single delay changes nothing."""


class LinkGauge(Struct, array_like=True):
    byte_s: float
    base_s: float
    most_base_s: float
    announced_s: float
    """The first `byte_s`."""
    guessed: bool
    """The rate is neither announced nor measured."""
    busy: list[float] = field(default_factory=list)
    """Seconds of the last computations."""
    size_bytes: float = 0.0
    """Up and down, of the last answer."""
    trips: list[float] = field(default_factory=list)
    """Seconds beside the computation, of the last answers of about that size."""

    @classmethod
    def of(cls, link: NodeLink) -> LinkGauge:
        """From the figures that a node announces."""
        byte_s, rtt_s = 1 / max(1.0, link.bandwidth_bytes_s or UNKNOWN_BYTES_S), link.rtt_s or 0.0
        return cls(byte_s, rtt_s + HANDLING_S, rtt_s + MOST_HANDLING_S, byte_s, not link.bandwidth_bytes_s)

    def fixed_s(self, busy_s: float) -> float:
        """Seconds of an answer without bytes. busy_s: of the computation, as long as none is measured."""
        return self.base_s + (median_low(self.busy) if self.busy else busy_s)

    def hear(self, seconds: float, busy_s: float, size_bytes: int) -> None:
        """An answer came so long after its call. busy_s: the part of it on the node, from 0 to `seconds`."""
        trip, size, noise = seconds - busy_s, float(max(1, size_bytes)), max(NOISE_S, NOISE * seconds)
        self.busy = [*self.busy, busy_s][-RECENT:]
        if self.trips and not 1 / UNLIKE < size / self.size_bytes < UNLIKE:
            more = size - self.size_bytes
            self._explain((trip - median_low(self.trips)) / more, noise / abs(more))
            base_s, sure = max(0.0, trip - size * self.byte_s), abs(more) * self.byte_s > noise
            self.most_base_s, self.trips = base_s if sure else max(base_s, self.most_base_s), []
        self.size_bytes, self.trips = size, [*self.trips, trip][-RECENT:]
        trip = median_low(self.trips)
        if self.guessed or trip - size * self.byte_s > self.most_base_s:
            self._explain((trip - self.most_base_s) / size, noise / size)
        elif trip - size * self.byte_s < self.base_s - noise:
            self._explain((trip - min(self.base_s, trip)) / size, noise / size)
        self.base_s = max(0.0, trip - size * self.byte_s)

    def _explain(self, byte_s: float, error: float) -> None:
        """Take a measured figure, unless the present one is not a guess and lies within its error."""
        if self.guessed or abs(self.byte_s - byte_s) > error:
            unmeasurable = min(error / BOLDNESS, self.announced_s, self.byte_s / HOPE)
            self.byte_s, self.guessed = max(FASTEST_BYTE_S, byte_s, unmeasurable), byte_s < error

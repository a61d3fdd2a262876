"""A node's time from call to answer as a function of the round's bytes, learned from its answers. Pure.

The time is computing + a base (round trip, Saves, handling) + bytes x seconds a byte. Small messages say little about the rate, so an answer moves
the rate only as far as it must to explain the answer within the noise.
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
FASTEST_BYTE_S: Final = 1e-10
NOISE: Final = 0.1
"""Of an answer's whole time, but at least NOISE_S."""
NOISE_S: Final = 0.02
BOLDNESS: Final = 8.0
"""A link whose bytes take no measurable time counts as so many times faster than can be told from the noise, or as announced."""
HOPE: Final = 1.5
"""A guessed rate grows by this factor with each answer, until a richer scheme measures it."""
UNLIKE: Final = 1.5
"""Sizes that differ by this factor count as two."""
RECENT: Final = 3
"""Answers whose median counts, so that a single delay changes nothing."""


class LinkGauge(Struct, array_like=True):
    byte_s: float
    base_s: float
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
        byte_s = 1 / max(1.0, link.bandwidth_bytes_s or UNKNOWN_BYTES_S)
        return cls(byte_s, (link.rtt_s or 0.0) + HANDLING_S, byte_s, not link.bandwidth_bytes_s)

    def fixed_s(self, busy_s: float) -> float:
        """Seconds of an answer without bytes. busy_s: of the computation, as long as none is measured."""
        base_s = max(0.0, median_low(self.trips) - self.size_bytes * self.byte_s) if self.trips else self.base_s
        return base_s + (median_low(self.busy) if self.busy else busy_s)

    def hear(self, seconds: float, busy_s: float, size_bytes: float) -> None:
        """An answer came so long after its call. busy_s: the part of it on the node, from 0 to `seconds`."""
        trip, size_bytes = seconds - busy_s, max(1.0, float(size_bytes))
        noise = max(NOISE_S, NOISE * seconds)
        self.busy = [*self.busy, busy_s][-RECENT:]
        if self.trips and not 1 / UNLIKE < size_bytes / self.size_bytes < UNLIKE:  # two sizes tell the base from the rate
            more = size_bytes - self.size_bytes
            self._explain((trip - median_low(self.trips)) / more, noise / abs(more))
            self.byte_s = max(FASTEST_BYTE_S, min(self.byte_s, (trip + noise) / size_bytes))
            self.base_s, self.trips = max(0.0, trip - size_bytes * self.byte_s), []
        self.size_bytes, self.trips = size_bytes, [*self.trips, trip][-RECENT:]
        trip = median_low(self.trips)
        self.base_s = min(self.base_s, trip)
        self._explain((trip - self.base_s) / size_bytes, noise / size_bytes)
        if self.guessed and size_bytes * self.byte_s < noise:
            self.byte_s = max(FASTEST_BYTE_S, self.byte_s / HOPE)
        self.guessed &= size_bytes * self.byte_s < noise

    def _explain(self, byte_s: float, error: float) -> None:
        """Take a measured figure unless the present one lies within its error."""
        if abs(self.byte_s - byte_s) > error:
            self.byte_s, self.guessed = max(FASTEST_BYTE_S, byte_s, min(error / BOLDNESS, self.announced_s)), byte_s < error

"""Measurement of the ways from one task to segments, one at a time: an empty LinkPing, and after its LinkPong a long one.

The first gives the round trip, the second the rate towards the segment; sent together, the long one would delay the other. The best of the last
SAMPLES counts, because waiting for a processor only makes a way seem worse. A sample that differs much from that is followed by further ones at
once. While the round trip stays the same, most long ones are left out.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

from msgspec import Struct

from fog_common.runtime.machine import Send
from fog_common.wire.serving.split import LinkFigures
from fog_learning.serving.inference.split_messages import LONGEST_PING, LinkPing

SAMPLES: Final = 3
SURPRISE: Final = 1.5
FIRST_PING: Final = 16 << 10
SHORTEST_PING: Final = 2 << 10
PING_S: Final = 0.01
"""The long LinkPing takes this time on the link, or half a round trip if that is more."""
LONG_EVERY: Final = 3
"""Periods of measurement after which a long LinkPing is due although the round trip has not changed."""
FINEST_S: Final = 0.0001
PATIENCE_S: Final = 5.0
IDLE_S: Final = 60.0
"""After this time a single use is reason enough for a measurement."""
PINGS: Final = 4
"""Most Pings, and Pongs, that wait for one silent task."""


class PingTimes(Struct, frozen=True, array_like=True, gc=False):
    trip_s: float
    size_bytes: int
    long_s: float


class Gauge(Struct):
    samples: list[PingTimes] = []
    owed: int = SAMPLES
    """Samples that are due at once."""
    at: float = 0.0
    uses: int = 0
    """Time of the last measurement, and the task's uses then."""
    long_at: float = 0.0
    trip_s: float | None = None
    """Of the sample whose long LinkPing is due."""
    told: LinkFigures | None = None
    """The figures when the last series of samples ended."""

    def add(self, sample: PingTimes) -> bool:
        """Returns whether a series ends with it, and has found the way much changed."""
        if self.owed:
            self.owed -= 1
        elif _differ(figures_of([sample]), figures_of(self.samples)):
            self.owed = SAMPLES - 1
        self.samples = [*self.samples, sample][-SAMPLES:]
        if self.owed:
            return False
        before, self.told = self.told, figures_of(self.samples)
        return before is None or _differ(before, self.told)

    def long_bytes(self) -> int:
        """Size of the next long LinkPing."""
        if not self.samples:
            return FIRST_PING
        slowest = min((figures_of(self.samples), figures_of(self.samples[-1:])), key=lambda each: each.bytes_per_s)
        return int(min(LONGEST_PING, max(SHORTEST_PING, slowest.bytes_per_s * max(PING_S, slowest.rtt_s / 2))))

    def expects(self, trip_s: float) -> bool:
        """Whether the round trip is as in the samples, and no series is under way."""
        return not self.owed and not _differ(known := figures_of(self.samples), LinkFigures(trip_s, known.bytes_per_s))


def figures_of(samples: Sequence[PingTimes]) -> LinkFigures:
    rtt_s = min(sample.trip_s for sample in samples)
    return LinkFigures(rtt_s, max(1.0, *(sample.size_bytes / max(sample.long_s - rtt_s, FINEST_S) for sample in samples)))


def _differ(one: LinkFigures, other: LinkFigures) -> bool:
    ratios = (one.rtt_s + FINEST_S) / (other.rtt_s + FINEST_S), one.bytes_per_s / other.bytes_per_s
    return any(not 1 / SURPRISE < ratio < SURPRISE for ratio in ratios)


class OpenProbe(Struct):
    task: str
    at: float
    size_bytes: int


class Prober(Struct):
    every_s: float = 0.0
    """Least time between two measurements of a way; 0: each is measured once."""
    least_uses: int = 1
    """Uses of the task since the last measurement, which a further one needs."""
    uses: int = 0
    gauges: dict[str, Gauge] = {}
    number: int = 0
    """Of the last LinkPing."""
    open: OpenProbe | None = None

    def watch(self, tasks: Iterable[str]) -> None:
        self.gauges = {task: self.gauges.get(task) or Gauge() for task in tasks}
        if self.open is not None and self.open.task not in self.gauges:
            self.open = None

    def due(self, now: float) -> str:
        """The task whose way is to be measured now, or ''."""
        if self.open is not None:
            if now < self.open.at + PATIENCE_S:
                return ""
            self._end(now)
        for task, gauge in self.gauges.items():
            waited_s = now - gauge.at
            in_turn = 0 < self.every_s <= waited_s and self.uses - gauge.uses >= (1 if waited_s >= IDLE_S else self.least_uses)
            if in_turn or gauge.owed or gauge.trip_s is not None:
                return task
        return ""

    def begin(self, task: str, now: float) -> list[Send]:
        gauge = self.gauges[task]
        size = 0 if gauge.trip_s is None else gauge.long_bytes()
        self.number += 1
        self.open = OpenProbe(task, now, size)
        if size:
            self.gauges[task] = self.gauges.pop(task)  # the others come first next time
        return [Send(task, LinkPing(self.number, bytes(size)), newest=PINGS)]

    def take(self, sender: str, number: int, now: float) -> bool:
        """A LinkPong has come; returns whether the coordinator should hear of its way at once."""
        return self.open is not None and (self.open.task, self.number) == (sender, number) and self._end(now)

    @property
    def overdue_at(self) -> float | None:
        return None if self.open is None else self.open.at + PATIENCE_S

    def figures(self) -> dict[str, LinkFigures]:
        return {task: gauge.told for task, gauge in self.gauges.items() if gauge.told is not None}

    def _end(self, now: float) -> bool:
        """A LinkPong that has not come counts as if it came now."""
        assert self.open is not None
        probe, self.open = self.open, None
        gauge, took_s = self.gauges[probe.task], now - probe.at
        trip_s, gauge.trip_s, gauge.at, gauge.uses = gauge.trip_s, None, now, self.uses
        if trip_s is not None:
            gauge.long_at = now
            return gauge.add(PingTimes(trip_s, probe.size_bytes, took_s))
        if now >= probe.at + PATIENCE_S:
            self.gauges[probe.task] = self.gauges.pop(probe.task)
            return gauge.add(PingTimes(took_s, gauge.long_bytes(), 2 * took_s))
        if not gauge.expects(took_s) or now >= gauge.long_at + LONG_EVERY * self.every_s:
            gauge.trip_s = took_s
        return False

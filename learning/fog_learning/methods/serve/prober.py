"""Measurement of the ways from one task to segments, one at a time: an empty LinkPing, and after its LinkPong a long one.

The first gives the round trip, the second the rate towards the segment; sent together, the long one would delay the other. The best of the last
SAMPLES counts, because waiting for a processor only makes a way seem worse. A sample that differs much from that is followed by further ones at
once. While the round trip stays the same, most long ones are left out.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

from msgspec import Struct, field

from fog_common.runtime.machine import Send
from fog_common.wire.serving.split import LinkMeasurement
from fog_learning.serving.inference.split_messages import MAX_PING_BYTES, LinkPing

SAMPLE_WINDOW: Final = 3
CHANGE_RATIO: Final = 1.5
INITIAL_PING_BYTES: Final = 16 << 10
MIN_PING_BYTES: Final = 2 << 10
TARGET_PING_S: Final = 0.01
"""The long LinkPing takes this time on the link, or half a round trip if that is more."""
LONG_PING_EVERY: Final = 3
"""Periods of measurement after which a long LinkPing is due although the round trip has not changed."""
TIME_RESOLUTION_S: Final = 0.0001
PING_TIMEOUT_S: Final = 5.0
IDLE_S: Final = 60.0
"""After this time a single use is reason enough for a measurement."""
MAX_QUEUED_PINGS: Final = 4
"""Most Pings, and Pongs, that wait for one silent task."""


class PingSample(Struct, frozen=True, array_like=True, gc=False):
    rtt_s: float
    size_bytes: int
    long_ping_s: float


class LinkEstimator(Struct):
    samples: list[PingSample] = []
    samples_due: int = field(default=SAMPLE_WINDOW, name="owed")
    """Samples that are due at once."""
    measured_at: float = field(default=0.0, name="at")
    uses_when_measured: int = field(default=0, name="uses")
    """Time of the last measurement, and the task's uses then."""
    long_ping_at: float = field(default=0.0, name="long_at")
    pending_rtt_s: float | None = field(default=None, name="trip_s")
    """Of the sample whose long LinkPing is due."""
    reported: LinkMeasurement | None = field(default=None, name="told")
    """The figures when the last series of samples ended."""

    def add(self, sample: PingSample) -> bool:
        """Returns whether a series ends with it, and has found the way much changed."""
        if self.samples_due:
            self.samples_due -= 1
        elif _differ_significantly(estimate_link([sample]), estimate_link(self.samples)):
            self.samples_due = SAMPLE_WINDOW - 1
        self.samples = [*self.samples, sample][-SAMPLE_WINDOW:]
        if self.samples_due:
            return False
        previous, self.reported = self.reported, estimate_link(self.samples)
        return previous is None or _differ_significantly(previous, self.reported)

    def long_ping_bytes(self) -> int:
        """Size of the next long LinkPing."""
        if not self.samples:
            return INITIAL_PING_BYTES
        slowest = min(
            (estimate_link(self.samples), estimate_link(self.samples[-1:])), key=lambda each: each.bytes_per_s
        )
        return int(
            min(MAX_PING_BYTES, max(MIN_PING_BYTES, slowest.bytes_per_s * max(TARGET_PING_S, slowest.rtt_s / 2)))
        )

    def is_expected_rtt(self, rtt_s: float) -> bool:
        """Whether the round trip is as in the samples, and no series is under way."""
        return not self.samples_due and not _differ_significantly(
            estimate := estimate_link(self.samples), LinkMeasurement(rtt_s, estimate.bytes_per_s)
        )


def estimate_link(samples: Sequence[PingSample]) -> LinkMeasurement:
    rtt_s = min(sample.rtt_s for sample in samples)
    return LinkMeasurement(
        rtt_s, max(1.0, *(sample.size_bytes / max(sample.long_ping_s - rtt_s, TIME_RESOLUTION_S) for sample in samples))
    )


def _differ_significantly(one: LinkMeasurement, other: LinkMeasurement) -> bool:
    ratios = (one.rtt_s + TIME_RESOLUTION_S) / (other.rtt_s + TIME_RESOLUTION_S), one.bytes_per_s / other.bytes_per_s
    return any(not 1 / CHANGE_RATIO < ratio < CHANGE_RATIO for ratio in ratios)


class PendingPing(Struct):
    task: str
    sent_at: float = field(name="at")
    size_bytes: int


class LinkProber(Struct):
    interval_s: float = field(default=0.0, name="every_s")
    """Least time between two measurements of a way; 0: each is measured once."""
    min_uses: int = field(default=1, name="least_uses")
    """Uses of the task since the last measurement, which a further one needs."""
    uses: int = 0
    estimators: dict[str, LinkEstimator] = field(default={}, name="gauges")
    last_ping_number: int = field(default=0, name="number")
    """Of the last LinkPing."""
    pending: PendingPing | None = field(default=None, name="open")

    def set_targets(self, tasks: Iterable[str]) -> None:
        self.estimators = {task: self.estimators.get(task) or LinkEstimator() for task in tasks}
        if self.pending is not None and self.pending.task not in self.estimators:
            self.pending = None

    def due_target(self, now: float) -> str:
        """The task whose way is to be measured now, or ''."""
        if self.pending is not None:
            if now < self.pending.sent_at + PING_TIMEOUT_S:
                return ""
            self._finish_ping(now)
        for task, estimator in self.estimators.items():
            waited_s = now - estimator.measured_at
            is_periodic_due = 0 < self.interval_s <= waited_s and self.uses - estimator.uses_when_measured >= (
                1 if waited_s >= IDLE_S else self.min_uses
            )
            if is_periodic_due or estimator.samples_due or estimator.pending_rtt_s is not None:
                return task
        return ""

    def send_ping(self, task: str, now: float) -> list[Send]:
        estimator = self.estimators[task]
        size = 0 if estimator.pending_rtt_s is None else estimator.long_ping_bytes()
        self.last_ping_number += 1
        self.pending = PendingPing(task, now, size)
        if size:
            self.estimators[task] = self.estimators.pop(task)  # the others come first next time
        return [Send(task, LinkPing(self.last_ping_number, bytes(size)), newest=MAX_QUEUED_PINGS)]

    def on_pong(self, sender: str, ping_number: int, now: float) -> bool:
        """A LinkPong has come; returns whether the coordinator should hear of its way at once."""
        return (
            self.pending is not None
            and (self.pending.task, self.last_ping_number) == (sender, ping_number)
            and self._finish_ping(now)
        )

    @property
    def timeout_at(self) -> float | None:
        return None if self.pending is None else self.pending.sent_at + PING_TIMEOUT_S

    def measurements(self) -> dict[str, LinkMeasurement]:
        return {
            task: estimator.reported for task, estimator in self.estimators.items() if estimator.reported is not None
        }

    def _finish_ping(self, now: float) -> bool:
        """A LinkPong that has not come counts as if it came now."""
        assert self.pending is not None
        ping, self.pending = self.pending, None
        estimator, elapsed_s = self.estimators[ping.task], now - ping.sent_at
        rtt_s, estimator.pending_rtt_s, estimator.measured_at, estimator.uses_when_measured = (
            estimator.pending_rtt_s,
            None,
            now,
            self.uses,
        )
        if rtt_s is not None:
            estimator.long_ping_at = now
            return estimator.add(PingSample(rtt_s, ping.size_bytes, elapsed_s))
        if now >= ping.sent_at + PING_TIMEOUT_S:
            self.estimators[ping.task] = self.estimators.pop(ping.task)
            return estimator.add(PingSample(elapsed_s, estimator.long_ping_bytes(), 2 * elapsed_s))
        if (
            not estimator.is_expected_rtt(elapsed_s)
            or now >= estimator.long_ping_at + LONG_PING_EVERY * self.interval_s
        ):
            estimator.pending_rtt_s = elapsed_s
        return False

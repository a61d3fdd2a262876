"""Measures network links for a served model that is split across nodes, so that the coordinator can choose the cut.

Each task that computes a part of the model has a prober. It measures the links to the *helpers*, the tasks on other
nodes that can compute later layers, one link at a time. It does no I/O, but returns the messages to send.

A sample consists of two pings. An empty LinkPing measures the round-trip time. After its LinkPong, a long LinkPing with
padding measures the bandwidth towards the helper. They are not sent together, because the long one would delay the
other. While the round-trip time stays the same, most long pings are skipped.

The estimate is the best of the last SAMPLE_WINDOW samples, because waiting for a processor can only make a link seem
worse. A sample that differs much from the estimate starts a *series*: more samples follow at once, until the window
holds only new ones.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

from msgspec import Struct

from fog_common.runtime.machine import Send
from fog_common.wire.serving.split import LinkMeasurement
from fog_learning.serving.inference.split_messages import MAX_PING_BYTES, LinkPing

SAMPLE_WINDOW: Final = 3
CHANGE_RATIO: Final = 1.5
"""Two measurements differ significantly if their round-trip times or bandwidths differ by this factor."""
INITIAL_PING_BYTES: Final = 16 << 10
MIN_PING_BYTES: Final = 2 << 10
TARGET_PING_S: Final = 0.01
"""A long ping is sized to take this time on the link, or half a round trip if that is more."""
LONG_PING_EVERY: Final = 3
"""After this many probe intervals, a long ping is sent even if the round-trip time has not changed."""
TIME_RESOLUTION_S: Final = 0.0001
PING_TIMEOUT_S: Final = 5.0
IDLE_S: Final = 60.0
"""Once a link has not been measured for this long, a single use of the task is enough to measure it again."""
MAX_QUEUED_PINGS: Final = 4
"""How many pings or pongs may be queued for a task that does not respond. Only the newest are kept."""


class PingSample(Struct, frozen=True, array_like=True, gc=False):
    rtt_s: float
    size_bytes: int
    long_ping_s: float


class LinkEstimator(Struct):
    """The recent samples of the link to one helper."""

    samples: list[PingSample] = []
    samples_due: int = SAMPLE_WINDOW
    """How many samples are still to be taken in the current series."""
    measured_at: float = 0.0
    uses_when_measured: int = 0
    """The value of `LinkProber.uses` at `measured_at`, the time of the last measurement."""
    long_ping_at: float = 0.0
    pending_rtt_s: float | None = None
    """The round-trip time of a sample that still needs its long ping, or None."""
    reported: LinkMeasurement | None = None
    """The estimate at the end of the last series, which is what the coordinator receives."""

    def add(self, sample: PingSample) -> bool:
        """Add a sample. Return whether it ends a series that gives a first or a significantly changed estimate."""
        if self.samples_due:
            self.samples_due -= 1
        elif _differ_significantly(estimate_link([sample]), estimate_link(self.samples)):
            self.samples_due = SAMPLE_WINDOW - 1
        self.samples = [*self.samples, sample][-SAMPLE_WINDOW:]
        if self.samples_due:
            return False
        previous = self.reported
        self.reported = estimate_link(self.samples)
        return previous is None or _differ_significantly(previous, self.reported)

    def long_ping_bytes(self) -> int:
        """Return the size of the next long ping."""
        if not self.samples:
            return INITIAL_PING_BYTES
        slowest = min(
            (estimate_link(self.samples), estimate_link(self.samples[-1:])), key=lambda estimate: estimate.bytes_per_s
        )
        target_bytes = slowest.bytes_per_s * max(TARGET_PING_S, slowest.rtt_s / 2)
        return int(min(MAX_PING_BYTES, max(MIN_PING_BYTES, target_bytes)))

    def is_expected_rtt(self, rtt_s: float) -> bool:
        """Whether this round-trip time agrees with the samples, and no series is in progress."""
        if self.samples_due:
            return False
        estimate = estimate_link(self.samples)
        return not _differ_significantly(estimate, LinkMeasurement(rtt_s, estimate.bytes_per_s))


def estimate_link(samples: Sequence[PingSample]) -> LinkMeasurement:
    """Return the shortest round-trip time and the highest bandwidth of these samples."""
    rtt_s = min(sample.rtt_s for sample in samples)
    bandwidths = (sample.size_bytes / max(sample.long_ping_s - rtt_s, TIME_RESOLUTION_S) for sample in samples)
    return LinkMeasurement(rtt_s, max(1.0, *bandwidths))


def _differ_significantly(one: LinkMeasurement, other: LinkMeasurement) -> bool:
    rtt_ratio = (one.rtt_s + TIME_RESOLUTION_S) / (other.rtt_s + TIME_RESOLUTION_S)
    bandwidth_ratio = one.bytes_per_s / other.bytes_per_s
    return any(not 1 / CHANGE_RATIO < ratio < CHANGE_RATIO for ratio in (rtt_ratio, bandwidth_ratio))


class PendingPing(Struct):
    task: str
    sent_at: float
    size_bytes: int


class LinkProber(Struct):
    """Decides when to ping which helper. At most one ping is outstanding at a time."""

    interval_s: float = 0.0
    """The minimum time between two measurements of a link. With 0, each link is measured only once."""
    min_uses: int = 1
    """By how much `uses` must have grown before a link is measured again."""
    uses: int = 0
    """A count of activity, such as requests, which the task increments. An unused task does not measure again."""
    estimators: dict[str, LinkEstimator] = {}
    last_ping_number: int = 0
    """The sequence number of the last LinkPing."""
    pending: PendingPing | None = None

    def set_targets(self, tasks: Iterable[str]) -> None:
        self.estimators = {task: self.estimators.get(task) or LinkEstimator() for task in tasks}
        if self.pending is not None and self.pending.task not in self.estimators:
            self.pending = None

    def due_target(self, now: float) -> str:
        """Return the task whose link should be measured now, or "" if there is none."""
        if self.pending is not None:
            if now < self.pending.sent_at + PING_TIMEOUT_S:
                return ""
            self._finish_ping(now)
        for task, estimator in self.estimators.items():
            waited_s = now - estimator.measured_at
            uses_needed = 1 if waited_s >= IDLE_S else self.min_uses
            has_interval_passed = self.interval_s > 0 and waited_s >= self.interval_s
            is_periodic_due = has_interval_passed and self.uses - estimator.uses_when_measured >= uses_needed
            if is_periodic_due or estimator.samples_due or estimator.pending_rtt_s is not None:
                return task
        return ""

    def send_ping(self, task: str, now: float) -> list[Send]:
        estimator = self.estimators[task]
        size = 0 if estimator.pending_rtt_s is None else estimator.long_ping_bytes()
        self.last_ping_number += 1
        self.pending = PendingPing(task, now, size)
        if size:
            self.estimators[task] = self.estimators.pop(task)  # move it to the end, so that other links go first
        return [Send(task, LinkPing(self.last_ping_number, bytes(size)), newest=MAX_QUEUED_PINGS)]

    def on_pong(self, sender: str, ping_number: int, now: float) -> bool:
        """Handle a LinkPong, and return whether the link's estimate should be reported to the coordinator at once."""
        if self.pending is None or (self.pending.task, self.last_ping_number) != (sender, ping_number):
            return False
        return self._finish_ping(now)

    @property
    def timeout_at(self) -> float | None:
        return None if self.pending is None else self.pending.sent_at + PING_TIMEOUT_S

    def measurements(self) -> dict[str, LinkMeasurement]:
        return {
            task: estimator.reported for task, estimator in self.estimators.items() if estimator.reported is not None
        }

    def _finish_ping(self, now: float) -> bool:
        """Complete the pending ping, and return whether to report at once.

        A ping that has timed out counts as if its LinkPong arrived now.
        """
        assert self.pending is not None
        ping = self.pending
        self.pending = None
        estimator = self.estimators[ping.task]
        elapsed_s = now - ping.sent_at
        rtt_s = estimator.pending_rtt_s
        estimator.pending_rtt_s = None
        estimator.measured_at = now
        estimator.uses_when_measured = self.uses
        if rtt_s is not None:
            estimator.long_ping_at = now
            return estimator.add(PingSample(rtt_s, ping.size_bytes, elapsed_s))
        if now >= ping.sent_at + PING_TIMEOUT_S:
            self.estimators[ping.task] = self.estimators.pop(ping.task)  # other links go first
            # The empty ping has timed out. Record a very slow link without sending the long ping, as if that had taken
            # one such round trip and as long again for its bytes.
            return estimator.add(PingSample(elapsed_s, estimator.long_ping_bytes(), 2 * elapsed_s))
        if (
            not estimator.is_expected_rtt(elapsed_s)
            or now >= estimator.long_ping_at + LONG_PING_EVERY * self.interval_s
        ):
            estimator.pending_rtt_s = elapsed_s
        return False

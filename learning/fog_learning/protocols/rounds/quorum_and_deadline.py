"""Closing of a round by quorum and deadline, for every method that works in rounds. Pure.

A round waits for all tasks that take part. With a quorum below 1 it closes without missing tasks once the quorum has answered and the
adaptive deadline, which follows from recent arrivals, has passed. After the fixed deadline it closes with its updates, at least one.
Later updates are late, and the method decides about them.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from statistics import median
from typing import Final, Literal

from msgspec import Struct, field

from fog_learning.job.sections import Stragglers

ClosingDecision = Literal["open", "late", "close"]
"""open: the round stays open. late: it closes without missing tasks, whose updates are late. close: it closes with all tasks."""

MIN_RECENT_ARRIVALS: Final = 16
"""Smallest number of arrivals that are remembered; more, if four rounds have more."""


class RoundClosingPolicy(Struct):
    """Deadlines of the open round of one root or head. Times are job time, in seconds."""

    stragglers: Stragglers
    opened_at: float = 0.0
    previous_opened_at: float = field(default=0.0, name="before_at")
    """Opening of the previous round."""
    adaptive_deadline_at: float | None = field(default=None, name="closes_at")
    """The adaptive deadline; None if it is unknown or has passed."""
    adaptive_deadline_passed: bool = field(default=False, name="overdue")
    """The adaptive deadline has passed: the round closes as soon as the quorum has answered."""
    fixed_deadline_passed: bool = field(default=False, name="ended")
    """The fixed deadline has passed: the round closes as soon as there is an update."""
    recent_arrivals: list[float] = field(default_factory=list, name="recent")
    """Arrival times of recent updates, seconds after the opening of their round; bounded at every opening."""

    def open(self, now: float, member_count: int, called_count: int | None = None) -> None:
        """Open a round. called: number of members that take part; None: all."""
        self.previous_opened_at, self.opened_at = self.opened_at, now
        self.adaptive_deadline_passed, self.fixed_deadline_passed = False, False
        del self.recent_arrivals[: -max(MIN_RECENT_ARRIVALS, 4 * member_count)]
        delay_s = adaptive_deadline_s(
            self.stragglers,
            self.recent_arrivals[
                -max(MIN_RECENT_ARRIVALS, 4 * (member_count if called_count is None else called_count)) :
            ],
        )
        self.adaptive_deadline_at = None if delay_s is None else now + delay_s

    def record_arrival(self, now: float, rounds_late: int = 0) -> None:
        """Note the arrival of an update; one that is more than a round late does not count for the pace."""
        if rounds_late <= 1:
            self.recent_arrivals.append(now - (self.previous_opened_at if rounds_late else self.opened_at))

    def decide(self, now: float, received_count: int, member_count: int, all_answered: bool) -> ClosingDecision:
        """Whether the open round closes. have: updates that count; live: tasks that take part; complete: no live task is missing."""
        if self.adaptive_deadline_at is not None and now >= self.adaptive_deadline_at:
            self.adaptive_deadline_at, self.adaptive_deadline_passed = None, True
        if (fixed_deadline_at := self.fixed_deadline_at()) is not None and now >= fixed_deadline_at - 1e-9:
            self.fixed_deadline_passed = True
        if received_count and all_answered:
            return "close"
        if received_count and self.fixed_deadline_passed:
            return "late"
        if all_answered or not self.has_quorum(received_count, member_count):
            return "open"
        if self.adaptive_deadline_passed:
            return "late"
        if self.adaptive_deadline_at is None:  # the first round has only its own arrivals
            delay_s = adaptive_deadline_s(self.stragglers, self.recent_arrivals)
            self.adaptive_deadline_at = None if delay_s is None else max(now, self.opened_at + delay_s)
        return "open"

    def close(self) -> None:
        """The round closes."""
        self.adaptive_deadline_at = None

    def has_quorum(self, received_count: int, member_count: int) -> bool:
        """Whether a quorum below 1 has answered, so that the adaptive deadline counts."""
        return self.stragglers.quorum < 1.0 and received_count >= quorum_size(self.stragglers.quorum, member_count)

    def required_updates(self, member_count: int) -> int:
        """Updates without which a round would go on waiting for a slow task."""
        return (
            quorum_size(self.stragglers.quorum, member_count)
            if self.stragglers.quorum < 1.0 and self.stragglers.deadline_s is None
            else 1
        )

    def fixed_deadline_at(self) -> float | None:
        """The fixed deadline, while it has not passed."""
        return None if self.fixed_deadline_passed else fixed_deadline(self.stragglers, self.opened_at)

    def latest_close_at(self, received_count: int, member_count: int) -> float | None:
        """Latest time at which the round closes, by its present updates; None without a deadline."""
        times = (
            self.adaptive_deadline_at if self.has_quorum(received_count, member_count) else None,
            self.fixed_deadline_at(),
        )
        return min((deadline_at for deadline_at in times if deadline_at is not None), default=None)

    def wake_times(self) -> tuple[float | None, float | None]:
        """Times at which `decide` is due again."""
        return self.adaptive_deadline_at, self.fixed_deadline_at()


def quorum_size(quorum: float, member_count: int) -> int:
    """Number of `member_count` tasks that must have answered before the adaptive deadline counts: at least 1, and rounded down, so that a quorum
    below 1 always lets a task be missing."""
    return max(1, math.floor(quorum * member_count + 1e-9))


def adaptive_deadline_s(stragglers: Stragglers, recent_arrivals: Sequence[float]) -> float | None:
    """Seconds after the opening of a round at which it may close with a quorum; None: not known yet, or it waits for all.

    recent: arrival times of recent updates, in seconds after the opening of their rounds. Median + max(mad_factor x MAD, grace_s),
    MAD being the median absolute deviation. The fixed deadline, which needs no quorum, is `ends_at`.
    """
    if stragglers.quorum >= 1.0 or not recent_arrivals:
        return None
    median_s = median(recent_arrivals)
    mad_s = median([abs(value - median_s) for value in recent_arrivals])
    return median_s + max(stragglers.mad_factor * mad_s, stragglers.grace_s)


def fixed_deadline(stragglers: Stragglers, opened_at: float) -> float | None:
    """Job time from which a round closes with what it has, be it one update; None: the job sets no such limit."""
    return None if stragglers.deadline_s is None else opened_at + stragglers.deadline_s


def stale_weight(examples: float, age: int, exponent: float) -> float:
    """Weight of an update of `examples` that is `age` rounds late: n (1 + s)^-a (Xie et al. 2019, polynomial)."""
    return float(examples * (1.0 + age) ** -exponent)

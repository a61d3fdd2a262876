"""Decides when a round closes, by quorum and deadline, for every method that works in rounds.

By default a round waits for all members, the trainers or clusters that are asked for an update. The quorum is a
fraction of them, and is set with the deadlines in the job's section `stragglers`. With a quorum below 1, a round closes
once the quorum has answered and the *adaptive deadline* has passed, which is derived from recent arrival times. After
the job's *fixed deadline* it closes as soon as it has one update. Each learning method decides what to do with updates
that arrive later.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from statistics import median
from typing import Final, Literal

from msgspec import Struct, field

from fog_common.runtime.machine import Waiting
from fog_common.wire.clocks import earliest
from fog_learning.job.sections import Stragglers

ClosingDecision = Literal["open", "late", "close"]
"""Whether the round stays "open", closes and leaves the missing members "late", or can "close" with all of them."""

MIN_RECENT_ARRIVALS: Final = 16
"""At least this many arrival times are remembered, or those of RECENT_ROUNDS rounds if that is more."""
RECENT_ROUNDS: Final = 4


class RoundClosingPolicy(Struct):
    """Tracks the deadlines of the open round of one server, or of the node that aggregates a cluster.

    Times are job time: seconds on a clock that continues from the checkpoint after a restart.
    """

    stragglers: Stragglers
    opened_at: float = 0.0
    previous_opened_at: float = field(default=0.0, name="before_at")
    adaptive_deadline_at: float | None = field(default=None, name="closes_at")
    """None if the adaptive deadline is not known yet or has passed."""
    adaptive_deadline_passed: bool = field(default=False, name="overdue")
    """Once this is set, the round closes as soon as the quorum has answered."""
    fixed_deadline_passed: bool = field(default=False, name="ended")
    """Once this is set, the round closes as soon as there is an update."""
    recent_arrivals: list[float] = field(default_factory=list, name="recent")
    """Arrival times of recent updates, in seconds after their round opened. `open` trims the list."""

    def open(self, now: float, member_count: int, called_count: int | None = None) -> None:
        """Open a round. `called_count` is the number of members that take part, or None if all do."""
        self.previous_opened_at = self.opened_at
        self.opened_at = now
        self.adaptive_deadline_passed = False
        self.fixed_deadline_passed = False
        del self.recent_arrivals[: -max(MIN_RECENT_ARRIVALS, RECENT_ROUNDS * member_count)]
        participant_count = member_count if called_count is None else called_count
        window = max(MIN_RECENT_ARRIVALS, RECENT_ROUNDS * participant_count)
        delay_s = adaptive_deadline_s(self.stragglers, self.recent_arrivals[-window:])
        self.adaptive_deadline_at = None if delay_s is None else now + delay_s

    def record_arrival(self, now: float, rounds_late: int = 0) -> None:
        """Record the arrival time of an update, unless it is more than one round late."""
        if rounds_late <= 1:
            self.recent_arrivals.append(now - (self.previous_opened_at if rounds_late else self.opened_at))

    def decide(self, now: float, received_count: int, member_count: int, all_answered: bool) -> ClosingDecision:
        """Decide whether the open round closes.

        Args:
            received_count: The number of updates that count.
            member_count: The number of members that take part.
            all_answered: Whether no live member is still awaited.
        """
        if self.adaptive_deadline_at is not None and now >= self.adaptive_deadline_at:
            self.adaptive_deadline_at = None
            self.adaptive_deadline_passed = True
        fixed_deadline_at = self.fixed_deadline_at()
        if fixed_deadline_at is not None and now >= fixed_deadline_at - 1e-9:  # allow for rounding errors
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
        """Cancel the adaptive deadline, because the round is closing."""
        self.adaptive_deadline_at = None

    def has_quorum(self, received_count: int, member_count: int) -> bool:
        """Whether a quorum below 1 has answered, so that the adaptive deadline counts."""
        return self.stragglers.quorum < 1.0 and received_count >= quorum_size(self.stragglers.quorum, member_count)

    def required_updates(self, member_count: int) -> int:
        """Return the quorum's size if only the adaptive deadline can close a round early, and otherwise 1.

        A round that has fewer updates must not give up on its slow members.
        """
        if self.stragglers.quorum < 1.0 and self.stragglers.deadline_s is None:
            return quorum_size(self.stragglers.quorum, member_count)
        return 1

    def fixed_deadline_at(self) -> float | None:
        """Return the fixed deadline, or None if there is none or it has passed."""
        deadline_s = self.stragglers.deadline_s
        return None if deadline_s is None or self.fixed_deadline_passed else self.opened_at + deadline_s

    def latest_close_at(self, received_count: int, member_count: int) -> float | None:
        """Return the time by which the round will close if no more updates arrive, or None without a deadline."""
        adaptive_deadline_at = self.adaptive_deadline_at if self.has_quorum(received_count, member_count) else None
        return earliest([adaptive_deadline_at, self.fixed_deadline_at()])

    def waiting(self, what: str, received_count: int, awaited_tasks: tuple[str, ...], member_count: int) -> Waiting:
        """Describe the wait for the answers of the open round, for the job's status."""
        until = self.latest_close_at(received_count, member_count)
        return Waiting(what, received_count, received_count + len(awaited_tasks), awaited_tasks, self.opened_at, until)

    def wake_times(self) -> tuple[float | None, float | None]:
        """Return the times at which `decide` must be called again."""
        return self.adaptive_deadline_at, self.fixed_deadline_at()


def quorum_size(quorum: float, member_count: int) -> int:
    """Return how many members must have answered before the adaptive deadline applies.

    It is at least 1. It is rounded down, so that a quorum below 1 always allows a member to be missing.
    """
    return max(1, math.floor(quorum * member_count + 1e-9))  # a product such as 0.29 * 100 comes out just too low


def adaptive_deadline_s(stragglers: Stragglers, recent_arrivals: Sequence[float]) -> float | None:
    """Return how many seconds after its opening a round may close with only a quorum.

    This is median + max(mad_factor · MAD, grace_s) of the recent arrival times, where MAD is their median absolute
    deviation. It is None if there are no arrivals yet, or if the round waits for all members.
    """
    if stragglers.quorum >= 1.0 or not recent_arrivals:
        return None
    median_s = median(recent_arrivals)
    mad_s = median([abs(value - median_s) for value in recent_arrivals])
    return median_s + max(stragglers.mad_factor * mad_s, stragglers.grace_s)


def stale_weight(examples: float, age: int, exponent: float) -> float:
    """Return the weight of an update that is `age` rounds late, by the polynomial discount of Xie et al. 2019."""
    return float(examples * (1.0 + age) ** -exponent)

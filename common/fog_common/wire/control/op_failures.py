"""Counts the rounds that a task has lost because one of its ops failed.

The worker that runs it keeps this count for every training method, and the heartbeat reports the worst failure to the
coordinator.
"""

from __future__ import annotations

from typing import Final

from msgspec import Struct, field

from fog_common.wire.types import NonNegativeInt, Text

MAX_REASON_LENGTH: Final = 400
"""The most characters of a reason. Every heartbeat repeats it, and some errors of torch fill pages."""


class OpFailure(Struct, frozen=True):
    """The failures of one op of a task. `reason` describes the latest one for the user."""

    rounds: NonNegativeInt
    """The number of rounds in which the op failed, and did not succeed on a later attempt."""
    reason: Text = field(name="why")
    never_succeeded: bool = field(default=True, name="always")
    """The op has never succeeded in this worker."""


class OpFailureTracker:
    """Tracks the failures and successes of the ops of one task."""

    def __init__(self) -> None:
        self._failures: dict[str, OpFailure] = {}
        self._last_failed_round: dict[str, int] = {}
        """The last round in which each op failed, unless it has succeeded since."""
        self._succeeded_ops: set[str] = set()

    def record_failure(self, op: str, round_number: int, reason: str) -> None:
        previous = self._failures.get(op)
        rounds = previous.rounds if previous else 0
        if self._last_failed_round.get(op) != round_number:
            rounds += 1
        short_reason = " ".join(reason.split())[:MAX_REASON_LENGTH]
        self._failures[op] = OpFailure(rounds, short_reason, never_succeeded=op not in self._succeeded_ops)
        self._last_failed_round[op] = round_number

    def record_success(self, op: str, round_number: int) -> None:
        self._succeeded_ops.add(op)
        if (failure := self._failures.get(op)) is not None:
            recovered_in_round = self._last_failed_round.pop(op, None) == round_number
            lost_rounds = failure.rounds - 1 if recovered_in_round else failure.rounds
            self._failures[op] = OpFailure(lost_rounds, failure.reason, never_succeeded=False)

    @property
    def worst_failure(self) -> OpFailure | None:
        """The failure of the op that has cost the most rounds, or None if no round was lost."""
        return max(
            (failure for failure in self._failures.values() if failure.rounds),
            key=lambda failure: failure.rounds,
            default=None,
        )

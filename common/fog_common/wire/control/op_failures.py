"""Rounds in which a task could do nothing because one of its ops failed, counted by the host for every method. Pure."""

from __future__ import annotations

from typing import Final

from msgspec import Struct, field

from fog_common.wire.types import NonNegativeInt, Text

MAX_REASON_LENGTH: Final = 400
"""Characters of a reason, which every heartbeat repeats; some errors of torch fill pages."""


class OpFailure(Struct, frozen=True):
    """An op of a task that failed. why: the reason of its last failure, for a person."""

    rounds: NonNegativeInt
    """Rounds in which it failed and did not succeed later."""
    reason: Text = field(name="why")
    never_succeeded: bool = field(default=True, name="always")
    """It has never succeeded in this worker."""


class OpFailureTracker:
    """Ends of the ops of one task."""

    def __init__(self) -> None:
        self._failures: dict[str, OpFailure] = {}
        self._last_failed_round: dict[str, int] = {}
        """op -> the last round in which it failed and has not succeeded since."""
        self._succeeded_ops: set[str] = set()

    def record_failure(self, op: str, round_number: int, reason: str) -> None:
        previous = self._failures.get(op)
        rounds = (previous.rounds if previous else 0) + (self._last_failed_round.get(op) != round_number)
        self._failures[op] = OpFailure(
            rounds, " ".join(reason.split())[:MAX_REASON_LENGTH], op not in self._succeeded_ops
        )
        self._last_failed_round[op] = round_number

    def record_success(self, op: str, round_number: int) -> None:
        self._succeeded_ops.add(op)
        if (failure := self._failures.get(op)) is not None:
            recovered_in_round = self._last_failed_round.pop(op, None) == round_number
            self._failures[op] = OpFailure(failure.rounds - recovered_in_round, failure.reason, never_succeeded=False)

    @property
    def worst_failure(self) -> OpFailure | None:
        """The op that failed in most rounds; None if no round was lost."""
        return max(
            (failure for failure in self._failures.values() if failure.rounds),
            key=lambda failure: failure.rounds,
            default=None,
        )

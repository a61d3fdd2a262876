"""Rounds in which a task could do nothing because one of its ops failed, counted by the host for every method. Pure."""

from __future__ import annotations

from typing import Final

from msgspec import Struct

from fog_common.wire.types import Text, Whole

LONGEST_WHY: Final = 400
"""Characters of a reason, which every heartbeat repeats; some errors of torch fill pages."""


class OpFault(Struct, frozen=True):
    """An op of a task that failed. why: the reason of its last failure, for a person."""

    rounds: Whole
    """Rounds in which it failed and did not succeed later."""
    why: Text
    always: bool = True
    """It has never succeeded in this worker."""


class Faults:
    """Ends of the ops of one task."""

    def __init__(self) -> None:
        self._faults: dict[str, OpFault] = {}
        self._failed_in: dict[str, int] = {}
        """op -> the last round in which it failed and has not succeeded since."""
        self._good: set[str] = set()

    def failed(self, op: str, round_: int, why: str) -> None:
        before = self._faults.get(op)
        rounds = (before.rounds if before else 0) + (self._failed_in.get(op) != round_)
        self._faults[op] = OpFault(rounds, " ".join(why.split())[:LONGEST_WHY], op not in self._good)
        self._failed_in[op] = round_

    def ran(self, op: str, round_: int) -> None:
        self._good.add(op)
        if (fault := self._faults.get(op)) is not None:
            again = self._failed_in.pop(op, None) == round_
            self._faults[op] = OpFault(fault.rounds - again, fault.why, always=False)

    @property
    def worst(self) -> OpFault | None:
        """The op that failed in most rounds; None if no round was lost."""
        return max((fault for fault in self._faults.values() if fault.rounds), key=lambda fault: fault.rounds, default=None)

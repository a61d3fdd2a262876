"""The state that a trainer keeps from round to round and never sends: blocks that are not averaged, a model of its own, or a Learner's `round.state`."""

from __future__ import annotations

from typing import Final

from msgspec import UNSET, Struct, UnsetType

from fog_common.runtime.machine import WHOLE, Machine, Ref
from fog_learning.protocols.star.messages import Branch

UNDONE: Final = WHOLE
"""Newest trainings that a trainer can undo; as many updates stay in its spool."""


class OwnRound(Struct, frozen=True, array_like=True):
    """A training that has changed the state."""

    round: int
    branch: Branch
    before: Ref | None


class OwnState(Machine, kw_only=True):
    """A round that is called again begins with the same state as the first time, so the state takes each round once (ADR 9).

    None stands for an empty state, as before the first training. A server that falls back by more than UNDONE trainings gets the oldest state.
    """

    own: Ref | None = None
    """The state before round `at`."""
    grown: Ref | None = None
    """The state after round `at`."""
    at: int = 0
    """The newest round trained."""
    using: Ref | None = None
    """The state with which the running round began."""
    undo: list[OwnRound] | UnsetType = UNSET
    """The newest trainings, up to that of round `at`."""

    def own_before(self, number: int) -> Ref | None:
        """The state with which that round begins."""
        if number > self.at:
            return self.grown
        return next((each.before for each in self.undo or () if each.round >= number), self.own)

    def _grow(self, number: int, branch: Branch, state: Ref | None) -> None:
        """A training has made `state` of `using`. The same training again leaves the later ones, whose updates may still count."""
        done = self.undo or []
        if any((each.round, each.branch) == (number, branch) for each in done):
            return
        self.own, self.grown, self.at = self.using, state, number
        if state is not None or done:
            self.undo = [*(each for each in done if each.round < number), OwnRound(number, branch, self.using)][-UNDONE:]

"""Parts of the descriptor of every method whose root may leave the rating to a node with data (`evaluation.by: data_node`)."""

from __future__ import annotations

from typing import Final

from fog_common.runtime.machine import Command, Delivered, Event, Failed, Machine, Ran, Run, Send
from fog_learning.core.method import Role
from fog_learning.protocols.evaluator.remote import EVALUATOR, ModelRated, RateModel


class Evaluator(Machine):
    """It has no state, so it may begin anew on any node: the root asks again."""

    def step(self, event: Event, now: float) -> list[Command]:
        match event:
            case Delivered(root, RateModel(ticket, number, weights, own)):
                refs = {"weights": weights} if own is None else {"weights": weights, "own": own}
                return [Run("evaluate", refs, (root, *ticket), {"round": number})]
            case Ran((str(root), int(view), int(count)), _, numbers):
                return [Send(root, ModelRated((view, count), numbers))]
            case Failed((str(root), int(view), int(count)), why):
                return [Send(root, ModelRated((view, count), why=why[:300]))]
        return []


MESSAGES: Final = (RateModel, ModelRated)


def role(root: str) -> Role:
    """root: the role for which it rates."""
    return Role(EVALUATOR, Evaluator, bound="free", rates=True, count=lambda job, plan: int(job.evaluation.by == "data_node"), talks_to=(root,))

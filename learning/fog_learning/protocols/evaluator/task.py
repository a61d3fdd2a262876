"""The task that rates models for a root, on a node that has torch and the data anyway."""

from __future__ import annotations

from fog_common.runtime.machine import Command, Delivered, Event, Failed, Machine, Ran, Run, Send
from fog_learning.protocols.evaluator.messages import ModelRated, RateModel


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

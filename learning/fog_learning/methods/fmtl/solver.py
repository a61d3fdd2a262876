"""A node with data: a star's trainer whose state is its duals, and which makes as many steps as it has time for."""

from __future__ import annotations

from msgspec.structs import replace

from fog_common.runtime.machine import Command, Event, Numbers, Ran, Ref, Run, Save
from fog_learning.protocols.star.trainer import Called, Trainer


class SubproblemSolver(Trainer, kw_only=True):
    most_steps: int
    work_s: float | None = None
    call: Ref | None = None
    """The newest call, which has the node's model."""

    def own_model(self, shared: Ref | None) -> Run | None:
        return None if self.call is None else Run("called_model", {"weights": self.call}, ())

    def _step(self, event: Event, now: float) -> list[Command]:
        if self.work_s is not None and isinstance(event, Ran) and event.tag[0] == "trained" and event.seconds > 0:
            fitting = int(event.numbers["steps"] * self.work_s / event.seconds)
            self.plan = replace(self.plan, local_steps=max(1, min(self.most_steps, fitting)))
        return super()._step(event, now)

    def _work(self, call: Called, model: Ref) -> list[Command]:
        self.call = model
        return super()._work(call, model)

    def _scored(self, scores: Numbers, now: float) -> list[Command]:
        """The final model is durable before the server hears its rating."""
        assert self.doing is not None
        saves = [] if self.doing.round.train else [Save(self.doing.round.number)]
        return [*saves, *super()._scored(scores, now)]

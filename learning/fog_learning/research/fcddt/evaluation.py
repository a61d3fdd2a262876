"""Federated evaluation of fcddt: each front evaluates the cut model on its held-out rows, while training waits. Pure.

    trunk -> fronts  Evaluate     the front's weights
    front -> trunk   HeldRows     activations of one batch of its held-out rows, without labels
    trunk -> front   HeldOutputs  the trunk's outputs for them; these two repeat for each batch
    front -> trunk   Evaluated    loss and metrics of all its rows

Samples and labels stay on their node, and the trunk's weights on theirs. `wire` is not applied, so the metrics are those of the joined model.
"""

from __future__ import annotations

from msgspec import Struct, field

from fog_common.runtime.machine import Command, Delivered, Event, Failed, Handle, Joined, Left, Numbers, Ran, Ref, Run, Send, Waiting
from fog_learning.research.fcddt.messages import Evaluate, Evaluated, HeldOutputs, HeldRows, Plan

TAG = "held"
"""First part of the tags of its ops."""
OUTPUTS = Handle("outputs")


class TrunkEvaluation(Struct):
    """The trunk's side of one evaluation. It waits for as many of the live fronts as a step does, so at least for one."""

    call: Evaluate
    owed: dict[str, int]
    """Task -> slot, of the fronts that have not answered."""
    since: float
    parts: dict[int, Numbers] = field(default_factory=dict)
    """By slot."""
    failures: dict[int, str] = field(default_factory=dict)
    """Slot -> why it has no part."""

    def step(self, event: Event, trunk: Ref) -> list[Command]:
        at = (self.call.life, self.call.attempt)
        match event:
            case Joined(peer) if peer.role == "front" and peer.slot not in self.parts:
                self.owed[peer.task] = peer.slot
                self.failures.pop(peer.slot, None)
                return [Send(peer.task, self.call, latest=True)]
            case Left(peer, False):
                self.owed.pop(peer.task, None)
            case Delivered(sender, HeldRows(life, attempt, batch, rows)) if (life, attempt) == at and sender in self.owed:
                return [Run("trunk_evaluate", {"trunk": trunk, "rows": rows}, (TAG, *at, sender, batch))]
            case Ran(("held", life, attempt, str(front), int(batch)), refs) if (life, attempt) == at and front in self.owed:
                return [Send(front, HeldOutputs(*at, batch, refs["features"]), once=True)]
            case Failed(("held", life, attempt, str(front), _), why) if (life, attempt) == at and front in self.owed:
                self.failures[self.owed.pop(front)] = why
            case Delivered(sender, Evaluated(life, attempt, part, why)) if (life, attempt) == at and sender in self.owed:
                if why:
                    self.failures[self.owed.pop(sender)] = why
                else:
                    self.parts[self.owed.pop(sender)] = part
        return []

    def is_over(self, plan: Plan) -> bool:
        return bool(self.failures and not self.owed) or len(self.parts) >= plan.chosen(len(self.parts) + len(self.owed))

    def waiting(self, plan: Plan) -> Waiting:
        return Waiting("the fronts' evaluations", len(self.parts), plan.chosen(len(self.parts) + len(self.owed)), tuple(self.owed), self.since)


class FrontEvaluation(Struct):
    """A front's side of one evaluation."""

    trunk: str
    call: Evaluate
    slot: int
    batch: int = 0
    """The batch whose activations are computed, or are with the trunk."""
    outputs: Handle | None = None
    """The model's outputs for the batches before it. The host drops values that no state names."""
    waits: bool = False
    """For the trunk's outputs."""

    def run(self, refs: dict[str, Ref]) -> Run:
        tag, numbers = (TAG, self.call.life, self.call.attempt, self.batch), {"slot": self.slot, "batch": self.batch}
        return Run("front_evaluate", {"local": self.call.local, **refs}, tag, {**numbers}, {"outputs": OUTPUTS})

    def step(self, event: Event) -> list[Command]:
        at = (self.call.life, self.call.attempt)
        match event:
            case Ran(tag, refs) if tag == (TAG, *at, self.batch) and "rows" in refs:
                self.outputs, self.waits = OUTPUTS, True
                return [Send(self.trunk, HeldRows(*at, self.batch, refs["rows"]), once=True)]
            case Delivered(_, HeldOutputs(life, attempt, batch, features)) if (life, attempt, batch) == (*at, self.batch) and self.waits:
                self.batch, self.waits = self.batch + 1, False
                return [self.run({"features": features, "outputs": OUTPUTS})]
            case Ran(tag, _, numbers) if tag == (TAG, *at, self.batch):
                self.outputs = None
                return [Send(self.trunk, Evaluated(*at, numbers))]
            case Failed(tag, why) if tag == (TAG, *at, self.batch):
                return [Send(self.trunk, Evaluated(*at, why=why or "it failed"))]
        return []

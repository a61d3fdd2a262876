"""One attempt at one step of `fcddt` at the trunk, from the fronts' first pieces to the last gradient that they get."""

from __future__ import annotations

import math
from collections.abc import Iterable

from msgspec import Struct, field

from fog_common.runtime.machine import Command, Delivered, Event, OpCompleted, OpParams, Ref, Send, Waiting
from fog_learning.methods.fcddt.messages import (
    Backward,
    CutGradient,
    Forward,
    FrontActivations,
    Loan,
    TailGradient,
    TrunkOutputs,
)
from fog_learning.methods.fcddt.micro_batches import Inbox, MicroBatches
from fog_learning.methods.fcddt.plan import MAX_MICRO_BATCHES, Plan


class TrunkPass(Struct):
    """Joins the fronts' pieces into micro-batches, and takes each through the trunk and the stages and back.

    A front with fewer rows than there are micro-batches takes part in the last ones. So no front gets its last
    gradient, and none takes a local step, while the step may still be repeated.
    """

    plan: Plan
    micro_batches: MicroBatches
    fronts: dict[int, str]
    examples: dict[int, int]
    labels: dict[int, int]
    """The task, the batch size and the labels that count, by slot."""
    weights: dict[str, Ref]
    borrowers: tuple[str, ...]
    """The stages that owe the gradient of tied weights."""
    next_step: int
    """See `CutGradient`."""
    tail_gradients: Inbox = field(default_factory=Inbox)
    losses: dict[str, float] = {}
    is_done: bool = False

    def begin(self, max_pieces: int, pieces: Iterable[FrontActivations]) -> list[Command]:
        count = min(max_pieces, max(self.examples.values()))
        passes = self.micro_batches
        passes.inputs.sizes = [sum(rows >= count - index for rows in self.examples.values()) for index in range(count)]
        self.tail_gradients.sizes = passes.inputs.sizes
        passes.gradients.sizes = [1] * (count - 1) + [1 + len(self.borrowers)]
        passes.window = MAX_MICRO_BATCHES if self._computes_loss else passes.window
        for piece in pieces:
            self._receive(piece)
        return self._due_commands()

    def _receive(self, message: FrontActivations) -> None:
        index = message.piece + self._first_index(message.slot)
        self.micro_batches.inputs.put(index, {f"rows{message.slot}": message.activations})

    @property
    def loss(self) -> float:
        return math.fsum(self.losses.values())

    def step(self, event: Event) -> list[Command]:
        passes, stages = self.micro_batches, self.plan.stage_tasks
        match event:
            case Delivered(sender, FrontActivations(passes.key, slot) as message):
                if self.fronts.get(slot) == sender:
                    self._receive(message)
            case Delivered(sender, TailGradient(passes.key, slot, piece, gradient, loss)):
                if self.fronts.get(slot) == sender:
                    self.tail_gradients.put(piece + self._first_index(slot), {f"heads{slot}": gradient})
                    self.losses[f"{slot}.{piece}"] = loss
            case Delivered(sender, Forward(passes.key, index, _, tensors)):
                return self._send_to_tails(index, tensors) if self.plan.u_shaped and sender in stages[-1:] else []
            case Delivered(sender, Backward(passes.key, index, tensors, loss)):
                if sender in stages[:1]:
                    passes.gradients.put(index, tensors)
                    self.losses[str(index)] = loss
            case Delivered(sender, Loan(passes.key, gradient)) if sender in self.borrowers:
                passes.gradients.put(passes.count - 1, {f"borrowed{stages.index(sender)}": gradient})
            case OpCompleted(("forward" | "backward" as kind, *op_key, int(index)), refs, metrics) if (
                tuple(op_key) == passes.key
            ):
                if "loss" in metrics:
                    self.losses[str(index)] = metrics["loss"]
                return self._send_gradients(index, refs) if kind == "backward" else self._send_forward(index, refs)
            case _:
                return []
        return self._due_commands()

    def waiting(self, since: float) -> Waiting | None:
        passes = self.micro_batches
        number, held = passes.key[1], passes.inputs.taken - passes.gradients.taken
        inboxes = [(passes.inputs, "rows", "activations")] if self._computes_loss or not held else []
        inboxes += [(self.tail_gradients, "heads", "head gradients")] if self.plan.u_shaped else []
        for inbox, prefix, subject in inboxes:
            slots, arrived = self._rows(inbox.taken), inbox.refs.get(inbox.taken, ())
            if missing := tuple(self.fronts[slot] for slot in slots if f"{prefix}{slot}" not in arrived):
                return Waiting(f"{subject} of step {number}", len(arrived), len(slots), missing, since)
        stages = self.plan.stage_tasks
        return Waiting(f"the gradients of step {number}", since=since, who=stages) if stages else None

    @property
    def _computes_loss(self) -> bool:
        return not self.plan.stage_tasks and not self.plan.u_shaped

    def _first_index(self, slot: int) -> int:
        return max(0, self.micro_batches.count - self.examples[slot])

    def _rows(self, index: int) -> dict[int, int]:
        """Return the rows that each slot has in a micro-batch, as `torch.tensor_split` divides its batch."""
        count = self.micro_batches.count
        return {
            slot: len(range(index - first, rows, count - first))
            for slot, rows in self.examples.items()
            if (first := self._first_index(slot)) <= index < count
        }

    def _due_commands(self) -> list[Command]:
        passes, stages = self.micro_batches, self.plan.stage_tasks
        commands: list[Command] = []
        while self.tail_gradients.is_ready:
            index, refs = self.tail_gradients.take()
            if stages:
                commands.append(Send(stages[-1], Backward(passes.key, index, refs)))
            else:
                passes.gradients.put(index, refs)
        for kind, index, refs in passes.due():
            params: OpParams = {"part": 1, "total": sum(self.labels.values())}
            params |= {f"examples{slot}": rows for slot, rows in self._rows(index).items()}
            if kind == "backward":
                commands.append(passes.op("trunk_backward", kind, index, refs, params))
            else:
                if index + 1 == passes.count:  # the op checks what the fronts have claimed
                    params |= {f"labels{slot}": count for slot, count in self.labels.items()}
                name, tag = ("trunk_step", "backward") if self._computes_loss else ("trunk_forward", kind)
                commands.append(passes.op(name, tag, index, refs | self.weights, params))
        return commands

    def _send_forward(self, index: int, refs: dict[str, Ref]) -> list[Command]:
        key, stages = self.micro_batches.key, self.plan.stage_tasks
        if not stages:
            return self._send_to_tails(index, refs)
        rows = self._rows(index) if self.plan.u_shaped else {}
        forward = Forward(
            key, index, self.micro_batches.count, {"rows0": refs["rows0"]}, sum(self.labels.values()), rows
        )
        sends: list[Command] = [Send(stages[0], forward, once=True)]
        if not self.plan.u_shaped:
            sends.append(Send(stages[-1], Backward(key, index, {"labels": refs["labels"]}), once=True))
        return sends

    def _send_to_tails(self, index: int, refs: dict[str, Ref]) -> list[Command]:
        key, total = self.micro_batches.key, sum(self.labels.values())
        return [
            # One-time bytes of another node cannot be passed on as such.
            Send(
                self.fronts[slot],
                TrunkOutputs(key, index - self._first_index(slot), refs[f"features{slot}"], total),
                once=not self.plan.stage_tasks,
            )
            for slot in self._rows(index)
        ]

    def _send_gradients(self, index: int, refs: dict[str, Ref]) -> list[Command]:
        key, total = self.micro_batches.key, sum(self.labels.values())
        self.is_done = index + 1 == self.micro_batches.count
        return [
            Send(
                self.fronts[slot],
                CutGradient(key, index - self._first_index(slot), refs[f"cut{slot}"], self.next_step, total),
                once=True,
            )
            for slot in self._rows(index)
            if not self.plan.is_front_frozen
        ]

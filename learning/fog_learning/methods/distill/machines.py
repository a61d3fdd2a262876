"""The server and the trainer of distillation: those of a star, whose `weights` are a consensus."""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from fog_common.runtime.machine import Cancel, Command, Event, Handle, Ref, Run, Tag
from fog_learning.protocols.star.messages import Update
from fog_learning.protocols.star.server import Server
from fog_learning.protocols.star.trainer import Called, Trainer


class ConsensusServer(Server, kw_only=True):
    rows: int
    """Public rows of a turn; 0: the outputs are per label."""
    temperature: float
    """0: the consensus is the plain mean."""

    def step(self, event: Event, now: float) -> list[Command]:
        return [self._own(command) if isinstance(command, Run) else command for command in super().step(event, now)]

    def _own(self, run: Run) -> Run:
        if run.op == "init":
            return Run("first_consensus", {}, run.tag)
        if run.op == "mean":
            assert self.weights is not None
            return Run("next_consensus", {**run.refs, "before": self.weights}, run.tag, {"rows": self.rows, "temperature": self.temperature})
        return run

    def _add(self, update: Update, n: float, index: int) -> Run:
        run, numbers = super()._add(update, n, index), {"slot": update.slots.members[0], "rows": self.rows}
        return replace(run, op="add_outputs", refs={name: run.refs[name] for name in ("sum", "add")}, numbers=numbers)


DIGESTING: Final = "learning from the consensus"


class Student(Trainer):
    """Keeps its model, and learns from the consensus before it evaluates or trains."""

    def own_model(self, shared: Ref | None) -> Run | None:
        return None if shared is None or self.grown is None else self._digest(shared, self.grown, ())

    def _work(self, call: Called, model: Ref) -> list[Command]:
        """The digested model is not state: a round that is called again digests its own consensus."""
        number, runs = call.round.number, [run for run in super()._work(call, model) if isinstance(run, Run)]
        digested = Handle(f"digested{number}")
        first = replace(self._digest(model, self.using, (DIGESTING, number)), into={"own": digested})
        return [first, *(replace(run, refs={"weights": digested} if run.tag[0] == "scored" else {**run.refs, "model": digested}) for run in runs)]

    def _digest(self, consensus: Ref, state: Ref | None, tag: Tag) -> Run:
        assert self.ops
        return Run("digest", {"weights": consensus} | ({} if state is None else {"own": state}), tag, {"slot": self.slot, **self.ops.numbers})

    def _failed(self, what: str, why: str, now: float) -> list[Command]:
        assert self.doing is not None
        return [Cancel(("scored", self.doing.round.number)), *super()._failed(what, why, now)]

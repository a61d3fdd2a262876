"""The trainer of distillation: that of a star, which keeps its model and learns from the consensus before it rates or trains."""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from fog_common.runtime.machine import Cancel, Command, Handle, Ref, Run, Tag
from fog_learning.protocols.star.trainer import Called, Trainer

DIGESTING: Final = "learning from the consensus"


class Student(Trainer):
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

"""The server and the trainer of distillation: those of a star, whose `weights` are a consensus."""

from __future__ import annotations

from typing import Final

from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from fog_common.runtime.machine import Cancel, Command, Handle, OpNumbers, Ref, Run, Started, Tag
from fog_learning.protocols.star.messages import Update
from fog_learning.protocols.star.server import Server
from fog_learning.protocols.star.server_channel import ServerEvent
from fog_learning.protocols.star.trainer import Trainer
from fog_learning.protocols.star.trainer_channel import Called


class ConsensusServer(Server, kw_only=True):
    """Adds up outputs in place of weights, and makes the next consensus of them by the op `next_consensus`."""

    rows: int
    """Public rows of a turn; 0: the outputs are per label."""
    temperature: float
    """0: the consensus is the plain mean."""
    regression: bool | UnsetType = UNSET

    @property
    def _form(self) -> OpNumbers:
        """What an update must be like."""
        return {"rows": self.rows, **({"regression": 1} if self.regression else {})}

    def _step(self, event: ServerEvent, now: float) -> list[Command]:
        if not isinstance(event, Started):
            return super()._step(event, now)
        self._meet(event.roster)
        self.since = now
        return [Run("first_consensus", {}, ("init",))]

    def _add(self, update: Update, n: float, index: int) -> Run:
        assert update.weights is not None
        slot = update.slots.members[0]
        tag, numbers = ("added", self.round, index, slot), {"slot": slot, **self._form}
        if not self.rules.streams:  # the op only checks the update, which is kept until the round closes
            self.tally.answers[index].weights = update.weights
            return Run("add_outputs", {"add": update.weights}, tag, numbers)
        self.tally.sum = Handle(f"sum{self.round}")
        return Run("add_outputs", {"sum": self.tally.sum, "add": update.weights}, tag, numbers, {"sum": self.tally.sum})

    def _merging(self) -> list[Command]:
        assert self.weights is not None
        refs: dict[str, Ref] = {"before": self.weights, **({} if self.tally.sum is None else {"sum": self.tally.sum})}
        numbers: OpNumbers = {**self._form, "temperature": self.temperature}
        if not self.rules.streams:
            kept = [answer.weights for answer in self.tally.good() if answer.weights is not None]
            refs |= {f"add{i}": outputs for i, outputs in enumerate(kept)}
            numbers |= {"rule": self.rules.rule, "byzantine": self.rules.byzantine or 0, "updates": len(kept)}
        return [Run("next_consensus", refs, ("weights", self.round), numbers)]


DIGESTING: Final = "learning from the consensus"


class Student(Trainer):
    """Keeps its model, and learns from the consensus before it evaluates or trains."""

    def own_model(self, shared: Ref | None) -> Run | None:
        return None if shared is None or self.grown is None else self._digest(shared, self.grown, ())

    def _work(self, call: Called, model: Ref) -> list[Command]:
        """The digested model is not state: a round that is called again digests its own consensus."""
        assert self.ops
        number, self.using = call.round.number, self.own_before(call.round.number)
        digest = self._digest(model, self.using, (DIGESTING, number))
        digested = Handle(f"digested{number}")
        commands: list[Command] = [replace(digest, into={"own": digested})]
        if call.round.rate or not call.round.train:
            commands.append(Run(self.ops.rate, {"weights": digested}, ("scored", number), self._numbers))
        return [*commands, *(self._train(call.round, {**digest.refs, "model": digested}) if call.round.train else ())]

    def _digest(self, consensus: Ref, state: Ref | None, tag: Tag) -> Run:
        assert self.ops
        return Run("digest", {"weights": consensus} | ({} if state is None else {"own": state}), tag, {"slot": self.slot, **self.ops.numbers})

    def _failed(self, what: str, why: str, now: float) -> list[Command]:
        assert self.doing is not None
        return [Cancel(("scored", self.doing.round.number)), *super()._failed(what, why, now)]

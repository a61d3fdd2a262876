"""The server of distillation: that of a star, whose `weights` are a consensus. Only its three ops differ."""

from __future__ import annotations

from msgspec.structs import replace

from fog_common.runtime.machine import Command, Event, Run
from fog_learning.protocols.star.messages import Update
from fog_learning.protocols.star.server import Server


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

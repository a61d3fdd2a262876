"""The state of the trunk of fcddt: what a Save holds, and what it tells a person."""

from __future__ import annotations

from typing import Literal

from msgspec import field

from fog_common.runtime.machine import (
    Handle,
    Machine,
    Numbers,
    Ref,
    Waiting,
)
from fog_learning.core.ledger import Ledger
from fog_learning.methods.fcddt.messages import FrontRows, Heads, Local, NoStep, Plan
from fog_learning.protocols.rounds.sums import Sums


class TrunkState(Machine):
    plan: Plan
    ledger: Ledger
    phase: Literal["starting", "idle", "rows", "computing", "heads", "locals", "applying", "ending"] = "starting"
    life: str = ""
    number: int = 1
    """The running step, from 1."""
    attempt: int = 0
    local: Ref | None = None
    trunk: Ref | None = None
    opt: Ref | None = None
    fronts: dict[str, int] = field(default_factory=dict)
    """Live fronts: task -> slot."""
    active: dict[int, str] = field(default_factory=dict)
    """Fronts that have the weights and take part: slot -> task."""
    rows: dict[int, dict[int, FrontRows]] = field(default_factory=dict)
    """step -> slot -> received rows, for the running step and, with a frozen front, the next."""
    chosen: list[int] = field(default_factory=list)
    """Slots whose rows make up the step, in order."""
    examples: dict[int, int] = field(default_factory=dict)
    """slot -> rows of the step, for the chosen slots."""
    micro_batches: int = 1
    """Ops that compute the step."""
    backwards: list[Handle] = field(default_factory=list)
    """The output `grads` of those that have ended."""
    graph: Handle | None = None  # the host drops values that no state names
    heads: dict[int, Heads] = field(default_factory=dict)
    locals: dict[int, Local] = field(default_factory=dict)
    troubled: dict[int, str] = field(default_factory=dict)
    sums: Sums = field(default_factory=Sums)
    loss: float = 0.0
    weights: Ref | None = None
    since: float = 0.0

    def waiting(self, now: float) -> Waiting | None:
        who: list[int] = []
        match self.phase:
            case "idle":
                return Waiting("fronts", 0, 1, (), self.since)
            case "rows":
                received = self.rows.get(self.number, {})
                who = [slot for slot in self.active if slot not in received]
                return Waiting(f"activations of step {self.number}", len(received), self.plan.chosen(len(self.active)), self._names(who), self.since)
            case "heads":
                who = [slot for slot in self.chosen if slot not in self.heads]
                return Waiting(f"head gradients of step {self.number}", len(self.heads), len(self.chosen), self._names(who), self.since)
            case "locals":
                what = "weights" if self.plan.own else "gradients"
                who = [slot for slot in self.chosen if slot not in self.locals]
                return Waiting(f"front {what} of step {self.number}", len(self.locals), len(self.chosen), self._names(who), self.since)
        return None

    def progress(self) -> int:
        return min(1 + (self.number - 1) // self.plan.round_steps, self.ledger.rounds)

    def figures(self) -> Numbers:
        return self.ledger.numbers

    def _names(self, slots: list[int]) -> tuple[str, ...]:
        return tuple(self.active[slot] for slot in slots if slot in self.active)

    def _at(self) -> tuple[str, int, int]:
        return self.life, self.number, self.attempt

    def _is_at(self, at: list[str | int]) -> bool:
        return tuple(at) == self._at()

    def _is_now(self, message: Heads | Local | NoStep, sender: str) -> bool:
        return (message.life, message.number, message.attempt) == self._at() and self.active.get(message.slot) == sender

    def _clear(self, now: float) -> None:
        self.rows = {number: rows for number, rows in self.rows.items() if number == self.number}
        self.chosen, self.heads, self.locals, self.backwards, self.graph = [], {}, {}, [], None
        self.since = now

    def _until(self) -> int:
        """Last step that the fronts may forward: with a frozen front one ahead, but never beyond the round, whose Save holds no activations."""
        return self.number + 1 if self.plan.frozen and self.number % self.plan.round_steps else self.number

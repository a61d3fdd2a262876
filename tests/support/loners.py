"""A method whose nodes share nothing: each trains a model of its own, and a root counts the rounds."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from msgspec import Struct, field

from fog_common.runtime.machine import (
    Cast,
    Command,
    Delivered,
    Event,
    Finish,
    Joined,
    Left,
    Machine,
    Peer,
    Ran,
    Ref,
    Rewound,
    RoundRecord,
    Run,
    Save,
    Send,
    Started,
)
from fog_learning.core.method import Method, OwnKind, Role, ledger_of
from fog_learning.core.op_table import rows
from fog_learning.core.registry import METHODS
from fog_learning.core.round_log import Ledger
from fog_learning.job.sections import JobFile
from support.extension import offer

STEPS = 3


class Plan(Struct, frozen=True, forbid_unknown_fields=True):
    own: OwnKind = "held"


class Go(Struct, frozen=True, tag="Go"):
    round: int


class Done(Struct, frozen=True, tag="Done"):
    round: int


class Counter(Machine):
    ledger: Ledger
    live: set[str] = field(default_factory=set)
    done: set[str] = field(default_factory=set)

    def step(self, event: Event, now: float) -> list[Command]:
        match event:
            case Started(roster) | Rewound(_, roster):
                self.live = {peer.task for peer in roster if peer.slot >= 0}
                return [] if self.ledger.over else [Cast("loner", Go(self.ledger.round or self.ledger.open()))]
            case Joined(peer):
                self.live.add(peer.task)
                return [Send(peer.task, Go(self.ledger.round))]
            case Left(peer):
                self.live.discard(peer.task)
            case Delivered(sender, Done(number)) if number == self.ledger.round:
                self.done.add(sender)
        if self.ledger.over or not self.done or self.live - self.done:
            return []
        self.done, self.ledger.over = set(), self.ledger.last
        saved = [*self.ledger.close(RoundRecord(self.ledger.round, now)), Save(self.ledger.round)]
        return [*saved, Finish() if self.ledger.over else Cast("loner", Go(self.ledger.open()))]

    def stop(self, why: str, roster: tuple[Peer, ...], now: float) -> list[Command]:
        return [Finish()]


class Loner(Machine):
    slot: int
    derives: bool
    weights: Ref | None = None
    at: int = 0

    def step(self, event: Event, now: float) -> list[Command]:
        match event:
            case Delivered(_, Go(number)) if number <= self.at:
                return [Send("counter", Done(number))]
            case Delivered(_, Go(number)):
                return [Run("init", {}, ("first", number))] if self.weights is None else [self._train(self.weights, number)]
            case Ran(("first", int(number)), refs):
                return [self._train(refs["weights"], number)]
            case Ran(("trained", int(number)), refs) if number > self.at:
                self.weights, self.at = refs["weights"], number
                return [Save(number), Send("counter", Done(number))]
        return []

    def _train(self, weights: Ref, number: int) -> Run:
        return Run("train", {"weights": weights}, ("trained", number), {"slot": self.slot, "round": number, "steps": STEPS})

    def own_model(self, shared: Ref | None) -> Ref | Run | None:
        """derives: one round more."""
        return self._train(self.weights, self.at + 1) if self.derives and self.weights else self.weights


def build(job: JobFile, plan: Any, peer: Peer) -> Machine:
    return Loner(slot=peer.slot, derives=plan.own == "derived") if peer.slot >= 0 else Counter(ledger=ledger_of(job))


def own(plan: Any) -> OwnKind:
    kind: OwnKind = plan.own
    return kind


METHOD = Method(
    name="loners",
    title="Each node alone",
    source="the tests",
    plan=Plan,
    roles=(
        Role("counter", Counter, "free", talks_to=("loner",), casts_to=("loner",), stateful=True),
        Role("loner", Loner, "slot", talks_to=("counter",), copies=4),
    ),
    messages=(Go, Done),
    ops=rows("init", "train"),
    root="counter",
    build=build,
    sections=("data", "train", "evaluation"),
    gives_model=False,
    models_differ=True,
    own=own,
)


@pytest.fixture
def loners(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """The method is allowed in this process."""
    offer(tmp_path / "offered", monkeypatch, "loners", Path(__file__), "METHOD")
    with METHODS.allowed(["loners"]):
        yield


def spec(rounds: int = 2, **more: Any) -> dict[str, Any]:
    """A job on the digits."""
    base = {"name": "alone", "method": {"name": "loners"}, "model": {"name": "mlp", "hidden": [8]}, "evaluation": {"where": "none"}}
    return base | {"train": {"rounds": rounds}} | more

"""A minimal plug-in method in which each node trains alone, for tests of jobs that end with personalised models.

Its two state machines get events and return commands. `RoundCounter` is the root, the task that opens and closes the
rounds. A `LocalTrainer` runs for each slot (a numbered part of the training data), and never sends its weights. It asks
for ops, which are tensor computations, by name. The roster is the list of live tasks.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from msgspec import Struct, field

from fog_common.runtime.machine import (
    Broadcast,
    Command,
    Delivered,
    Event,
    Finish,
    Joined,
    Left,
    Machine,
    OpCompleted,
    Peer,
    Ref,
    Restored,
    RoundRecord,
    RunOp,
    SaveCheckpoint,
    Send,
    Started,
)
from fog_learning.core.method import Method, PersonalisationKind, Role, round_log_of
from fog_learning.core.op_table import ops_named
from fog_learning.core.registry import METHODS
from fog_learning.core.round_log import RoundLog
from fog_learning.job.sections import JobFile
from support.extension import install_method

STEPS = 3


class Plan(Struct, frozen=True, forbid_unknown_fields=True):
    """The method's section of a job file."""

    own: PersonalisationKind = "held"
    """Whether a trainer already holds its personalised model at the end (`held`), or computes it then (`derived`)."""


class Go(Struct, frozen=True, tag="Go"):
    round: int


class Done(Struct, frozen=True, tag="Done"):
    round: int


class RoundCounter(Machine):
    """Opens each round with `Go`, and closes it once every live trainer is `Done`."""

    round_log: RoundLog
    live: set[str] = field(default_factory=set)
    done: set[str] = field(default_factory=set)

    def step(self, event: Event, now: float) -> list[Command]:
        match event:
            case Started(roster) | Restored(_, roster):
                self.live = {peer.task for peer in roster if peer.slot >= 0}
                if self.round_log.over:
                    return []
                return [Broadcast("loner", Go(self.round_log.round or self.round_log.open()))]
            case Joined(peer):
                self.live.add(peer.task)
                return [Send(peer.task, Go(self.round_log.round))]
            case Left(peer):
                self.live.discard(peer.task)
            case Delivered(sender, Done(round_number)) if round_number == self.round_log.round:
                self.done.add(sender)
        if self.round_log.over or not self.done or self.live - self.done:
            return []
        self.done = set()
        self.round_log.over = self.round_log.is_last_round
        saved = [*self.round_log.close(RoundRecord(self.round_log.round, now)), SaveCheckpoint(self.round_log.round)]
        if self.round_log.over:
            return [*saved, Finish()]
        return [*saved, Broadcast("loner", Go(self.round_log.open()))]

    def stop(self, reason: str, roster: tuple[Peer, ...], now: float) -> list[Command]:
        return [Finish()]


class LocalTrainer(Machine):
    slot: int
    derives: bool
    weights: Ref | None = None
    at: int = 0
    """The last round that it has trained."""

    def step(self, event: Event, now: float) -> list[Command]:
        match event:
            case Delivered(_, Go(round_number)) if round_number <= self.at:
                return [Send("counter", Done(round_number))]
            case Delivered(_, Go(round_number)):
                if self.weights is None:
                    return [RunOp("init", {}, ("first", round_number))]
                return [self._train(self.weights, round_number)]
            case OpCompleted(("first", int(round_number)), refs):
                return [self._train(refs["weights"], round_number)]
            case OpCompleted(("trained", int(round_number)), refs) if round_number > self.at:
                self.weights = refs["weights"]
                self.at = round_number
                return [SaveCheckpoint(round_number), Send("counter", Done(round_number))]
        return []

    def _train(self, weights: Ref, round_number: int) -> RunOp:
        return RunOp(
            "train",
            {"weights": weights},
            ("trained", round_number),
            {"slot": self.slot, "round": round_number, "steps": STEPS},
        )

    def personalised_model(self, shared: Ref | None) -> Ref | RunOp | None:
        """Return the weights, or with `derives` an op that trains them for one more round."""
        return self._train(self.weights, self.at + 1) if self.derives and self.weights else self.weights


def build(job: JobFile, plan: Any, peer: Peer) -> Machine:
    if peer.slot >= 0:
        return LocalTrainer(slot=peer.slot, derives=plan.own == "derived")
    return RoundCounter(round_log=round_log_of(job))


def personalised_kind(plan: Any) -> PersonalisationKind:
    kind: PersonalisationKind = plan.own
    return kind


METHOD = Method(
    name="loners",
    title="Each node alone",
    source="the tests",
    plan=Plan,
    roles=(
        Role("counter", RoundCounter, "free", talks_to=("loner",), casts_to=("loner",), stateful=True),
        Role("loner", LocalTrainer, "slot", talks_to=("counter",), copies=4),
    ),
    messages=(Go, Done),
    ops=ops_named("init", "train"),
    root="counter",
    build=build,
    sections=("data", "train", "evaluation"),
    gives_model=False,
    models_differ=True,
    own=personalised_kind,
)


@pytest.fixture
def loners(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Install the method, and allow this process to load it."""
    install_method(tmp_path / "offered", monkeypatch, "loners", Path(__file__), "METHOD")
    with METHODS.allow_temporarily(["loners"]):
        yield


def spec(rounds: int = 2, **more: Any) -> dict[str, Any]:
    """Return a job of this method on the bundled digits. `more` replaces its top-level keys."""
    base = {
        "name": "alone",
        "method": {"name": "loners"},
        "model": {"name": "mlp", "hidden": [8]},
        "evaluation": {"where": "none"},
    }
    return base | {"train": {"rounds": rounds}} | more

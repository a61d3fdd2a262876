"""A root without the job's Learner gets its first weights from a trainer, whatever is lost or wrong."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec import UNSET

from fog_common.runtime.machine import (
    Blob,
    Command,
    Delivered,
    Finish,
    Joined,
    Left,
    Machine,
    OpCompleted,
    OpFailed,
    Peer,
    RunOp,
    SaveCheckpoint,
    Send,
    Started,
    TimerFired,
)
from fog_learning.core.registry import plan_of
from fog_learning.protocols.rounds.first_weights import ANSWER_TIMEOUT_S, INIT_TAG, AskFirstWeights, FirstWeights
from fog_learning.validation.job_reader import job_from

PROTOCOLS: dict[str, dict[str, Any]] = {
    "star": {},
    "compressed": {"compression": {"up": "float16"}},
    "buffered": {"rounds": {"mode": "async", "buffer": 2}},
    "tree": {"method": {"name": "fog"}},
}
SERVER = Peer("server", "server", -1, "cloud", "cloud", "cloud", 1)
TRAINERS = [Peer(f"trainer-{slot}", "trainer", slot, f"node-{slot}", "home", "edge", 1) for slot in range(5)]
WEIGHTS, OTHERS = Blob("a" * 64, 8), Blob("b" * 64, 8)


def build(peer: Peer, **keys: Any) -> Machine:
    job = job_from(
        {
            "name": "a",
            "method": {"name": "fedavg"},
            "learner": {"import": "a:B"},
            "evaluation": {"where": "none"},
            **keys,
        }
    )
    method, plan = plan_of(job)
    return method.build(job, plan, peer)


def asked(commands: list[Command]) -> list[str]:
    return [command.to for command in commands if isinstance(command, Send) and command.message == AskFirstWeights()]


def runs(commands: list[Command]) -> list[dict[str, Any]]:
    return [command.refs for command in commands if isinstance(command, RunOp)]


@pytest.fixture(params=PROTOCOLS)
def keys(request: pytest.FixtureRequest) -> dict[str, Any]:
    return PROTOCOLS[request.param]


@pytest.fixture
def root(keys: dict[str, Any]) -> Machine:
    root = build(SERVER, **keys)
    commands = root.step(Started((SERVER, *reversed(TRAINERS))), 0.0)
    assert (asked(commands), runs(commands)) == (["trainer-0"], [])
    return root


def test_initial_weights_are_checked_and_the_request_is_not_checkpointed(root: Any):
    waiting = root.waiting(1.0)
    assert (waiting.what, waiting.who) == ("the initial weights from a node with data", ("trainer-0",))
    assert root.step(Delivered("trainer-1", FirstWeights(OTHERS)), 1.0) == [], "it was not asked"
    assert runs(root.step(Delivered("trainer-0", FirstWeights(WEIGHTS)), 1.0)) == [{"first": WEIGHTS}]
    assert root.step(Delivered("trainer-0", FirstWeights(WEIGHTS)), 1.0) == []
    assert SaveCheckpoint(0) in root.step(
        OpCompleted(INIT_TAG, {"weights": WEIGHTS, "reference": WEIGHTS}, {"bytes": 8.0, "digest": 5.0}), 2.0
    )
    assert root.first_weights is UNSET
    assert not runs(root.step(Delivered("trainer-0", FirstWeights(OTHERS)), 3.0))
    assert root.weights == WEIGHTS


def test_a_new_instance_is_asked_again_and_a_lost_trainer_is_replaced(root: Machine):
    assert asked(root.step(Left(TRAINERS[0], in_order=True), 1.0)) == []
    assert asked(root.step(Joined(TRAINERS[0]), 1.0)) == ["trainer-0"]
    assert asked(root.step(Joined(TRAINERS[3]), 1.0)) == []
    assert [asked(root.step(Left(peer), 2.0)) for peer in TRAINERS] == [
        ["trainer-1"],
        ["trainer-2"],
        ["trainer-3"],
        ["trainer-4"],
        [],
    ]
    assert asked(root.step(Joined(TRAINERS[2]), 3.0)) == ["trainer-2"]


def test_a_silent_trainer_does_not_hold_up_the_job_and_a_slow_one_still_counts(root: Machine):
    assert asked(root.step(TimerFired(), ANSWER_TIMEOUT_S - 1)) == []
    assert asked(root.step(TimerFired(), ANSWER_TIMEOUT_S)) == ["trainer-1"]
    assert runs(root.step(Delivered("trainer-1", FirstWeights(OTHERS)), 200.0)) == [{"first": OTHERS}]
    assert runs(root.step(Delivered("trainer-0", FirstWeights(WEIGHTS)), 200.0)) == []
    assert runs(root.step(OpFailed(INIT_TAG, "NaN"), 201.0)) == [{"first": WEIGHTS}]


def test_three_unusable_answers_fail_the_job_with_the_first_reason(root: Machine):
    root.step(Delivered("trainer-0", FirstWeights(WEIGHTS)), 1.0)
    assert asked(root.step(OpFailed(INIT_TAG, "'w' holds NaN"), 1.0)) == ["trainer-1"]
    assert asked(root.step(Delivered("trainer-1", FirstWeights(reason="no")), 1.0)) == ["trainer-2"]
    (end,) = root.step(Delivered("trainer-2", FirstWeights(reason="no")), 1.0)
    assert isinstance(end, Finish)
    assert end.why.startswith("creating the initial weights failed")
    assert end.why.endswith("trainer-0: its weights were refused: 'w' holds NaN")


def test_the_job_fails_when_its_only_trainer_has_no_weights(keys: dict[str, Any]):
    root = build(SERVER, **keys)
    root.step(Started((SERVER, TRAINERS[0])), 0.0)
    (end,) = root.step(Delivered("trainer-0", FirstWeights(reason="it\x1b[2J raised")), 1.0)
    assert isinstance(end, Finish)
    assert "raised" in end.why and "\x1b" not in end.why


def test_a_root_that_evaluates_asks_nobody(keys: dict[str, Any]):
    commands = build(SERVER, **keys, evaluation={}).step(Started((SERVER, *TRAINERS)), 0.0)
    assert (asked(commands), runs(commands)) == ([], [{}])


def test_a_trainer_answers_only_the_root(keys: dict[str, Any]):
    trainer = build(TRAINERS[0], **keys)
    assert trainer.step(Delivered("trainer-1", AskFirstWeights()), 0.0) == []
    (run,) = trainer.step(Delivered("server", AskFirstWeights()), 0.0)
    assert isinstance(run, RunOp) and run.op == "init"
    assert trainer.step(OpCompleted(run.tag, {"weights": WEIGHTS}), 0.0) == [
        Send("server", FirstWeights(WEIGHTS), latest=True)
    ]
    assert trainer.step(OpFailed(run.tag, "no"), 0.0) == [Send("server", FirstWeights(reason="no"), latest=True)]

"""fedavg: the trainer step by step, branches of weights, and the plan."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from fog_common.errors import ConfigError
from fog_common.runtime.checkpoints.spool import MAX_SPOOLED_IN_FLIGHT
from fog_common.runtime.machine import (
    Blob,
    Delivered,
    Handle,
    Joined,
    OpCompleted,
    OpFailed,
    RunOp,
    SaveCheckpoint,
    Send,
    SetTimer,
    Started,
    TimerFired,
)
from fog_common.runtime.ref_traversal import refs_in
from fog_common.wire.control.slots import Slots
from fog_learning.core.registry import METHODS
from fog_learning.core.round_settings import StarSettings
from fog_learning.job.sections import JobFile, Stragglers
from fog_learning.protocols.offload.sharing.sharer import SampleSharer
from fog_learning.protocols.star.messages import NoUpdate, RoundCall, Update
from fog_learning.protocols.star.server import Server
from fog_learning.protocols.star.trainer import Trainer, TrainerOps
from fog_learning.validation.job_reader import resolve_method
from support.fedavg_steps import ADA, BOB, BRANCH, CYD, SERVER, command_names, job, started_server, update

# -- the trainer, step by step ---------------------------------------------------------------


def trainer(**options: Any) -> Trainer:
    the_job = job(**options)
    method, plan = resolve_method(the_job)
    machine = method.build(the_job, plan, ADA)
    assert isinstance(machine, Trainer)
    machine.step(Started((SERVER, ADA)), 0.0)
    return machine


TRAINED = OpCompleted(("trained", 1), {"weights": Handle("h1")}, {"examples": 12, "loss": 0.5})


def test_a_trainer_answers_the_caller_and_keeps_the_update_until_the_root_checkpoints_it() -> None:
    machine = trainer()
    (run,) = machine.step(Delivered("server", RoundCall(1, Blob("w0", 4))), 1.0)
    assert isinstance(run, RunOp)
    assert run.numbers == {"slot": 0, "layers": "", "round": 1, "steps": 10, "prox_mu": 0.0}
    send, _ = machine.step(TRAINED, 2.0)
    assert send == Send(
        "server", Update(1, Handle("h1"), 12, Slots.of(0), {"loss": 0.5}), keep=1, newest=MAX_SPOOLED_IN_FLIGHT
    )


def test_a_trainer_holds_neither_a_large_model_nor_its_update() -> None:
    machine, model = trainer(), Blob("w0", 100_000_000)
    (run,) = machine.step(Delivered("server", RoundCall(1, model)), 1.0)
    assert run.refs == {"weights": model} and run.numbers["consume"] and model not in refs_in(machine)
    send, _ = machine.step(TRAINED, 2.0)
    assert send.keep is None and not refs_in(machine)


@pytest.mark.parametrize(
    "state",
    [
        {"late_policy": "accept"},
        {"plan": StarSettings(layers=["f1"])},
        {"sharer": SampleSharer(0)},
        {"ops": TrainerOps(keeps=True)},
    ],
)
def test_an_update_that_cannot_be_recomputed_is_checkpointed_before_it_is_sent(state: dict[str, Any]) -> None:
    machine = msgspec.structs.replace(trainer(), **state)
    machine.step(Delivered("server", RoundCall(1, Blob("w0", 4))), 1.0)
    assert [type(command) for command in machine.step(TRAINED, 2.0)[:2]] == [SaveCheckpoint, Send]


def test_a_method_names_the_ops_of_its_trainers() -> None:
    machine = msgspec.structs.replace(trainer(), ops=TrainerOps("learn", "judge", {"pull": 0.5}))
    runs = machine.step(Delivered("server", RoundCall(2, Blob("w", 4), evaluate=True)), 1.0)
    assert [(run.op, run.numbers["pull"]) for run in runs if isinstance(run, RunOp)] == [("judge", 0.5), ("learn", 0.5)]


def local_state_after(calls: list[tuple[int, str]]) -> str:
    """Return the trainings in the local state after these (round, branch) calls, each from a new server to a restored
    trainer.
    """
    machine = msgspec.structs.replace(trainer(), ops=TrainerOps(keeps=True))
    for number, branch in calls:
        machine.step(Joined(SERVER), 1.0)
        (run,) = machine.step(Delivered("server", RoundCall(number, Blob("w", 4), branch=branch)), 1.0)
        assert isinstance(run, RunOp)
        before = run.refs.get("own", Handle(""))
        assert isinstance(before, Handle)
        machine.step(
            OpCompleted(
                run.tag,
                {"weights": Handle("h"), "own": Handle(f"{before.name}{number}{branch}")},
                {"examples": 1, "loss": 0.5},
            ),
            2.0,
        )
        machine = msgspec.msgpack.decode(msgspec.msgpack.encode(machine), type=Trainer)
    assert isinstance(machine.state_after, Handle)
    return machine.state_after.name


@pytest.mark.parametrize(
    ("again", "state"),
    [
        ([(5, "b")], "1a2a3a4a5b"),
        ([(2, "b"), (3, "b")], "1a2b3b"),
        ([(3, "a"), (4, "b")], "1a2a3a4b"),
        ([(3, "a"), (6, "a")], "1a2a3a4a5a6a"),  # the updates of rounds 4 and 5 count from the spool
    ],
)
def test_the_local_state_takes_each_round_once_when_the_server_rolls_back(
    again: list[tuple[int, str]], state: str
) -> None:
    assert local_state_after([*((number, "a") for number in range(1, 6)), *again]) == state


def test_a_round_that_comes_twice_is_trained_once() -> None:
    machine = trainer()
    machine.step(Delivered("server", RoundCall(1, Blob("w0", 4))), 1.0)
    assert machine.step(Delivered("server", RoundCall(1, Blob("w0", 4))), 1.5) == []
    machine.step(TRAINED, 2.0)
    assert machine.step(Delivered("server", RoundCall(1, Blob("w0", 4))), 2.5) == []


def test_a_slow_trainer_skips_to_the_newest_round() -> None:
    machine = trainer()
    for number in (1, 2, 3):
        machine.step(Delivered("server", RoundCall(number, Blob("w", 4))), 1.0)
    commands = machine.step(TRAINED, 9.0)
    assert command_names(commands) == ["ReportMetric", "train"], "the update of the closed round would not count"
    assert commands[-1].tag == ("trained", 3)
    machine = trainer(stragglers=Stragglers(quorum=0.5, late="accept"))
    for number in (1, 3, 2):
        machine.step(Delivered("server", RoundCall(number, Blob("w", 4))), 1.0)
    commands = machine.step(TRAINED, 9.0)
    assert command_names(commands) == ["SaveCheckpoint", "Send", "ReportMetric", "train"]
    assert commands[-1].tag == ("trained", 3)


def test_a_trainer_accepts_an_earlier_round_from_a_restarted_server() -> None:
    machine = trainer()
    machine.step(Delivered("server", RoundCall(7, Blob("w", 4))), 1.0)
    machine.step(OpCompleted(("trained", 7), {"weights": Handle("h1")}, {"examples": 12, "loss": 0.5}), 2.0)
    assert machine.step(Delivered("server", RoundCall(6, Blob("w", 4))), 3.0) == [], "an old message"
    machine.step(Joined(SERVER), 4.0)
    assert command_names(machine.step(Delivered("server", RoundCall(6, Blob("w", 4))), 5.0)) == ["train"]


def test_an_update_based_on_weights_lost_with_the_previous_server_does_not_count() -> None:
    """The previous server closed round 1, called round 2 and was lost with its checkpoint. Its successor closed round 1
    again, with other updates.
    """
    server = started_server(ADA, BOB)
    lost = Update(1, Blob("~x", 4), 10, Slots.of(0), {"loss": 1.0}, branch="lost")
    assert command_names(server.step(Delivered("ada", lost), 2.0)) == ["ReportMetric"]
    waiting = server.waiting(2.5)
    assert waiting is not None and waiting.who == ("ada", "bob"), "its slot is still open"
    assert command_names(server.step(Delivered("ada", update(0)), 3.0))[0] == "accumulate"


def closed_with(*slots: int) -> Server:
    """A server of three trainers that closed round 1 with these, in this order."""
    server = started_server(ADA, BOB, CYD, stragglers=Stragglers(deadline_s=5.0, late="accept"))
    for slot in slots:
        server.step(Delivered(["ada", "bob", "cyd"][slot], update(slot)), 1.0)
    server.step(TimerFired(), 5.0)
    server.step(OpCompleted(("weights", 1), {"weights": Handle("w1")}), 6.0)
    return server


def test_weights_made_of_the_same_updates_are_of_one_branch() -> None:
    assert closed_with(0, 1, 2).branch == closed_with(2, 0, 1).branch != closed_with(0, 1).branch != BRANCH
    one, other = closed_with(0, 1), closed_with(0, 1)
    other.step(Delivered("cyd", update(2)), 7.0)  # late: in the next round's mean
    for server in (one, other):
        server.step(Delivered("ada", update(0, 2, branch=server.branch)), 8.0)
        server.step(TimerFired(), 12.0)
        server.step(OpCompleted(("weights", 2), {"weights": Handle("w2")}), 13.0)
    assert one.branch != other.branch


@pytest.mark.parametrize("slots", [(0, 1, 2), (0, 1)])
def test_an_update_for_a_lost_server_counts_if_the_same_weights_are_rebuilt(
    slots: tuple[int, ...],
) -> None:
    lost = closed_with(0, 1, 2).branch
    server = started_server(ADA, BOB, CYD, stragglers=Stragglers(deadline_s=5.0))
    assert server.step(Delivered("cyd", update(2, 2, branch=lost)), 0.5) == [], "it waits for round 2"
    assert command_names(server.step(Delivered("cyd", update(2, 99, branch=lost)), 0.5)) == ["ReportMetric"]
    for slot in slots:
        server.step(Delivered(["ada", "bob", "cyd"][slot], update(slot)), 1.0)
    server.step(TimerFired(), 5.0)
    opening = server.step(OpCompleted(("weights", 1), {"weights": Handle("w1")}), 6.0)
    assert "accumulate" not in command_names(opening), "the checkpoint in this step holds no sum"
    assert SetTimer(6.0) in opening
    server = msgspec.msgpack.decode(msgspec.msgpack.encode(server), type=Server)
    assert command_names(server.step(TimerFired(), 6.0))[0] == ("accumulate" if slots == (0, 1, 2) else "ReportMetric")
    waiting = server.waiting(6.5)
    assert waiting is not None and (waiting.have, waiting.need) == ((1, 3) if slots == (0, 1, 2) else (0, 3))


def test_a_round_that_is_called_anew_from_other_weights_is_trained_anew() -> None:
    machine = trainer()
    machine.step(Delivered("server", RoundCall(2, Blob("lost", 4), branch="lost")), 1.0)
    assert machine.step(Delivered("server", RoundCall(2, Blob("kept", 4), branch="kept")), 1.5) == [], "one at a time"
    again = machine.step(OpCompleted(("trained", 2), {"weights": Handle("h1")}, {"examples": 12, "loss": 0.5}), 2.0)
    assert command_names(again) == ["ReportMetric", "train"], "the first is not sent: it would not count"
    done = machine.step(OpCompleted(("trained", 2), {"weights": Handle("h2")}, {"examples": 12, "loss": 0.5}), 3.0)
    assert [command.message.branch for command in done if isinstance(command, Send)] == ["kept"]
    assert machine.step(Delivered("server", RoundCall(2, Blob("kept", 4), branch="kept")), 4.0) == []


def test_a_failed_training_is_reported_and_the_round_can_be_tried_again() -> None:
    machine = trainer()
    machine.step(Delivered("server", RoundCall(1, Blob("w", 4))), 1.0)
    commands = machine.step(OpFailed(("trained", 1), "out of memory"), 2.0)
    assert Send("server", NoUpdate(1, Slots.of(0), "training failed: out of memory"), latest=True) in commands
    assert command_names(machine.step(Delivered("server", RoundCall(1, Blob("w", 4))), 3.0)) == ["train"]


# -- the plan --------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("section", "text"),
    [
        ({"local_steps": 0}, "method.local_steps"),
        ({"prox_mu": -1.0}, "method.prox_mu"),
        ({"prox_mu": float("nan")}, "method.prox_mu"),
        ({"server_lr": 0}, "method.server_lr"),
        ({"server_optimizer": "rmsprop"}, "adam"),
        ({"beta1": 1.0}, "method.beta1"),
        ({"locl_steps": 3}, "local_steps"),
        ({"layers": ["F1"]}, "evaluation.where"),
        ({"name": "fedavgg"}, "fedavg"),
        ({"name": 3}, "method.name"),
    ],
)
def test_an_invalid_method_key_is_named_in_the_error(section: dict[str, Any], text: str) -> None:
    with pytest.raises(ConfigError, match=text):
        resolve_method(job(**section) if "name" not in section else JobFile("x", section, {}))


def test_methods_are_known_by_their_names() -> None:
    assert all(method.name == name and method.role(method.root) for name, method in METHODS.items())

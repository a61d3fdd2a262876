"""fedavg: the server, step by step."""

from __future__ import annotations

import msgspec
import pytest

from fog_common.runtime.machine import (
    Blob,
    Broadcast,
    CloseRound,
    Delivered,
    Finish,
    Handle,
    Joined,
    Left,
    OpCompleted,
    OpFailed,
    ReportMetric,
    Restored,
    RunOp,
    SaveCheckpoint,
    Send,
    SetTimer,
    TimerFired,
)
from fog_common.wire.control.slots import Slots
from fog_learning.job.sections import Stragglers
from fog_learning.protocols.star.messages import NoUpdate, RoundCall, Update
from fog_learning.protocols.star.server import Server
from support.fedavg_steps import ADA, BOB, BRANCH, CYD, SERVER, command_names, started_server, update


def test_the_server_reports_waiting_until_a_trainer_joins_and_then_opens_round_1() -> None:
    server = started_server()
    waiting = server.waiting(3.0)
    assert waiting is not None
    assert (waiting.what, waiting.have, waiting.need) == ("trainers", 0, 1)
    commands = server.step(Joined(ADA), 4.0)
    assert commands == [Broadcast("trainer", RoundCall(1, Handle("w0"), branch=BRANCH), latest=True)]


def test_every_update_is_added_as_it_comes_and_the_last_one_closes_the_round() -> None:
    server = started_server(ADA, BOB)
    assert command_names(server.step(Delivered("ada", update(0)), 1.0)) == ["accumulate"]
    last = server.step(Delivered("bob", update(1)), 2.0)
    assert command_names(last) == ["accumulate", "mean"]
    after = server.step(OpCompleted(("weights", 1), {"weights": Handle("w1")}), 3.0)
    assert command_names(after) == ["SaveCheckpoint", "ReportMetric", "ReportMetric", "Broadcast", "evaluate"]
    assert after[0] == SaveCheckpoint(1)


def test_the_loss_of_a_round_is_the_mean_by_examples_and_the_accuracy_comes_with_the_evaluation() -> None:
    server = started_server(ADA, BOB)
    server.step(Delivered("ada", update(0, examples=30)), 1.0)
    server.step(Delivered("bob", update(1, examples=10)), 2.0)
    server.step(OpCompleted(("weights", 1), {"weights": Handle("w1")}), 3.0)
    close, *measured = server.step(OpCompleted(("rated", 1), {}, {"accuracy": 0.9, "loss": 0.3}), 4.0)
    assert measured == [ReportMetric("accuracy", 0.9), ReportMetric("rated_loss", 0.3)]
    assert isinstance(close, CloseRound)
    record = close.record
    assert (record.updates, record.examples, record.closed_at) == (2, 40, 3.0)
    assert record.numbers == {"loss": 1.25, "accuracy": 0.9, "rated_loss": 0.3}


def test_with_quorum_1_the_server_waits_for_all_and_names_who_is_missing() -> None:
    server = started_server(ADA, BOB, CYD)
    server.step(Delivered("ada", update(0)), 1.0)
    assert server.step(TimerFired(), 1000.0) == []
    waiting = server.waiting(1000.0)
    assert waiting is not None
    assert (waiting.what, waiting.have, waiting.need, waiting.who, waiting.until) == (
        "updates",
        1,
        3,
        ("bob", "cyd"),
        None,
    )


@pytest.mark.parametrize("quorum", [0.9, 1.0])
def test_the_fixed_deadline_closes_the_round_with_one_update_at_any_quorum(quorum: float) -> None:
    server = started_server(ADA, BOB, CYD, stragglers=Stragglers(quorum=quorum, deadline_s=60.0))
    assert SetTimer(60.0) in server.step(Delivered("ada", update(0)), 10.0)
    waiting = server.waiting(10.0)
    assert waiting is not None
    assert (waiting.have, waiting.need, waiting.who, waiting.until) == (1, 3, ("bob", "cyd"), 60.0)
    assert command_names(server.step(TimerFired(), 60.0)) == ["mean"]


def test_a_round_without_updates_at_its_deadline_closes_with_the_first_update() -> None:
    server = started_server(ADA, BOB, CYD, stragglers=Stragglers(quorum=0.9, deadline_s=60.0))
    assert server.step(TimerFired(), 60.0) == []
    waiting = server.waiting(61.0)
    assert waiting is not None
    assert (waiting.have, waiting.need, waiting.until) == (0, 3, None)
    assert command_names(server.step(Delivered("bob", update(1)), 70.0)) == ["accumulate", "mean"]


def test_a_quorum_closes_the_round_before_the_fixed_deadline() -> None:
    server = started_server(ADA, BOB, stragglers=Stragglers(quorum=0.5, deadline_s=60.0, grace_s=2.0))
    assert SetTimer(12.0) in server.step(Delivered("ada", update(0)), 10.0)
    waiting = server.waiting(10.0)
    assert waiting is not None
    assert waiting.until == 12.0
    assert command_names(server.step(TimerFired(), 12.0)) == ["mean"]


def test_a_round_that_closed_at_its_deadline_is_followed_by_one_with_a_deadline_of_its_own() -> None:
    server = started_server(ADA, BOB, stragglers=Stragglers(deadline_s=60.0))
    server.step(Delivered("ada", update(0)), 10.0)
    server.step(TimerFired(), 60.0)
    assert SetTimer(125.0) in server.step(OpCompleted(("weights", 1), {"weights": Handle("w1")}), 65.0)


def test_a_timer_that_fires_early_is_set_again() -> None:
    server = started_server(ADA, BOB, stragglers=Stragglers(deadline_s=60.0))
    server.step(Delivered("ada", update(0)), 10.0)
    assert server.step(TimerFired(), 20.0) == [SetTimer(60.0)]


def test_the_adaptive_deadline_of_the_first_round_comes_from_its_own_arrivals() -> None:
    server = started_server(ADA, BOB, CYD, stragglers=Stragglers(quorum=0.7, mad_factor=4.0, grace_s=1.0))
    assert command_names(server.step(Delivered("ada", update(0)), 10.0)) == ["accumulate"]
    commands = server.step(Delivered("bob", update(1)), 12.0)  # median 11, MAD 1
    assert commands[-1] == SetTimer(15.0)
    assert command_names(server.step(TimerFired(), 15.0)) == ["mean"]


def test_an_update_for_another_trainers_slot_is_refused() -> None:
    server = started_server(ADA, BOB)
    for message in (
        update(1),
        Update(1, Blob("~x", 4), 99, Slots.of(0, 1)),
        Update(1, Blob("x", 4), 99, Slots()),
        NoUpdate(1, Slots.of(1), "no disk"),
    ):
        assert server.step(Delivered("ada", message), 1.0) == [ReportMetric("updates", 1, "bad")]
    assert server.tally.updates == []
    assert command_names(server.step(Delivered("bob", update(1)), 2.0)) == ["accumulate"], "bob's own is counted"


def test_a_repeated_update_is_not_added() -> None:
    server = started_server(ADA, BOB)
    server.step(Delivered("ada", update(0)), 1.0)
    assert command_names(server.step(Delivered("ada", update(0)), 2.0)) == ["ReportMetric"]
    assert command_names(
        server.step(Delivered("agg", Update(1, Blob("~x", 4), 99, Slots.of(0, 2), branch=BRANCH)), 2.0)
    ) == ["ReportMetric"], "an overlapping set counts as repeated"


def test_a_late_update_is_dropped_or_counts_less_in_the_next_round() -> None:
    for late in ("drop", "accept"):
        server = started_server(ADA, BOB, stragglers=Stragglers(deadline_s=5.0, late=late, staleness=1.0))
        server.step(Delivered("ada", update(0)), 1.0)
        server.step(TimerFired(), 5.0)
        assert command_names(server.step(Delivered("bob", update(1)), 5.5)) == ["ReportMetric"], "while averaging"
        assert command_names(server.step(Delivered("bob", update(1)), 5.6)) == ["ReportMetric"], "and repeated"
        server.step(OpCompleted(("weights", 1), {"weights": Handle("w1")}), 6.0)
        msgspec.msgpack.decode(msgspec.msgpack.encode(server), type=Server)
        commands = server.step(Delivered("ada", update(0, 2, branch=server.branch)), 7.0)
        adds = [(command.refs["add"], command.numbers["n"]) for command in commands if isinstance(command, RunOp)]
        current = (Blob("~0-2", 4), 10)
        assert adds == ([current] if late == "drop" else [(Blob("~1-1", 4), 5.0), current])
        server.step(TimerFired(), 12.0)
        after = server.step(OpCompleted(("weights", 2), {"weights": Handle("w2")}), 12.0)
        assert ReportMetric("staleness_rounds", 0.0 if late == "drop" else 1.0) in after


def test_an_update_that_gets_too_old_while_it_waits_is_dropped() -> None:
    server = started_server(ADA, BOB, stragglers=Stragglers(deadline_s=5.0, late="accept", late_rounds=1))
    for number, at in ((1, 0.0), (2, 10.0)):
        server.step(Delivered("ada", update(0, number, branch=server.branch)), at + 1.0)
        server.step(TimerFired(), at + 5.0)
        if number == 1:
            server.step(OpCompleted(("weights", 1), {"weights": Handle("w1")}), 10.0)
    server.step(Delivered("bob", update(1, 1)), 16.0)  # one round late now, two when the next one opens
    server.step(OpCompleted(("weights", 2), {"weights": Handle("w2")}), 17.0)
    assert (
        command_names(server.step(Delivered("ada", update(0, 3, branch=server.branch)), 18.0)).count("accumulate") == 1
    )


def test_a_trainer_that_leaves_is_no_longer_waited_for() -> None:
    server = started_server(ADA, BOB)
    server.step(Delivered("ada", update(0)), 1.0)
    assert command_names(server.step(Left(BOB), 2.0)) == ["mean"]


def test_a_round_does_not_close_between_two_instances_of_a_trainer() -> None:
    server = started_server(ADA, BOB)
    server.step(Delivered("ada", update(0)), 1.0)
    assert server.step(Left(BOB, in_order=True), 2.0) == []
    assert command_names(server.step(Joined(BOB), 2.0)) == ["Send"]
    assert command_names(server.step(Delivered("bob", update(1)), 3.0)) == ["accumulate", "mean"]


def test_a_trainer_that_joins_gets_the_round_unless_it_has_answered_already() -> None:
    server = started_server(ADA)
    assert server.step(Joined(BOB), 1.0) == [Send("bob", RoundCall(1, Handle("w0"), branch=BRANCH), latest=True)]
    server.step(Delivered("ada", update(0)), 2.0)
    assert server.step(Joined(ADA), 3.0) == []


def test_an_update_that_cannot_be_added_is_left_out_and_the_round_goes_on() -> None:
    server = started_server(ADA, BOB)
    server.step(Delivered("ada", update(0)), 1.0)
    server.step(OpFailed(("added", 1, 0, 0), "shape (3,) is not (4,)"), 1.5)
    assert command_names(server.step(Delivered("bob", update(1)), 2.0)) == ["accumulate", "mean"]
    server.step(OpCompleted(("weights", 1), {"weights": Handle("w1")}), 3.0)
    close = server.step(OpCompleted(("rated", 1), {}, {"accuracy": 0.9, "loss": 0.3}), 4.0)[0]
    assert isinstance(close, CloseRound) and close.record.updates == 1


def test_the_job_fails_with_the_reason_when_every_trainer_fails() -> None:
    server = started_server(ADA, BOB)
    server.step(Delivered("ada", NoUpdate(1, Slots.of(0), "training failed: out of memory")), 1.0)
    commands = server.step(Delivered("bob", NoUpdate(1, Slots.of(1), "training failed: out of memory")), 2.0)
    (finish,) = [command for command in commands if isinstance(command, Finish)]
    assert "slot 0: training failed: out of memory" in finish.why
    assert server.step(TimerFired(), 99.0) == []


def test_after_the_last_round_the_server_evaluates_and_finishes() -> None:
    server = started_server(ADA, rounds=1)
    server.step(Delivered("ada", update(0)), 1.0)
    assert command_names(server.step(OpCompleted(("weights", 1), {"weights": Handle("w1")}), 2.0)) == [
        "SaveCheckpoint",
        "ReportMetric",
        "ReportMetric",
        "evaluate",
    ]
    commands = server.step(OpCompleted(("rated", 1), {}, {"accuracy": 0.97, "loss": 0.1}), 3.0)
    assert commands[-1] == Finish({"weights": Handle("w1")}, {"loss": 1.0, "accuracy": 0.97, "rated_loss": 0.1})


def test_the_server_optimizer_gets_old_weights_mean_and_moments() -> None:
    server = started_server(ADA, server_optimizer="adam", server_lr=0.1)
    run = server.step(Delivered("ada", update(0)), 1.0)[-1]
    assert isinstance(run, RunOp)
    assert run.refs == {"weights": Handle("w0"), "mean": Handle("mean1")}
    server.step(OpCompleted(("weights", 1), {"weights": Handle("w1"), "m": Handle("m1"), "v": Handle("v1")}), 2.0)
    run = server.step(Delivered("ada", update(0, 2, branch=server.branch)), 3.0)[-1]
    assert isinstance(run, RunOp)
    assert run.refs == {"weights": Handle("w1"), "mean": Handle("mean2"), "m": Handle("m1"), "v": Handle("v1")}


def test_a_restored_server_continues_in_the_round_of_its_checkpoint() -> None:
    server = started_server()
    again = msgspec.msgpack.decode(msgspec.msgpack.encode(server), type=Server)
    assert command_names(again.step(Restored(0, (SERVER, ADA)), 1.0)) == ["Broadcast"], (
        "it was saved while nobody was there"
    )

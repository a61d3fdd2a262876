"""Step-by-step tests of a server that asks its link which nodes may send."""

from __future__ import annotations

from typing import Any

import msgspec
from msgspec.structs import replace

from fog_common.runtime.machine import (
    Command,
    Delivered,
    Finish,
    Handle,
    Joined,
    Left,
    OpCompleted,
    RunOp,
    Send,
    Started,
    TimerFired,
)
from fog_common.wire.control.slots import Slots
from fog_learning.job.participation import Participation
from fog_learning.job.sections import Stragglers
from fog_learning.protocols.rounds.link_grants import GrantAnswer, requested_slots
from fog_learning.protocols.star.messages import NoUpdate
from fog_learning.protocols.star.server import Server
from fog_learning.validation.job_reader import resolve_method
from support.fedavg_steps import ADA, BOB, CYD, SERVER, command_names, job, update


def asking(**options: Any) -> Server:
    the_job = replace(job(**options), participation=Participation(fraction=1.0, grants=True))
    method, plan = resolve_method(the_job)
    server = method.build(the_job, plan, SERVER)
    assert isinstance(server, Server)
    server.step(Started((SERVER, ADA, BOB, CYD)), 0.0)
    assert asked(server.step(OpCompleted(("init",), {"weights": Handle("w0")}), 0.0)) == [0, 1, 2]
    return server


def asked(commands: list[Command]) -> list[int]:
    (run,) = [command for command in commands if isinstance(command, RunOp) and command.op == "grant"]
    return list(requested_slots(run.numbers))


def answer(server: Server, silent: tuple[int, ...] = (), garbled: tuple[int, ...] = ()) -> list[Command]:
    return server.step(
        OpCompleted(("granted", server.round), {}, GrantAnswer(frozenset(silent), frozenset(garbled)).to_metrics()), 0.0
    )


def called(commands: list[Command]) -> list[str]:
    return [command.to for command in commands if isinstance(command, Send)]


def test_a_round_waits_for_the_grant_and_a_restored_server_accepts_it():
    server = asking()
    assert [server.step(event, 0.0) for event in (TimerFired(), Joined(ADA), Left(CYD))] == [[], [], []]
    assert command_names(server.step(Delivered("ada", update(0)), 0.0)) == ["ReportMetric"]
    assert (waiting := server.waiting(0.0)) is not None and waiting.what == "a grant of the link"
    restored = msgspec.msgpack.decode(msgspec.msgpack.encode(server), type=Server)
    assert called(answer(restored, silent=(1,))) == ["ada"]
    assert answer(restored) == []


def test_only_a_granted_update_without_an_error_counts():
    server = asking()
    assert called(answer(server, silent=(2,), garbled=(1,))) == ["ada", "bob"]
    assert command_names(server.step(Delivered("cyd", update(2)), 1.0)) == ["ReportMetric"]
    assert command_names(server.step(Delivered("ada", update(0)), 1.0)) == ["accumulate"]
    assert command_names(server.step(Delivered("bob", update(1)), 2.0)) == ["ReportMetric", "mean"]
    server.step(OpCompleted(("weights", 1), {"weights": Handle("w1")}), 3.0)
    assert (record := server.round_log.record(1)) is not None
    assert (record.slots, record.unchosen) == (Slots.of(0).bits(), Slots.of(2).bits())


def test_a_round_with_only_garbled_updates_keeps_its_weights_and_drops_the_updates():
    server = asking(stragglers=Stragglers(late="accept", late_rounds=2), server_optimizer="momentum")
    answer(server, silent=(1, 2), garbled=(0,))
    assert command_names(server.step(Delivered("ada", update(0)), 1.0)) == [
        "ReportMetric",
        "SaveCheckpoint",
        "ReportMetric",
        "grant",
        "evaluate",
    ]
    server.step(Delivered("ada", update(0)), 2.0)
    assert (server.round, server.weights, server.late_updates) == (2, Handle("w0"), [])


def test_the_link_is_asked_for_substitutes_and_the_round_closes_if_it_has_none():
    server = asking()
    answer(server, silent=(1, 2))
    assert asked(server.step(Left(ADA), 1.0)) == [1, 2]
    assert called(answer(server, silent=(2,))) == ["bob"]
    assert asked(server.step(Left(BOB), 2.0)) == [2]
    assert "SaveCheckpoint" in command_names(answer(server, silent=(2,)))


def test_the_job_fails_if_no_node_that_may_send_can_train():
    server = asking()
    answer(server, silent=(1, 2))
    assert asked(server.step(Delivered("ada", NoUpdate(1, Slots.of(0), "no rows")), 1.0)) == [1, 2]
    assert answer(server, silent=(1, 2)) == [Finish(why="no trainer can continue in round 1: slot 0: no rows")]

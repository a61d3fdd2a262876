"""Tests that whatever a fog member relays or reports, it can neither corrupt a round nor withhold it from the others."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from fog_common.runtime.machine import Blob, Command, Delivered, Event, Joined, RunOp, Send, Started
from fog_learning.protocols.tree.member import MAX_RELAYED_MODELS
from fog_learning.protocols.tree.messages import Call, MemberUpdate, RelayedWeights, RelayMissed, RelayRequest
from fog_learning.validation.job_reader import resolve_method
from fog_testkit.standins.shares_ops import OPS, expected_fedavg_parameter, expected_shares
from support.fog_runs import RoundChecker, job, weights_of
from support.schedules import FaultRates, RandomSchedule, TaskHost
from support.trees import star


@pytest.mark.parametrize("lie", ["other weights", "nothing"])
def test_a_neighbour_that_relays_wrong_weights_or_none_costs_one_wait(lie: str):
    """The neighbour is chosen to relay in at least two rounds. The second time, the head sends the weights directly."""
    spec = job(rounds=12, mode="d2d", consensus={"shrink": 1e-10, "stall_s": 5.0})
    watch, first, reported = RoundChecker(1e-6), [], []

    def on_step(schedule: RandomSchedule, host: TaskHost, event: Event, commands: list[Command]) -> None:
        watch(schedule, host, event, commands)
        sends = [command for command in commands if isinstance(command, Send)]
        first.extend(send.to for send in sends if isinstance(send.message, Call) and send.message.relay_to)
        reported.extend(
            (host.peer.task, send.message.round_number) for send in sends if isinstance(send.message, RelayMissed)
        )

    schedule = RandomSchedule(spec, 0, OPS, 1, FaultRates(duplicate=0.0), on_step, star(4))
    while schedule.hosts["root"].finished is None:
        schedule.take_action()
        for message in [x for x in schedule.messages if x.sender == "t1" and isinstance(x.message, RelayedWeights)]:
            if lie == "nothing":
                schedule.messages.remove(message)
            else:
                message.message = RelayedWeights(Blob("e" * 64, 4))
    weights = weights_of(schedule, schedule.hosts["root"].finished)
    assert weights[0] == pytest.approx(expected_fedavg_parameter(12, 4), abs=1e-6)
    assert weights[1:] == pytest.approx(expected_shares(range(4)), abs=1e-6)
    assert len({number for _, number in reported}) == 1, "afterwards the head does not rely on t1"
    assert sorted(name for name, _ in reported) == ["t0", "t2", "t3"]
    assert first.count("t1") == 1, "the test must see t1 first, and its neighbours served by others later"


def test_a_member_uses_only_relayed_weights_with_the_right_digest_and_reports_a_miss():
    spec = job(mode="d2d")
    method, plan = resolve_method(spec)
    peers = star(3)
    trainer = method.build(spec, plan, peers[1])
    trainer.step(Started(peers), 0.0)

    def called(number: int) -> list[Command]:
        return trainer.step(
            Delivered("root", Call(number, number, Blob(f"w{number}", 4), "root", (1, 1), d2d=True, is_relayed=True)),
            1.0,
        )

    for name in range(MAX_RELAYED_MODELS + 3):
        assert trainer.step(Delivered("t1", RelayedWeights(Blob(f"poison{name}", 4))), 0.5) == []
        assert trainer.step(Delivered("t2", RelayedWeights(Blob("w1", 4))), 0.5) == []
    (run,) = called(1)
    assert isinstance(run, RunOp) and run.refs["weights"] == Blob("w1", 4), "t2 brought them, whatever t1 sent"
    (late,) = called(2)
    assert late == Send("root", RelayMissed(2, (1, 1)))


def test_a_head_relies_on_a_neighbour_again_when_it_is_a_new_instance():
    spec = job(mode="d2d")
    method, plan = resolve_method(spec)
    peers = star(3)
    head = method.build(spec, plan, peers[0]).head  # type: ignore[attr-defined]
    head.set_roster(peers, ("t0", "t1", "t2"))

    def opened(number: int) -> tuple[str, tuple[str, ...], set[str]]:
        """(first member, those that it serves, those that get the weights from the head)"""
        calls = {
            send.to: send for send in head.open_round(number, number, (), Blob("w", 4), 0.0) if isinstance(send, Send)
        }
        (first,) = (
            (name for name, send in calls.items() if send.message.relay_to)
            if any(s.message.relay_to for s in calls.values())
            else ("",)
        )
        return (
            first,
            calls[first].message.relay_to if first else (),
            {name for name, send in calls.items() if not send.defer_s},
        )

    first, served, direct = opened(1)
    assert direct == {first} and {first, *served} == {"t0", "t1", "t2"}
    for name in served:
        head.receive_message(name, RelayMissed(1, head.call_state.lineage), 1.0)
    assert head.call_state.failed_relays == (), "so soon they had the weights from elsewhere, such as a replica"
    assert opened(1) == (first, served, {first})
    for name in served:
        head.receive_message(name, RelayMissed(1, head.call_state.lineage), 40.0)
    assert {pair[0] for pair in head.call_state.failed_relays} == {first}
    assert opened(1) == ("", (), {"t0", "t1", "t2"}), "the same member is first, and asked for nothing"
    late = head.on_joined(replace(next(peer for peer in peers if peer.task == first), incarnation=9), 2.0)
    assert late and head.call_state.failed_relays == ()
    assert opened(1) == (first, served, {first})


def test_a_relay_request_forwards_only_the_weights():
    spec = job(mode="vertical")
    method, plan = resolve_method(spec)
    peers = star(3)
    trainer = method.build(spec, plan, peers[1])
    trainer.step(Started(peers), 0.0)
    trainer.step(Delivered("root", Call(1, 1, Blob("w1", 4), "root", (1, 1))), 1.0)
    assert trainer.step(Delivered("root", RelayRequest(1, (1, 1), ("t2",))), 1.0) == [
        Send("t2", RelayedWeights(Blob("w1", 4)), latest=True)
    ]
    assert not any(isinstance(each, Send) for each in trainer.step(Joined(peers[2]), 1.0))


@pytest.mark.parametrize("uplink", ["sample", "diversity"])
def test_a_member_whose_result_is_not_a_model_is_named_and_left_out(uplink: str):
    spec = job(rounds=20, mode="d2d", uplink=uplink, consensus={"shrink": 1e-10})
    schedule = RandomSchedule(spec, 0, OPS, 1, FaultRates(duplicate=0.0), peers=star(4))
    schedule.contents["e" * 64] = [1.0, 2.0]
    while (final := schedule.hosts["root"].finished) is None:
        schedule.take_action()
        for message in schedule.messages:
            if message.sender == "t1" and isinstance(message.message, MemberUpdate):
                message.message = replace(message.message, weights=Blob("e" * 64, 4))
    assert weights_of(schedule, final)[1:] == pytest.approx(expected_shares([0, 2, 3]), abs=1e-6)
    assert "is out of the job: 2 numbers were received, but" in schedule.hosts["root"].machine.status_note()  # type: ignore[union-attr]

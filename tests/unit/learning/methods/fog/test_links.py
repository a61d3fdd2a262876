"""fog: silent links between members, and what crosses the uplink of a cluster."""

from __future__ import annotations

import pytest

from fog_common.runtime.machine import Command, Delivered, Event, Joined, Send
from fog_learning.protocols.tree.messages import Call, RelayedWeights, RelayRequest, StartConsensus
from fog_learning.validation.job_reader import resolve_method
from fog_testkit.standins.shares_ops import OPS, expected_fedavg_parameter, expected_shares
from support.few import tiered_cases
from support.fog_runs import RoundChecker, job, run, weights_of
from support.schedules import FaultRates, RandomSchedule, TaskHost
from support.trees import star, tree


@pytest.mark.thorough
def test_a_link_that_is_silent_is_left_out_and_the_consensus_begins_again():
    spec = job(rounds=1, mode="d2d", consensus={"graph": "ring", "shrink": 1e-10, "stall_s": 5.0})
    schedule = RandomSchedule(spec, 0, OPS, 1, FaultRates(duplicate=0.0), RoundChecker(1e-6), star(5))

    def cut() -> None:
        schedule.messages = [
            x
            for x in schedule.messages
            if not (type(x.message).__name__ == "ConsensusShare" and {x.sender, x.to} == {"t0", "t1"})
        ]

    while schedule.hosts["root"].finished is None:
        schedule.take_action()
        cut()
    weights = weights_of(schedule, schedule.hosts["root"].finished)
    assert schedule.measured["broken_links"] >= 1
    assert weights[0] == pytest.approx(expected_fedavg_parameter(1, 5), abs=1e-6)
    assert weights[1:] == pytest.approx(expected_shares(range(5)), abs=1e-6)


@pytest.mark.thorough
@pytest.mark.parametrize("graph", tiered_cases(["measured", "ring"], 1, 1))
def test_a_silent_link_stays_excluded_until_one_of_its_ends_restarts(graph: str):
    """Otherwise each round would wait for it for `stall_s`."""
    spec = job(rounds=6, mode="d2d", consensus={"graph": graph, "shrink": 1e-10, "stall_s": 50.0})
    watch = RoundChecker(1e-6)
    schedule = RandomSchedule(spec, 0, OPS, 1, FaultRates(duplicate=0.0), watch, star(5))
    linked: dict[int, list[set[str]]] = {}

    def on_step(schedule: RandomSchedule, host: TaskHost, event: Event, commands: list[Command]) -> None:
        watch(schedule, host, event, commands)
        for command in commands:
            if isinstance(command, Send) and isinstance(command.message, StartConsensus):
                linked.setdefault(command.message.epoch[-1], []).extend(
                    {command.to, name} for name in command.message.link_weights
                )

    schedule.on_step = on_step
    again = False
    while schedule.hosts["root"].finished is None:
        schedule.take_action()
        schedule.messages = [
            x
            for x in schedule.messages
            if not (type(x.message).__name__ == "ConsensusShare" and {x.sender, x.to} == {"t0", "t1"})
        ]
        if not again and schedule.root_saved == 3:
            again = True
            old = schedule._kill("t1", publish=False)
            schedule._rejoin("t1", gone=(old,))
    assert not schedule.hosts["root"].finished.why
    assert schedule.measured["broken_links"] == 2  # once, and once more for the new instance
    tried = [number for number in sorted(linked) if {"t0", "t1"} in linked[number]]
    assert tried[0] == 1
    assert len(tried) == 2
    assert all(number == 1 or number >= 4 for number in tried)
    assert [record.numbers["slots"] for record in schedule.hosts["root"].history] == [5.0] * 6


def test_broken_links_are_retried_if_the_cluster_is_disconnected_without_them():
    spec = job(mode="d2d")
    method, plan = resolve_method(spec)
    head = method.build(spec, plan, star(3)[0]).head  # type: ignore[attr-defined]
    head.set_roster(star(3), ("t0", "t1", "t2"))
    head.consensus.broken_links = [("t0", "t2"), ("t1", "t2")]  # t2 was away, not its links
    head.consensus.retry_needed_links(("t0", "t1", "t2"))
    assert head.consensus.broken_links == []
    head.consensus.broken_links = [("t0", "t2")]
    head.consensus.retry_needed_links(("t0", "t1", "t2"))
    assert head.consensus.broken_links == [("t0", "t2")]


def test_d2d_sends_one_vector_down_and_one_up_per_cluster():
    schedule, _, _ = run(tree(5, 5), job(rounds=4, mode="d2d", consensus={"turns": 3}), 0, FaultRates(duplicate=0.0))
    # The members of the root's cluster are at two sites, so that cluster averages vertically.
    assert schedule.sent["MemberUpdate"] == 4 * (2 + 2)
    assert schedule.sent["Call"] == 4 * (2 + 10)


def test_the_head_calls_each_member_and_sends_the_weights_to_one_relay():
    calls: dict[str, bool] = {}
    passed: list[tuple[str, str]] = []

    def watch(schedule: RandomSchedule, host: TaskHost, event: Event, commands: list[Command]) -> None:
        sends = [command for command in commands if isinstance(command, Send)]
        calls.update(
            {
                send.to: send.defer_s > 0.0
                for send in sends
                if isinstance(send.message, Call) and host.peer.task == "root"
            }
        )
        passed.extend((host.peer.task, send.to) for send in sends if isinstance(send.message, RelayedWeights))

    schedule = RandomSchedule(
        job(rounds=1, mode="d2d", consensus={"turns": 1}), 0, OPS, 0, FaultRates(duplicate=0.0), watch, star(4)
    )
    schedule.run()
    (first,) = (name for name, deferred in calls.items() if not deferred)
    assert sorted(passed) == sorted((first, name) for name in calls if name != first)
    assert schedule.sent["Call"] == len(calls) == 4
    assert schedule.now < 30.0 and "RelayMissed" not in schedule.sent


@pytest.mark.slow
@pytest.mark.parametrize("mode", tiered_cases(["vertical", "d2d"], 1))
def test_a_member_that_joins_mid_round_gets_the_model_from_a_neighbour_of_its_site(mode: str):
    """If the head asks a neighbour to relay the weights, that neighbour must be the first to deliver them."""
    brought: list[str] = []
    asked: list[str] = []

    def watch(schedule: RandomSchedule, host: TaskHost, event: Event, commands: list[Command]) -> None:
        if (
            isinstance(event, Joined)
            and host.peer.task == "a1"
            and event.peer.task == "t4"
            and any("t4" in getattr(x.message, "relay_to", ()) for x in sent(commands))
        ):
            asked.extend(x.to for x in sent(commands) if isinstance(x.message, RelayRequest))
        if host.peer.task == "t4" and isinstance(event, Delivered) and isinstance(event.message, RelayedWeights):
            brought.append(event.sender)

    def sent(commands: list[Command]) -> list[Send]:
        return [command for command in commands if isinstance(command, Send)]

    relayed = 0
    for seed in range(12):
        brought.clear()
        asked.clear()
        spec = job(rounds=8, mode=mode, consensus={"shrink": 1e-10})
        RandomSchedule(spec, 0, OPS, seed, FaultRates(duplicate=0.0, absent=("t4",)), watch, tree(2, 3)).run()
        if asked:
            relayed += 1
            assert asked[0] in ("t2", "t3")
            assert brought[0] == asked[0]
    assert relayed, "it never joined in a round: the test shows nothing"


@pytest.mark.parametrize("seed", tiered_cases(range(40), 4, 12))
def test_a_vertical_round_continues_when_the_relaying_neighbour_is_gone(seed: int):
    faults = FaultRates(duplicate=0.2, lost_timer=0.1, crashes=8, leaves=1, absent=("t1", "t4"), never_killed=("root",))
    _, finish, watch = run(tree(2, 3), job(rounds=4, mode="vertical"), seed, faults)
    assert not finish.why
    assert sorted(watch.included_slots) == [1, 2, 3, 4]

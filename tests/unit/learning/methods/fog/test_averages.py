"""Tests that a fog tree, with vertical or D2D averaging, equals a flat star despite crashes."""

from __future__ import annotations

import math

import pytest
from msgspec.structs import replace

from fog_common.runtime.machine import (
    Blob,
    Delivered,
    Handle,
    OpCompleted,
    Peer,
    ReportMetric,
    Restored,
    RunOp,
    Started,
)
from fog_learning.protocols.tree.messages import Call, RelayRequest, StartConsensus
from fog_learning.validation.job_reader import resolve_method
from fog_testkit.standins.shares_ops import OPS, expected_fedavg_parameter, expected_shares
from support.few import tiered_cases
from support.fog_runs import job, run, weights_of
from support.schedules import FaultRates, RandomSchedule
from support.trees import star, tree

# -- a tree that averages upwards is federated averaging -----------------------------------------


@pytest.mark.parametrize(
    "peers",
    [star(5), tree(2, 3), tree(1, 4), tree(2, 1, 2, between=2), tree(1, 1, 3, between=2)],
    ids=["star", "two layers", "uneven", "three layers", "deep"],
)
@pytest.mark.parametrize("seed", tiered_cases(range(6), 1, 2))
def test_a_vertical_tree_equals_the_flat_star(peers: tuple[Peer, ...], seed: int):
    schedule, finish, _ = run(peers, job(mode="vertical", local_steps=1), seed)
    weights = weights_of(schedule, finish)
    assert weights[0] == pytest.approx(expected_fedavg_parameter(3, 5), rel=1e-12)
    assert weights[1:] == pytest.approx(expected_shares(range(5)), rel=1e-12)


@pytest.mark.parametrize("seed", tiered_cases(range(60), 4, 15))
def test_a_vertical_tree_counts_every_slot_once_whatever_crashes(seed: int):
    faults = FaultRates(duplicate=0.2, lost_timer=0.1, crashes=8)
    peers = [tree(2, 1, 2, between=2), tree(3, 2), star(4)][seed % 3]
    schedule, finish, watch = run(peers, job(mode="vertical"), seed, faults)
    assert weights_of(schedule, finish) == watch.rounds[3]
    assert sorted(watch.included_slots) == [1, 2, 3]


@pytest.mark.parametrize(("mode", "between"), [("vertical", 0), ("vertical", 1), ("d2d", 0)])
def test_a_cluster_whose_updates_are_all_refused_holds_up_nobody(mode: str, between: int):
    def train(task, inputs, numbers):
        outputs, metrics = OPS["train"](task, inputs, numbers)
        return outputs, metrics | ({"examples": 2.0**33} if (numbers["slot"], numbers["round"]) == (0, 2) else {})

    schedule = RandomSchedule(
        job(mode=mode), 0, OPS | {"train": train}, 0, FaultRates(duplicate=0.0), peers=tree(1, 2, between=between)
    )
    assert not schedule.run().why
    assert [record.numbers["slots"] for record in schedule.hosts["root"].history] == [3, 2, 3]


def test_a_delayed_call_does_not_replace_a_newer_one():
    spec = job(mode="d2d")
    method, plan = resolve_method(spec)
    peers = tree(2, 3)
    leaf = next(peer for peer in peers if peer.role == "trainer")
    trainer = method.build(spec, plan, leaf)
    trainer.step(Started(peers), 0.0)

    def call(number: int) -> Call:
        return Call(number, number, Blob(f"w{number}", 4), leaf.parent, (1, 1), d2d=True)

    assert [
        command.op for command in trainer.step(Delivered(leaf.parent, call(4)), 1.0) if isinstance(command, RunOp)
    ] == ["train"]
    for number in (6, 5):
        assert trainer.step(Delivered(leaf.parent, call(number)), 1.5) == [], "one at a time"
    after = trainer.step(OpCompleted(("trained", 4, 1), {"weights": Handle("h")}, {"examples": 3.0, "loss": 1.0}), 2.0)
    assert [command.numbers["round"] for command in after if isinstance(command, RunOp)] == [6]


def test_a_trainer_obeys_only_its_cluster_head():
    spec = job(mode="d2d")
    method, plan = resolve_method(spec)
    peers = tree(2, 3)
    leaf = next(peer for peer in peers if peer.role == "trainer")
    trainer = method.build(spec, plan, leaf)
    trainer.step(Started(peers), 0.0)

    def trains(sender: str, head: str, number: int) -> bool:
        call = Call(number, number, Blob(f"w{number}", 4), head, (number, 1), d2d=True)
        return any(isinstance(command, RunOp) for command in trainer.step(Delivered(sender, call), 1.0))

    neighbour = next(peer.task for peer in peers if peer.role == "trainer" and peer != leaf)
    assert not trains(neighbour, neighbour, 9)
    assert not trains(neighbour, leaf.parent, 9), "a call that a neighbour passed on could be changed"
    assert not trains(leaf.parent, neighbour, 9), "the answer would go elsewhere"
    assert trains(leaf.parent, leaf.parent, 1)
    assert trainer.progress() == 1
    for order in (RelayRequest(1, (1, 1), ("x",)), StartConsensus((1, 1, 1), 1, {"x": 1.0}, 10.0)):
        assert all(isinstance(command, ReportMetric) for command in trainer.step(Delivered(neighbour, order), 1.0))
    trainer.step(Restored(0, tuple(replace(peer, parent="a9") if peer == leaf else peer for peer in peers)), 2.0)
    assert not trains(leaf.parent, leaf.parent, 3), "it belongs to another cluster now"


# -- D2D averaging ------------------------------------------------------------------------------------


@pytest.mark.parametrize("uplink", ["sample", "diversity"])
@pytest.mark.parametrize("graph", tiered_cases(["full", "ring", "geometric", "small_world", "measured"], 1, 3))
@pytest.mark.parametrize(
    "peers",
    [star(5), tree(2, 3), pytest.param(tree(3, 1, 1, between=2), marks=pytest.mark.slow)],
    ids=["star", "two layers", "three layers"],
)
def test_d2d_with_enough_iterations_equals_the_flat_star(peers: tuple[Peer, ...], graph: str, uplink: str):
    spec = job(mode="d2d", uplink=uplink, consensus={"graph": graph, "shrink": 1e-10})
    schedule, finish, watch = run(peers, spec, 3, tolerance=1e-6)
    weights = weights_of(schedule, finish)
    assert weights[0] == pytest.approx(expected_fedavg_parameter(3, 5), abs=1e-6)
    assert weights[1:] == pytest.approx(expected_shares(range(5)), abs=1e-6)
    assert all(error < 1e-6 for error in watch.errors)


@pytest.mark.parametrize("seed", tiered_cases(range(60), 3, 8))
def test_d2d_counts_nothing_twice_and_loses_nothing_whatever_crashes(seed: int):
    faults = FaultRates(duplicate=0.2, lost_timer=0.1, crashes=6)
    peers = [tree(3, 2), tree(2, 1, 2, between=2), star(4)][seed % 3]
    uplink = "diversity" if seed % 2 else "sample"
    spec = job(mode="d2d", uplink=uplink, consensus={"graph": "ring", "shrink": 1e-10, "stall_s": 500.0})
    schedule, finish, watch = run(peers, spec, seed, faults, tolerance=1e-6)
    assert weights_of(schedule, finish) == watch.rounds[3]
    assert sorted(watch.included_slots) == [1, 2, 3]


@pytest.mark.parametrize("seed", tiered_cases(range(40), 4, 12))
def test_members_that_leave_for_good_do_not_stop_the_round(seed: int):
    faults = FaultRates(duplicate=0.2, crashes=2, leaves=2, never_killed=("root",))
    peers = [tree(3, 3), star(5), tree(2, 2, 2, between=2)][seed % 3]
    mode = ["d2d", "vertical", "auto"][seed % 3]
    spec = job(mode=mode, consensus={"shrink": 1e-10, "stall_s": 500.0}, downlink="relay" if seed % 2 else "direct")
    schedule, finish, watch = run(peers, spec, seed, faults, tolerance=1e-6)
    assert weights_of(schedule, finish) == watch.rounds[3]


def test_the_error_left_by_few_iterations_is_reported():
    exact, _, _ = run(star(6), job(rounds=1, mode="vertical"))
    schedule, finish, watch = run(
        star(6), job(rounds=1, mode="d2d", consensus={"graph": "ring", "turns": 2}), tolerance=0.0
    )
    mean = weights_of(exact, exact.hosts["root"].finished)  # type: ignore[arg-type]
    distance = math.dist(weights_of(schedule, finish), mean)
    assert 0 < distance <= watch.errors[0] * (1 + 1e-9)
    record = schedule.hosts["root"].history[0]
    assert record.numbers["consensus_error"] == watch.errors[0]


@pytest.mark.thorough
def test_max_error_adds_iterations_until_the_measured_error_is_below_the_limit():
    _, _, watch = run(
        star(6), job(rounds=2, mode="d2d", consensus={"graph": "ring", "turns": 1, "max_error": 1e-7}), tolerance=1e-6
    )
    assert len(watch.errors) == 2
    assert all(error <= 1e-7 for error in watch.errors)

"""A simulated agent behaves like a live one when it stops, freezes or loses its workers."""

from __future__ import annotations

import io
from typing import Any

import pytest
from msgspec.structs import replace

from fog_agent.daemon.supervisor import MAX_CRASHES_WITHOUT_PROGRESS
from fog_common.wire.api.requests import ReadNode
from fog_learning.core.registry import METHODS
from fog_sim.faults import Fault, Schedule
from fog_sim.worker import SimWorker
from fog_sim.world import Simulation
from fog_testkit.campaigns import chaos
from fog_testkit.standins.opening import standin_backend


def test_an_agent_that_stops_cleanly_is_offline_at_once_and_returns_under_its_name():
    log = io.StringIO()
    world = Simulation(2, chaos.SLOW, standin_backend, seed=1, trace=log)
    world.kernel.run(5.0)
    world.inject(Schedule([Fault(0.0, "stop", "node-1", 10.0)]))
    world.kernel.run(7.0)
    assert world.coordinator.ask(ReadNode("node-1")).state == "offline"
    world.kernel.run(20.0)
    assert world.coordinator.ask(ReadNode("node-1")).state == "online"
    assert "another agent uses the name" not in log.getvalue()


def test_a_node_that_is_frozen_twice_wakes_to_its_events_in_their_order():
    """Otherwise it hears of the loss of its connection after the new one, and never speaks again."""
    world = Simulation(2, chaos.SLOW, standin_backend, seed=1)
    world.kernel.run(5.0)
    world.inject(
        Schedule(
            [Fault(0.0, "freeze", "node-1", 10.0), Fault(1.0, "reset", "node-1"), Fault(1.1, "freeze", "node-1", 15.0)]
        )
    )
    world.kernel.run(90.0)
    assert world.coordinator.ask(ReadNode("node-1")).state == "online"


def test_a_lossy_link_also_drops_heartbeats():
    world = Simulation(2, replace(chaos.SLOW, link=replace(chaos.SLOW.link, loss=0.5)), standin_backend, seed=1)
    world.kernel.run(60.0)
    assert world.broker.lost_frames > 5


def test_an_op_that_the_method_does_not_name_is_a_failed_op(monkeypatch: pytest.MonkeyPatch):
    method, log = METHODS["fedavg"], io.StringIO()
    monkeypatch.setitem(
        METHODS._loaded, "fedavg", replace(method, ops=tuple(row for row in method.ops if row.name != "mean"))
    )
    world = Simulation(2, chaos.SLOW, standin_backend, seed=1, trace=log)
    world.run(world.submit(chaos.JOB), 20.0)
    assert "mean: method fedavg names no op 'mean', only init, train" in log.getvalue()


def aborting(monkeypatch: pytest.MonkeyPatch, *nodes: str, op: str = "train") -> dict[str, int]:
    """Let an op abort every worker on these nodes; node -> number of its workers so far."""
    done, ends = SimWorker._op_done, dict.fromkeys(nodes, 0)

    def abort(worker: SimWorker, compute: Any, *result: Any) -> None:
        name = worker.node.name
        if compute.op != op or name not in nodes:
            done(worker, compute, *result)
            return
        ends[name] += 1
        worker.kill()
        worker.node.on_worker_exited(worker, -6)

    monkeypatch.setattr(SimWorker, "_op_done", abort)
    return ends


@pytest.mark.slow
def test_a_worker_that_aborts_in_every_training_is_given_up_and_the_job_goes_on(monkeypatch: pytest.MonkeyPatch):
    ends = aborting(monkeypatch, "node-1")
    world = Simulation(2, chaos.SLOW, standin_backend, seed=1)
    name = world.submit({**chaos.JOB, "train": {"rounds": 200}, "stragglers": {"quorum": 0.5}})
    status = world.run(name, 1000.0)
    assert (status["state"], ends) == ("finished", {"node-1": MAX_CRASHES_WITHOUT_PROGRESS})
    (problem,) = status["problems"]
    assert problem.startswith(
        "node-1 contributed nothing in 200 of 200 rounds: its worker ended 8 times without progress, "
        "the last time: killed by SIGABRT"
    )
    assert problem in status["line"]


def test_a_job_that_ends_before_an_aborting_worker_is_given_up_still_names_the_worker(monkeypatch: pytest.MonkeyPatch):
    aborting(monkeypatch, "node-1")
    world = Simulation(2, chaos.SLOW, standin_backend, seed=1)
    status = world.run(world.submit(chaos.JOB), 1000.0)  # its quorum is all nodes
    rounds = status["rounds"]
    reason = f"node-1 contributed nothing in {rounds} of {rounds} rounds: its worker ended: killed by SIGABRT"
    assert (status["state"], status["why"], status["round"]) == ("failed", reason, rounds)


@pytest.mark.slow
def test_a_worker_that_crashed_twice_and_recovered_is_not_reported_as_a_problem():
    world = Simulation(2, chaos.SLOW, standin_backend, seed=1)
    name = world.submit({**chaos.JOB, "train": {"rounds": 60}})
    world.inject(Schedule([Fault(5.0, "kill_worker", "node-1"), Fault(10.0, "kill_worker", "node-1")]))
    status = world.run(name, 1000.0)
    assert (status["state"], status["problems"]) == ("finished", [])


def test_a_server_whose_workers_abort_moves_to_another_node(monkeypatch: pytest.MonkeyPatch):
    ends = aborting(monkeypatch, "cloud-1", op="mean")
    world = Simulation(2, chaos.SLOW, standin_backend, seed=1)
    status = world.run(world.submit(chaos.JOB), 1000.0)
    assert (status["state"], ends) == ("finished", {"cloud-1": MAX_CRASHES_WITHOUT_PROGRESS})


def test_a_job_whose_training_aborts_everywhere_fails_with_the_reason(monkeypatch: pytest.MonkeyPatch):
    ends = aborting(monkeypatch, "node-1", "node-2")
    world = Simulation(2, chaos.SLOW, standin_backend, seed=1)
    status = world.run(world.submit(chaos.JOB), 1000.0)
    assert (status["state"], ends) == (
        "failed",
        {"node-1": MAX_CRASHES_WITHOUT_PROGRESS, "node-2": MAX_CRASHES_WITHOUT_PROGRESS},
    )
    assert status["why"].startswith(
        "node-1, node-2: its worker ended 8 times without progress, the last time: killed by SIGABRT; "
    )

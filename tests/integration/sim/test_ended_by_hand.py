"""Jobs that a person ends, in a simulated fleet: by `stop` with the model so far, by `cancel` with or without it."""

from __future__ import annotations

from typing import Any

import pytest

from fog_coordinator.state.timeouts import Rules
from fog_sim.faults import Fault, Schedule
from fog_sim.world import Simulation
from fog_testkit.campaigns import chaos
from fog_testkit.standins.opening import standin_backend
from support.shares import shares_backend

MANY = {**chaos.JOB, "train": {"rounds": 400}}


def start_job(rounds: int) -> tuple[Simulation, str]:
    """A job that has closed so many rounds."""
    world = Simulation(3, chaos.SLOW, standin_backend, seed=1)
    name = world.submit(MANY)
    while len(world.status(name)["history"]) < rounds:
        world.kernel.run(world.kernel.now + 0.5)
        assert world.kernel.now < 100.0
    return world, name


def model(world: Simulation, name: str) -> tuple[int, int]:
    """(exit code of `job.result`, bytes of the model that the coordinator keeps)."""
    return world.coordinator.request("job.result", job=name).exit_code, len(world.coordinator.results.get(name, b""))


@pytest.mark.parametrize(
    ("command", "arguments", "end"),
    [
        ("job.stop", {}, ("finished", "stopped by its user")),
        ("job.cancel", {"keep": True}, ("cancelled", "cancelled by its user")),
    ],
)
def test_a_job_that_is_stopped_or_cancelled_with_keep_leaves_its_latest_model(
    command: str, arguments: dict[str, Any], end: tuple[str, str]
):
    world, name = start_job(3)
    assert world.coordinator.request(command, job=name, **arguments).body["state"] == "running"
    assert world.coordinator.request(command, job=name, **arguments).exit_code == 0
    status = world.run(name, 30.0)
    assert (status["state"], status["why"]) == end
    assert 3 <= status["round"] < 400
    assert status["line"].count(end[0]) == 1, "the state is named once"
    code, size = model(world, name)
    assert code == 0 and size > 0
    assert world.coordinator.request(command, job=name, **arguments).exit_code == 0


@pytest.mark.parametrize("job", [chaos.JOB, chaos.TREE], ids=["star", "tree"])
@pytest.mark.parametrize("where", ["central", "federated"])
def test_a_stopped_job_delivers_the_model_of_the_last_round_that_it_lists(job: dict[str, Any], where: str):
    def submit(rounds: int) -> tuple[Simulation, str]:
        world = Simulation(chaos.CAMPUS if job is chaos.TREE else 3, chaos.SLOW, shares_backend, seed=1)
        return world, world.submit({**job, "train": {"rounds": rounds}, "evaluation": {"where": where}})

    world, name = submit(400)
    while len(world.status(name)["history"]) < 2:
        world.kernel.run(world.kernel.now + 0.5)
        assert world.kernel.now < 100.0
    world.kernel.run(world.kernel.now + 1.0)  # the next round is closed, but not yet evaluated
    world.coordinator.request("job.stop", job=name)
    stopped = world.run(name, 60.0)
    rounds = [entry["round"] for entry in stopped["history"]]
    assert rounds == list(range(1, stopped["round"] + 1))
    world, name = submit(rounds[-1])
    assert world.run(name, 200.0)["digest"] == stopped["digest"]


def test_a_cancelled_job_whose_model_is_not_wanted_ends_at_once():
    world, name = start_job(3)
    assert world.coordinator.request("job.cancel", job=name).body["state"] == "cancelled"
    assert model(world, name) == (4, 0)


def test_a_job_that_has_no_model_yet_is_cancelled_and_not_stopped():
    world = Simulation(1, chaos.SLOW, standin_backend, seed=1)
    name = world.submit({**MANY, "nodes": {"count": 2}})
    refused = world.coordinator.request("job.stop", job=name)
    assert (refused.exit_code, refused.error) == (
        4,
        f"{name} is waiting nodes and has no model yet; `fogctl job cancel {name}` ends it",
    )
    assert world.coordinator.request("job.cancel", job=name, keep=True).body["state"] == "cancelled"


def test_cancel_waits_only_a_limited_time_for_a_model_that_cannot_be_delivered():
    world, name = start_job(3)
    world.inject(Schedule([Fault(0.0, "cut", node, 300.0) for node in world.nodes]))
    world.kernel.run(world.kernel.now + 1.0)
    asked_at = world.kernel.now
    world.coordinator.request("job.cancel", job=name, keep=True)
    status = world.run(name, 200.0)
    assert status["state"] == "cancelled"
    assert status["why"].endswith(f"did not deliver its model within {Rules().cancel_s:.0f} s, so none is kept")
    assert Rules().cancel_s <= status["ended_at"] - asked_at <= Rules().cancel_s + 5.0

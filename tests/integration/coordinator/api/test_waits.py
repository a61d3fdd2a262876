"""The waits that `job status` shows for a simulated fleet."""

from __future__ import annotations

from typing import Any

from fog_sim.faults import Fault, Schedule
from fog_sim.world import Simulation
from fog_testkit.campaigns import chaos
from fog_testkit.standins.opening import standin_backend


def wait(status: dict[str, Any], words: str) -> dict[str, Any]:
    found = [wait for wait in status["waits"] if words in wait["what"]]
    assert len(found) == 1, (words, status["waits"])
    assert 0 < found[0]["since"] <= status["now"]
    return found[0]


def test_a_full_disk_is_shown_as_a_wait_until_there_is_space():
    world = Simulation(2, chaos.SLOW, standin_backend, seed=1)
    name = world.submit(chaos.JOB)
    world.inject(Schedule([Fault(3.0, "disk_full", "cloud-1", 9.0)]))
    world.kernel.run(world.kernel.now + 9.0)
    found = wait(world.status(name), "cloud-1: cannot write a checkpoint")
    assert found["since_s"] > 2.0
    assert found["until_s"] is not None
    assert found["until_s"] <= 2.0
    assert world.run(name, 100.0)["state"] == "finished"
    assert not world.status(name)["waits"]


def test_an_ended_task_shows_the_last_round_that_it_took_part_in():
    world = Simulation(2, chaos.SLOW, standin_backend, seed=1)
    name = world.submit(chaos.JOB)
    while len(world.status(name)["history"]) < 2:
        world.kernel.run(world.kernel.now + 0.2)
    world.inject(Schedule([Fault(0.0, "leave", "node-2")]))
    status = world.run(name, 300.0)
    both = max(entry["round"] for entry in status["history"] if entry["updates"] == 2)
    assert both < status["rounds"]
    assert {task["node"]: task["round"] for task in status["tasks"]} == {
        "cloud-1": status["rounds"],
        "node-1": status["rounds"],
        "node-2": both,
    }

"""A coordinator whose state is gone, or an older copy, beside a running job: the job goes on, and is known again."""

from __future__ import annotations

import copy
from typing import Any

import pytest

from fog_sim.faults import Fault, Schedule
from fog_sim.world import Simulation
from fog_testkit.campaigns import chaos
from fog_testkit.standins.opening import standin_backend
from support.shares import shares_backend

ROUNDS = 28
STAR = {**chaos.JOB, "train": {"rounds": ROUNDS}}
TREE = {
    **chaos.TREE,
    "nodes": {},
    "method": {"name": "fog", "local_steps": 1},
    "topology": {"layers": [{"on": "member", "size": 2}]},
    "train": {"rounds": ROUNDS},
}


class Lost:
    """A simulated job whose coordinator is replaced while it runs."""

    def __init__(self, spec: dict[str, Any] = STAR, backend: Any = standin_backend) -> None:
        self.world = Simulation(4, chaos.SLOW, backend, seed=1)
        self.job = self.world.submit(spec)

    def until_round(self, number: int) -> None:
        while self.world.status(self.job)["round"] < number:
            self.wait(0.5)
            assert self.world.kernel.now < 300.0, self.world.status(self.job)["line"]

    def wait(self, seconds: float) -> None:
        self.world.kernel.run(self.world.kernel.now + seconds)

    def incarnations(self) -> dict[str, int]:
        return {
            name: node.workers[self.job].incarnation
            for name, node in self.world.nodes.items()
            if self.job in node.workers
        }

    def replace(self, rows: dict[str, dict[Any, bytes]], away_s: float = 1.0) -> None:
        """Another coordinator begins, with these rows in its journal."""
        self.world.coordinator.kill()
        self.wait(away_s)
        self.world.coordinator.rows = rows
        self.world.coordinator.results = {}
        self.world.coordinator.boot()

    def until_known(self) -> None:
        while self.world.coordinator.request("job.status", job=self.job).exit_code:
            self.wait(0.5)
            assert self.world.kernel.now < 60.0

    def finished(self) -> dict[str, Any]:
        status = self.world.run(self.job, 900.0)
        assert (status["state"], status["round"]) == ("finished", ROUNDS), status["line"]
        assert self.world.coordinator.request("job.result", job=self.job).exit_code == 0
        assert self.world.coordinator.results[self.job]
        return status


def undisturbed(spec: dict[str, Any], backend: Any) -> str:
    return str(Lost(spec, backend).finished()["digest"])


@pytest.mark.parametrize(("spec", "backend"), [(STAR, standin_backend), (TREE, shares_backend)], ids=["star", "tree"])
def test_a_job_outlives_the_loss_of_the_coordinators_state(spec: dict[str, Any], backend: Any):
    lost = Lost(spec, backend)
    lost.until_round(5)
    workers = lost.incarnations()
    lost.replace({})
    lost.until_known()
    assert lost.incarnations() == workers, "no worker was ended"
    status = lost.finished()
    assert lost.incarnations() == {}
    assert status["digest"] == undisturbed(spec, backend)
    assert status["history"][-1]["round"] == ROUNDS
    events = [event["text"] for event in lost.world.coordinator.request("job.logs", job=lost.job).body["events"]]
    assert any("taken over from" in text and "this coordinator did not know it" in text for text in events)


def test_an_older_copy_of_the_state_catches_up_with_the_nodes():
    lost = Lost()
    lost.until_round(3)
    rows = copy.deepcopy(lost.world.coordinator.rows)
    view = lost.world.status(lost.job)["view"]
    lost.world.inject(
        Schedule(
            [
                Fault(0.0, "kill_worker", "node-1"),
                Fault(0.0, "drain", "cloud-1", 5.0),
                Fault(8.0, "kill_worker", "node-2"),
            ]
        )
    )
    lost.wait(20.0)
    newer, workers = lost.world.status(lost.job), lost.incarnations()
    assert newer["view"] > view + 2
    lost.replace(rows)
    lost.wait(10.0)
    status = lost.world.status(lost.job)
    assert status["view"] == newer["view"]
    assert {task["task"]: task["node"] for task in status["tasks"]} == {
        task["task"]: task["node"] for task in newer["tasks"]
    }
    assert lost.incarnations() == workers
    lost.finished()


def test_a_node_that_is_lost_together_with_the_journal_does_not_block_the_job():
    lost = Lost()
    lost.until_round(3)
    lost.world.inject(Schedule([Fault(0.0, "power_loss", "node-2", 500.0)]))
    lost.replace({}, away_s=0.2)
    lost.until_known()
    lost.finished()


def test_a_result_that_a_coordinator_did_not_expect_is_delivered_again():
    lost = Lost({**STAR, "train": {"rounds": 5}})
    lost.wait(0.3)
    rows = copy.deepcopy(lost.world.coordinator.rows)
    lost.until_round(3)
    lost.replace(rows, away_s=5.0)  # the job ends meanwhile; by these rows it has not begun
    status = lost.world.run(lost.job, 60.0)
    assert (status["state"], status["round"]) == ("finished", 5), status["line"]
    assert lost.world.coordinator.results[lost.job]
    events = [event["text"] for event in lost.world.coordinator.request("job.logs", job=lost.job).body["events"]]
    assert any("delivers it again" in text for text in events)

"""Jobs of which some nodes cannot train: the rounds go on without them, and status, log and end name them with the
reason.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

import pytest

from fog_common.errors import OpError
from fog_learning.job.sections import JobFile
from fog_sim.costs import nominal_costs
from fog_sim.world import Simulation
from fog_testkit.campaigns import chaos
from fog_testkit.standins.shares import SharesBackend

ROUNDS = 4
TREE = {"method": {"name": "fog", "local_steps": 2}, "topology": {"layers": [{"on": "member", "size": 2}]}}


class FailingBackend(SharesBackend):
    """Training fails for some slots, in the given rounds."""

    def __init__(
        self, job: JobFile, slots: Mapping[str, int], roster_size: int, lame: Mapping[int, Collection[int]]
    ) -> None:
        super().__init__(job, slots, roster_size)
        self.lame = lame

    def run(self, op: str, task: str, inputs: Mapping[str, Any], params: Mapping[str, Any]) -> Any:
        if op == "train" and params["round"] in self.lame.get(int(params["slot"]), ()):
            raise OpError("the sensor gave no rows")
        return super().run(op, task, inputs, params)


def run_job(
    lame: Mapping[int, Collection[int]], slowness: Mapping[str, float] = {}, **sections: Any
) -> tuple[Simulation, dict[str, Any]]:
    def backend(job: JobFile, slots: dict[str, int], roster_size: int) -> Any:
        opened = FailingBackend(job, slots, roster_size, lame)
        return opened, nominal_costs(job, 256)

    world = Simulation(4, chaos.SLOW, backend, seed=1)
    for name, times in slowness.items():
        world.nodes[name].slowness = times
    job = world.submit({**chaos.JOB, "train": {"rounds": ROUNDS}, **sections})
    return world, world.run(job, 300.0)


def lost(nodes: str, rounds: int) -> str:
    return f"{nodes} contributed nothing in {rounds} of {ROUNDS} rounds: train: the sensor gave no rows"


ALWAYS = range(1, ROUNDS + 1)


@pytest.mark.parametrize("method", [{}, TREE], ids=["fedavg", "fog"])
def test_a_node_that_never_contributes_is_named_and_tolerated_within_the_quorum(method: dict[str, Any]):
    world, status = run_job({1: ALWAYS}, stragglers={"quorum": 0.75}, **method)
    assert status["state"] == "finished"
    assert lost("node-2", ROUNDS) in status["problems"]
    assert status["line"] == f"finished after {ROUNDS} of {ROUNDS} rounds: {lost('node-2', ROUNDS)}"
    events = [event["text"] for event in world.coordinator.request("job.logs", job=status["job"]).body["events"]]
    assert events.count("node-2 contributed nothing to this round: train: the sensor gave no rows") == 1


def test_a_job_fails_if_more_nodes_gave_nothing_than_its_quorum_allows():
    _, status = run_job({1: ALWAYS, 2: ALWAYS}, stragglers={"quorum": 0.75})
    assert (status["state"], status["why"]) == ("failed", lost("node-2, node-3", ROUNDS))
    assert status["round"] == ROUNDS


def test_a_node_that_failed_in_some_rounds_is_named_and_fails_no_job():
    _, status = run_job({1: (1, 3)})
    assert status["state"] == "finished"
    assert status["problems"] == [lost("node-2", 2)]


def test_a_job_in_which_no_node_can_train_names_the_node_beside_the_slot():
    _, status = run_job(dict.fromkeys(range(4), ALWAYS))
    assert status["state"] == "failed"
    assert "node-1 (slot 0): training failed: train: the sensor gave no rows" in status["why"]


@pytest.mark.parametrize("method", [{}, TREE], ids=["fedavg", "fog"])
def test_a_node_whose_updates_always_come_too_late_is_named(method: dict[str, Any]):
    _, status = run_job(
        {}, {"node-2": 20.0}, stragglers={"quorum": 0.5, "grace_s": 2.0}, **method
    )  # enough for all others
    assert status["line"] == (
        "finished after 4 of 4 rounds: node-2 contributed nothing in 4 of 4 rounds: "
        "its update came too late or was refused"
    )


def test_late_updates_that_are_accepted_count():
    _, status = run_job(
        {},
        {"node-2": 3.0},
        train={"rounds": 12},
        stragglers={"quorum": 0.5, "grace_s": 0.1, "late": "accept", "late_rounds": 8},
    )
    assert status["line"] == "finished after 12 of 12 rounds"


@pytest.mark.parametrize("method", [{}, TREE], ids=["fedavg", "fog"])
def test_nodes_that_were_not_chosen_are_neither_named_nor_absent(method: dict[str, Any]):
    _, status = run_job(
        {}, participation={"count": 1}, train={"rounds": 3}, **method
    )  # at least one node is never chosen
    assert (status["line"], status["problems"]) == ("finished after 3 of 3 rounds", [])
    assert [(record["updates"], record["absent"]) for record in status["history"]] == [(1, [])] * 3


def test_a_sampled_node_is_judged_by_the_rounds_for_which_it_was_chosen():
    sections = {"participation": {"count": 3}, "train": {"rounds": 12}, "stragglers": {"quorum": 0.7, "grace_s": 2.0}}
    for _, status in (run_job({}, {"node-2": 20.0}, **sections), run_job({1: range(13)}, **sections)):
        due = sum(record["absent"] == [1] for record in status["history"])
        assert 3 <= due < 12
        assert [text.split(":")[0] for text in status["problems"]] == [
            f"node-2 contributed nothing in {due} of {due} rounds in which it was expected"
        ]

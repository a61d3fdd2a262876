"""One model over several sources in a simulated fleet: it is that of one process with the sources that the history
names.
"""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from fog_sim.faults import Fault, Schedule
from fog_sim.world import Simulation
from fog_testkit.campaigns import chaos
from fog_testkit.campaigns.oracles.base import compare_with_one_process
from fog_testkit.standins.opening import standin_backend
from support.few import tiered_cases

SHORT = replace(chaos.MULTI_SOURCE, job={**chaos.MULTI_SOURCE_JOB, "train": {"rounds": 8}})
FOR_GOOD = 1e6


@pytest.fixture(scope="module")
def undisturbed() -> bytes:
    """The final weights."""
    return chaos.play(1, Schedule(), SHORT)[1]


@pytest.mark.parametrize(
    ("kind", "node", "seconds"),
    tiered_cases(
        [
            ("power_loss", "cloud-1", FOR_GOOD),
            ("kill_worker", "node-2", 0.0),
            ("drain", "cloud-1", FOR_GOOD),
            ("power_loss", "cloud-2", FOR_GOOD),
            ("drain", "cloud-2", FOR_GOOD),
            ("cut", "node-3", 6.0),
            ("kill_coordinator", "", 5.0),
            ("restart_broker", "", 5.0),
        ],
        3,
        3,
    ),
)
def test_a_fault_that_loses_no_source_does_not_change_the_weights(
    kind: str, node: str, seconds: float, undisturbed: bytes
):
    """The junction is on cloud-1, the segment behind it on cloud-2."""
    outcome, weights = chaos.play(1, Schedule([Fault(13.3, kind, node, seconds)]), SHORT)  # type: ignore[arg-type]
    assert (outcome.violations, outcome.whole) == ((), True)
    assert weights == undisturbed


def test_all_tasks_roll_back_further_if_a_source_may_lack_a_lost_junctions_checkpoint():
    """The new junction begins at checkpoint 3. A source does not answer, so all go back to checkpoint 2, which they
    must still have.
    """
    faults = [
        Fault(16.53, "freeze", "node-2", 11.5),
        Fault(17.85, "half_open", "cloud-1", 21.9),
        Fault(18.22, "half_open", "node-3", 17.4),
    ]
    assert chaos.play(1, Schedule(faults), SHORT)[0].violations == ()


def test_rounds_continue_without_a_lost_source_and_the_status_names_it():
    world = Simulation(SHORT.nodes, SHORT.fleet, standin_backend, seed=1)
    name = world.submit(SHORT.job)
    world.inject(Schedule([Fault(13.3, "cut", "node-2", FOR_GOOD)]))
    world.kernel.run(world.kernel.now + 20.0)
    waits, offline = (
        "3 of 4 features of step 13, waiting for node-2, continues without it in 5 s at the latest",
        "source-1 waits for node-2: its connection ended; offline",
    )
    assert world.status(name)["line"] == f"round 4: {waits}; {offline} for 7 s"
    world.kernel.run(world.kernel.now + 15.0)
    status = world.status(name)
    assert status["line"].endswith(f"; {offline} for 22 s")
    assert [task["note"] for task in status["tasks"] if task["note"]] == [
        "source-1 takes no part from step 9 on; its features count as 0 until it is back"
    ]
    history = world.run(name, 100.0)["history"]
    assert [record["absent"] for record in history] == [[]] * 2 + [[1]] * 6


def test_a_job_that_a_person_stops_has_the_model_of_its_last_closed_round():
    """The newest checkpoint is that of a round whose evaluation was still to come."""
    world = Simulation(SHORT.nodes, SHORT.fleet, standin_backend, seed=1)
    name = world.submit(SHORT.job)
    world.kernel.run(world.kernel.now + 15.0)
    world.coordinator.request("job.stop", job=name)
    status = world.run(name, 60.0)
    assert status["why"] == "stopped by its user"
    assert 1 < len(status["history"]) < 8
    assert compare_with_one_process(status["history"], status["digest"], SHORT.job["method"], range(4)) == []


def test_the_oracle_detects_a_wrong_loss_and_a_wrong_model():
    world = Simulation(SHORT.nodes, SHORT.fleet, standin_backend, seed=1)
    status = world.run(world.submit(SHORT.job), 60.0)
    history, method = status["history"], SHORT.job["method"]
    assert compare_with_one_process(history, status["digest"], method, range(4)) == []
    assert (
        len(
            compare_with_one_process(
                [*history[:3], {**history[3], "absent": [2]}, *history[4:]], status["digest"], method, range(4)
            )
        )
        == 2
    )
    assert len(compare_with_one_process(history, "", method, range(4))) == 1

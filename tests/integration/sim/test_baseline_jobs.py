"""Jobs that learn machines on a simulated fleet: topologies, a lost node, and the test on a machine left out."""

import numpy as np
import pytest

import foglearn
from fog_common.errors import ConfigError
from fog_learning.job.sections import job_spec
from fog_learning.training.backends.baseline.readings import BaselineBackend
from fog_learning.validation.job_reader import job_from
from fog_sim.costs import torch_backend
from fog_sim.faults import Fault, Schedule
from fog_sim.world import Simulation
from fog_testkit.campaigns import chaos
from support.machines import JOB, WINDOWS, hall, pump

HALL = JOB | {"data": {"name": "hall", "windows": WINDOWS | {"group": "machine"}}}
TREE = {"method": {"name": "fog"}, "topology": {"layers": [{"size": 3}]}}
MASKED = {"privacy": {"secure_aggregation": True}}


@pytest.fixture
def log(tmp_path, monkeypatch):
    monkeypatch.setenv("FOGLEARN_DATA", str(tmp_path))
    (tmp_path / "hall").mkdir()
    hall(**{f"p{size}": pump(300, size, size) for size in range(1, 7)}).to_csv(
        file := tmp_path / "hall/log.csv", index=False
    )
    return file


@pytest.mark.parametrize("sections", [{}, TREE, MASKED, TREE | MASKED], ids=["star", "tree", "masked", "masked tree"])
def test_each_machine_reaches_the_result_unless_masks_hide_it(log, sections):
    report = foglearn.simulate(HALL | sections, 6, level="message").status.report
    assert (
        report.summary.startswith("Learned 6 machines, each from 5 minutes (300 rows)") and report.examples == 6 * 291
    )
    expected = [] if "privacy" in sections else [(f"p{size}", "own") for size in range(1, 7)]
    assert [(each.machine, each.baseline) for each in report.machines] == expected


@pytest.mark.parametrize("sections", [{}, TREE], ids=["star", "tree"])
def test_the_job_goes_on_without_a_node_that_is_lost_between_its_rounds(log, sections, monkeypatch):
    world = Simulation(6, chaos.SLOW, torch_backend, seed=1)
    train = BaselineBackend._train

    def train_and_die(backend, received, slot, is_last):
        if slot == 4 and is_last:
            node = world.coordinator.core.job_table["m"].job.roster[slot]
            world.inject(Schedule([Fault(0.0, "power_loss", node, 1e6)]))
        return train(backend, received, slot, is_last)

    monkeypatch.setattr(BaselineBackend, "_train", train_and_die)
    status = world.run(world.submit(HALL | sections), 900.0)
    assert status["state"] == "finished" and "are not learned" in status["report"]["notes"][0]
    assert [each["machine"] for each in status["report"]["machines"]] == ["p1", "p2", "p3", "p4", "p6"]


def test_a_named_node_that_is_lost_while_it_reads_is_not_awaited_for_ever(log):
    world = Simulation(3, chaos.SLOW, torch_backend, seed=1)
    job = world.submit(HALL | {"nodes": {"select": {"names": ["node-1", "node-2", "node-3"]}}})
    world.inject(Schedule([Fault(0.0, "power_loss", "node-2", 1e6)]))
    status = world.run(job, 900.0)
    assert status["state"] == "finished" and "node-2" in str(status["report"]["notes"]), status["line"]


def test_a_stored_job_is_read_as_it_was_written():
    assert job_from(job_spec(job_from(HALL))) == job_from(HALL)


@pytest.mark.parametrize(
    ("sections", "error"),
    [({"data": {"name": "hall"}}, "watches a time series"), ({"evaluation": {"false_alarms": 0.1}}, "use kmeans")],
)
def test_a_key_that_would_have_no_effect_is_refused(sections, error):
    with pytest.raises(ConfigError, match=error):
        job_from(HALL | sections)


def labelled(seed):
    is_worn = np.arange(1600) // 400 % 2 == 1
    return pump(1600, seed).assign(label=np.where(is_worn, "worn", "good"))


@pytest.mark.parametrize("is_alike", [True, False], ids=["alike", "each wears in its own way"])
def test_a_classifier_is_also_tested_on_a_machine_left_out(log, is_alike):
    machines = {name: labelled(seed) for seed, name in enumerate(("current", "flow", "pressure"))}
    for name, table in machines.items():
        table.loc[table["label"] == "worn", "flow" if is_alike else name] *= 0.8
    hall(**machines).to_csv(log, index=False)
    job = {"model": {"name": "ridge", "test_unseen_machines": True}, "evaluation": {"where": "federated"}}
    for run in (foglearn.train(log), foglearn.simulate(HALL | job | TREE, 6, level="message")):
        report = run.status.report
        assert report.accuracy > 0.9 and (report.unseen_accuracy > 0.9) == is_alike
        assert ("Expect that on a new machine" in str(report)) != is_alike

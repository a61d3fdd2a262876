"""`checkpoint.every_s`: what is written, and what a crash, a move and a stop lose."""

from __future__ import annotations

import pytest

from fog_common.errors import ConfigError
from fog_learning.validation.job_reader import job_from
from fog_sim.disk import JobDisk
from fog_sim.faults import Fault, Schedule
from fog_sim.world import Simulation
from fog_testkit.campaigns import chaos
from fog_testkit.standins.opening import standin_backend

EVERY_S = 30.0
JOB = {**chaos.JOB, "train": {"rounds": 80}}
SELDOM = {**JOB, "checkpoint": {"every_s": EVERY_S}}


@pytest.fixture
def written(monkeypatch):
    records, write = [], JobDisk.write
    monkeypatch.setattr(
        JobDisk, "write", lambda disk, record, *rest: (records.append(record), write(disk, record, *rest))
    )
    return records


def run_job(job, *faults, nodes=3, fleet=chaos.SLOW):
    world = Simulation(nodes, fleet, standin_backend, seed=1)
    name = world.submit(job)
    world.inject(Schedule(faults=list(faults)))
    status = world.run(name, 900.0)
    assert [each["round"] for each in status["history"]] == list(range(1, job["train"]["rounds"] + 1))
    return world.kernel.now, world.coordinator.results[name]


def test_root_and_replica_holder_write_once_per_interval_and_the_result_is_the_same(written):
    seconds, result = run_job(SELDOM)
    assert 2 * (seconds // EVERY_S) <= len(written) <= 2 * (seconds // EVERY_S + 2)
    written.clear()
    assert run_job(JOB)[1] == result and len(written) > 150


def test_a_crash_costs_at_most_one_interval_and_a_drain_costs_no_round():
    nodes = (*chaos.STAR.nodes, chaos.CLOUD_2)
    crash, drain = Fault(55.0, "kill_worker", "cloud-1"), Fault(55.0, "drain", "cloud-1", 500.0)
    assert 10 < run_job(SELDOM, crash)[0] - run_job(JOB, crash)[0] <= EVERY_S
    assert run_job(SELDOM, drain, nodes=nodes)[0] - run_job(JOB, drain, nodes=nodes)[0] < 3


def test_a_stopped_job_ends_with_its_newest_round():
    world = Simulation(3, chaos.SLOW, standin_backend, seed=1)
    name = world.submit(SELDOM)
    world.kernel.run(world.kernel.now + 25.0)
    assert not world.status(name)["history"]
    world.coordinator.request("job.stop", job=name)
    status = world.run(name, 30.0)
    assert status["state"] == "finished" and len(status["history"]) > 10


def test_the_trainers_of_a_vertical_tree_write_no_model(written):
    run_job(chaos.UPWARDS.job, nodes=chaos.CAMPUS, fleet=chaos.SITES)
    assert {record.blobs for record in written if record.role == "trainer"} == {()}


@pytest.mark.parametrize("job", [chaos.RING_JOB, chaos.MULTI_SOURCE_JOB, chaos.MOVING_ROWS_TREE_JOB])
def test_jobs_whose_rounds_cannot_be_repeated_refuse_the_key(job):
    with pytest.raises(ConfigError, match=r"checkpoint\.every_s: .*; remove the key"):
        job_from({**job, "checkpoint": {"every_s": 60}})

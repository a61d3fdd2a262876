"""Jobs and nodes that a person removes, and names that are used again, in a simulated fleet."""

from __future__ import annotations

import copy
from typing import Any

import pytest

from fog_common.errors import ConfigError
from fog_coordinator.api.prometheus import MetricsExporter
from fog_learning.job.sections import JobFile
from fog_testkit.standins.opening import standin_backend
from support.operated import OperatedFleet, spec


def test_a_removed_job_leaves_nothing_but_its_version_and_a_line_in_the_audit_log():
    world = OperatedFleet().start_job(spec())
    assert "end it first" in world.expect_refusal("job.rm", job="a")
    digest = world.run_to_finish()["digest"]
    assert "has a model" in world.expect_refusal("job.rm", job="a")
    assert "has a model" in world.expect_refusal("job.rm", job="a", discard="0" * 64)
    world.inject_fault("kill_agent", "node-1", 20.0)
    world.request("job.rm", job="a", discard=digest)
    world.inject_fault("kill_coordinator")
    assert {table for table, rows in world.coordinator.rows.items() if rows} == {"nodes", "audit", "versions"}
    assert world.request("audit")["entries"][-1]["verb"] == "job.rm"
    world.wait(10.0)
    assert (world.coordinator.results, world.checkpoint_holders()) == ({}, ["node-1"])
    world.wait(20.0)
    assert world.checkpoint_holders() == []
    assert not any(node.removed_jobs for node in world.coordinator.core.node_table)


def cut_off_from_its_removal(node: str) -> OperatedFleet:
    world = OperatedFleet().start_job(spec())
    world.inject_fault("cut", node, 8.0)
    world.request("job.cancel", job="a")
    world.request("job.rm", job="a")
    world.inject_fault("kill_coordinator")
    assert "a" in world.nodes[node].workers
    return world


def test_a_worker_that_missed_the_removal_does_not_bring_its_job_back():
    world = cut_off_from_its_removal("cloud-1")
    world.wait(60.0)
    assert (world.request("job.list")["jobs"], world.checkpoint_holders()) == ([], [])


@pytest.mark.parametrize("node", ["cloud-1", "node-1"])
@pytest.mark.parametrize("notified", [True, False], ids=["notified", "never notified"])
def test_a_new_job_with_a_reused_name_inherits_neither_checkpoints_nor_counters(node: str, notified: bool):
    again = spec(rounds=3, seed=99, nodes={"select": {"names": ["node-1", "node-2", "node-3"]}})
    fresh = OperatedFleet().start_job(again).run_to_finish()
    world = cut_off_from_its_removal(node)
    if not notified:
        world.coordinator.core.node_table.get(node).removed_jobs = {}
    assert world.submit(again, 0.0) == "a"
    end = world.run_to_finish()
    assert (end["digest"], end["bytes"]["ideal"]) == (fresh["digest"], fresh["bytes"]["ideal"])


def test_the_fleets_histogram_counts_the_rounds_of_both_jobs_of_a_name():
    world = OperatedFleet()
    exporter = MetricsExporter(world.coordinator.core)
    for rounds in (8, 16):
        digest = world.start_job(spec()).run_to_finish()["digest"]
        samples = exporter.collect(world.kernel.now, connected=True, rejected={})
        assert samples["fog_round_duration_seconds_count"] == [((), rounds)]
        world.request("job.rm", job="a", discard=digest)


def refuses_seed_13(job: JobFile, slots: dict[str, int], roster_size: int) -> Any:
    if job.seed == 13:
        raise ConfigError("no such data")
    return standin_backend(job, slots, roster_size)


def test_a_jobs_name_is_reused_after_a_failed_start_but_not_after_it_has_trained():
    world = OperatedFleet(backend=refuses_seed_13)
    for _ in range(2):
        assert world.run(world.submit(spec(seed=13)), 60.0)["state"] == "failed"
    assert world.request("job.submit", spec=spec()) == {
        "job": "a",
        "state": "preparing",
        "repeated": False,
        "replaced": True,
    }
    world.inject_fault("kill_coordinator")
    world.run_to_finish()
    assert not any("no such data" in line for line in world.log())
    assert world.run(world.submit(spec(seed=13)), 60.0)["job"] == world.submit(spec()) == "a-2"


def test_an_older_journal_takes_over_the_job_that_replaced_a_failed_attempt():
    world = OperatedFleet(backend=refuses_seed_13)
    world.run(world.submit(spec(seed=13)), 60.0)
    rows = copy.deepcopy(world.coordinator.rows)
    world.start_job(spec(rounds=20)).coordinator.kill()
    world.coordinator.rows = rows
    world.coordinator.boot()
    world.wait_until(lambda: world.request("job.list", active=True)["jobs"])
    assert world.run_to_finish()["round"] == 20


def test_a_node_is_removed_once_it_is_offline_and_no_job_needs_it():
    world = OperatedFleet().start_job(spec())
    assert "stop its agent" in world.expect_refusal("node.rm", node="node-1")
    world.request("job.pause", job="a")
    world.inject_fault("leave", "node-1")
    assert "a task of a, which is paused" in world.expect_refusal("node.rm", node="node-1")
    world.request("job.cancel", job="a")
    world.request("node.rm", node="node-1")
    world.inject_fault("kill_coordinator")
    assert "node-1" not in [node["node"] for node in world.request("node.list")["nodes"]]
    assert "node-1" not in str(
        MetricsExporter(world.coordinator.core).collect(world.kernel.now, connected=True, rejected={})["fog_node_up"]
    )
    assert world.request("topology", job="a") and world.request("top") and world.status("a")
    world.inject_fault("join", "node-1")
    world.wait(5.0)
    assert world.request("node.show", node="node-1")["state"] == "online"

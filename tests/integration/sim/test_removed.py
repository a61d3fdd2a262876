"""Jobs and nodes that a person removes, and names that are used again, in a simulated fleet."""

from __future__ import annotations

import copy
from typing import Any

import pytest

from fog_common.errors import ConfigError
from fog_coordinator.api.prometheus import Exporter
from fog_learning.job.sections import JobFile
from fog_sim.costs import standin_backend
from support.operated import Operated, spec


def test_a_removed_job_leaves_nothing_but_its_version_and_a_line_in_the_audit_log():
    world = Operated().begin(spec())
    assert "end it first" in world.refused("job.rm", job="a")
    digest = world.finished()["digest"]
    assert "has a model" in world.refused("job.rm", job="a")
    assert "has a model" in world.refused("job.rm", job="a", discard="0" * 64)
    world.strike("kill_agent", "node-1", 20.0)
    world.do("job.rm", job="a", discard=digest)
    world.strike("kill_coordinator")
    assert {table for table, rows in world.coordinator.rows.items() if rows} == {"nodes", "audit", "versions"}
    assert world.do("audit")["entries"][-1]["verb"] == "job.rm"
    world.wait(10.0)
    assert (world.coordinator.results, world.holders()) == ({}, ["node-1"])
    world.wait(20.0)
    assert world.holders() == []
    assert not any(node.removed for node in world.coordinator.core.registry)


def cut_off_from_its_removal(node: str) -> Operated:
    world = Operated().begin(spec())
    world.strike("cut", node, 8.0)
    world.do("job.cancel", job="a")
    world.do("job.rm", job="a")
    world.strike("kill_coordinator")
    assert "a" in world.nodes[node].workers
    return world


def test_a_worker_that_missed_the_removal_does_not_bring_its_job_back():
    world = cut_off_from_its_removal("cloud-1")
    world.wait(60.0)
    assert (world.do("job.list")["jobs"], world.holders()) == ([], [])


@pytest.mark.parametrize("node", ["cloud-1", "node-1"])
@pytest.mark.parametrize("told", [True, False], ids=["told", "never told"])
def test_a_new_job_inherits_neither_saves_nor_counters_with_a_name(node: str, told: bool):
    again = spec(rounds=3, seed=99, nodes={"select": {"names": ["node-1", "node-2", "node-3"]}})
    fresh = Operated().begin(again).finished()
    world = cut_off_from_its_removal(node)
    if not told:
        world.coordinator.core.registry.get(node).removed = {}
    assert world.submit(again, 0.0) == "a"
    end = world.finished()
    assert (end["digest"], end["bytes"]["ideal"]) == (fresh["digest"], fresh["bytes"]["ideal"])


def test_the_fleets_histogram_counts_the_rounds_of_both_jobs_of_a_name():
    world = Operated()
    exporter = Exporter(world.coordinator.core)
    for rounds in (8, 16):
        digest = world.begin(spec()).finished()["digest"]
        samples = exporter.collect(world.kernel.now, connected=True, rejected={})
        assert samples["fog_round_duration_seconds_count"] == [((), rounds)]
        world.do("job.rm", job="a", discard=digest)


def refuses_seed_13(job: JobFile, slots: dict[str, int], roster_size: int) -> Any:
    if job.seed == 13:
        raise ConfigError("no such data")
    return standin_backend(job, slots, roster_size)


def test_failed_tries_do_not_take_the_name_and_a_job_with_rounds_does():
    world = Operated(backend=refuses_seed_13)
    for _ in range(2):
        assert world.run(world.submit(spec(seed=13)), 60.0)["state"] == "failed"
    assert world.do("job.submit", spec=spec()) == {"job": "a", "state": "preparing", "repeated": False, "replaced": True}
    world.strike("kill_coordinator")
    world.finished()
    assert not any("no such data" in line for line in world.log())
    assert world.run(world.submit(spec(seed=13)), 60.0)["job"] == world.submit(spec()) == "a-2"


def test_an_older_copy_of_the_state_takes_over_the_job_that_replaced_its_failed_try():
    world = Operated(backend=refuses_seed_13)
    world.run(world.submit(spec(seed=13)), 60.0)
    rows = copy.deepcopy(world.coordinator.rows)
    world.begin(spec(rounds=20)).coordinator.kill()
    world.coordinator.rows = rows
    world.coordinator.boot()
    world.until(lambda: world.do("job.list", active=True)["jobs"])
    assert world.finished()["round"] == 20


def test_a_node_is_removed_once_it_is_offline_and_no_job_needs_it():
    world = Operated().begin(spec())
    assert "stop its agent" in world.refused("node.rm", node="node-1")
    world.do("job.pause", job="a")
    world.strike("leave", "node-1")
    assert "a task of a, which is paused" in world.refused("node.rm", node="node-1")
    world.do("job.cancel", job="a")
    world.do("node.rm", node="node-1")
    world.strike("kill_coordinator")
    assert "node-1" not in [node["node"] for node in world.do("node.list")["nodes"]]
    assert "node-1" not in str(Exporter(world.coordinator.core).collect(world.kernel.now, connected=True, rejected={})["fog_node_up"])
    assert world.do("topology", job="a") and world.do("top") and world.status("a")
    world.strike("join", "node-1")
    world.wait(5.0)
    assert world.do("node.show", node="node-1")["state"] == "online"

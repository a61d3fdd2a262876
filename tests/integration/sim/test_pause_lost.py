"""Jobs without workers, and a coordinator that has lost its journal: it takes them over from the tables that nodes
store.
"""

from __future__ import annotations

import copy
from collections.abc import Mapping
from functools import cache, partial
from typing import Any

import pytest
from msgspec.structs import replace

from fog_agent.daemon import job_cleanup
from fog_common.wire.api.access_control import NodeRecord
from fog_common.wire.control.retained_jobs import JobEnd
from fog_coordinator.core import Core
from fog_coordinator.security.operators import Operators
from fog_sim import coordinator
from fog_sim.disk import SimDisk
from fog_sim.faults import Fault, Schedule
from fog_testkit.campaigns import chaos
from support.operated import spec
from support.serving import ServingWorld
from support.terminal import Terminal

ROUNDS = 6
RIGHTS = ("aggregate", "head", "see_samples")


@cache
def undisturbed() -> str:
    return str(Fleet().start_job(spec(rounds=ROUNDS)).run_to_finish()["digest"])


class Fleet(ServingWorld):
    def __init__(self, sealed: bool = False) -> None:
        super().__init__(2, sealed=sealed)

    def paused(self) -> Fleet:
        self.start_job(spec(rounds=ROUNDS)).request("job.pause", job="a")
        self.wait(3.0)
        return self

    def lose_journal(self, rows: Any = None, away: Mapping[str, float] = {}) -> None:
        """away: node -> seconds for which it has no power."""
        self.coordinator.kill()
        self.coordinator.rows = rows or {}
        self.inject(Schedule([Fault(0.0, "power_loss", node, seconds) for node, seconds in away.items()]))
        self.kernel.run(self.kernel.now + 0.5)
        self.coordinator.boot()

    def state(self, job: str = "a") -> str:
        return next((each["state"] for each in self.request("job.list")["jobs"] if each["job"] == job), "")

    @property
    def root(self) -> str:
        return next(task["node"] for task in self.status("a")["tasks"] if task["task"] == "server")

    def resumes_to_same_weights(self) -> bool:
        self.request("job.resume", job="a")
        return bool(self.run_to_finish()["digest"] == undisturbed())


@pytest.mark.parametrize(
    ("journal", "restart", "sealed"), [("lost", False, False), ("lost", True, True), ("older", True, False)]
)
def test_a_paused_job_is_taken_over_and_finishes(
    journal: str, restart: bool, sealed: bool, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(job_cleanup, "UNASSIGNED_RETENTION_S", 10.0)
    world = Fleet(sealed)
    world.submit(spec(rounds=ROUNDS))
    world.wait_until(lambda: world.state() == "running")
    older = copy.deepcopy(world.coordinator.rows)
    world.wait_until(lambda: len(world.status("a")["history"]) >= 3)
    world.request("job.pause", job="a")
    world.wait(3.0)
    before, holders = world.status("a"), world.checkpoint_holders()
    world.lose_journal(older if journal == "older" else None, dict.fromkeys(world.nodes, 3.0) if restart else {})
    world.wait(30.0)
    after = world.status("a")
    for key in ("state", "line", "round", "user", "sealed", "buddies", "submitted_at"):
        assert after[key] == before[key], key
    assert after["wall_s"] == pytest.approx(before["wall_s"])
    assert world.checkpoint_holders() == holders and not any(node.workers for node in world.nodes.values())
    assert world.resumes_to_same_weights()


def test_the_root_waits_for_the_nodes_that_have_its_checkpoints():
    world = Fleet().paused()
    keepers = world.root, world.status("a")["buddies"]["server"]
    world.lose_journal(away=dict.fromkeys(keepers, 120.0))
    world.wait_until(world.state)
    assert world.resumes_to_same_weights() and not any("from the beginning" in line for line in world.log())


def test_the_replica_counts_if_the_root_has_lost_its_disk_too():
    world = Fleet().paused()
    root = world.root
    world.lose_journal(away={root: 3.0})
    world.nodes[root].disk = SimDisk()
    world.wait_until(world.state)
    assert world.resumes_to_same_weights() and not any("from scratch" in line for line in world.log())


def test_a_job_whose_nodes_all_restarted_with_the_coordinator_waits_for_a_person():
    world = Fleet().start_job(spec(rounds=ROUNDS))
    world.lose_journal(away=dict.fromkeys(world.nodes, 2.0))
    world.wait_until(world.state)
    assert world.status("a")["line"].startswith("paused by the coordinator")
    assert world.resumes_to_same_weights()


def test_a_node_that_missed_the_resume_does_not_pause_the_job():
    world = Fleet()
    world.start_job(spec(rounds=1000)).request("job.pause", job="a")
    world.wait(3.0)
    world.inject_fault("power_loss", "node-1", 16.0)
    world.request("job.resume", job="a")
    world.wait_until(lambda: world.state() == "running")
    world.wait(1.0)
    world.lose_journal()
    world.wait(20.0)
    assert world.state() == "running"


@pytest.mark.parametrize("removed", [False, True])
@pytest.mark.parametrize("witnesses_away_s", [0.0, 40.0])
def test_a_job_that_has_ended_does_not_come_back_through_a_node_that_was_away(removed: bool, witnesses_away_s: float):
    world = Fleet().paused()
    root = world.root
    world.inject_fault("power_loss", root, 6.0)
    world.request("job.cancel", job="a")
    if removed:
        world.request("job.rm", job="a")
    world.wait(2.0)
    world.lose_journal(away={name: witnesses_away_s for name in world.nodes if name != root and witnesses_away_s})
    world.wait(witnesses_away_s + 15.0)
    assert world.state() == ("cancelled" if witnesses_away_s else "")
    assert not any(node.disk.tables for node in world.nodes.values())


def test_tables_that_a_node_has_altered_or_forged_are_ignored():
    world = Fleet().paused()
    before, liar = world.status("a"), world.nodes[world.root]
    table = liar.disk.tables["a"]
    world.lose_journal(away={liar.name: 1.0})
    liar.disk.tables["a"] = replace(table, pause=replace(table.pause, round=ROUNDS))  # type: ignore[type-var]
    liar.disk.job_ends = (JobEnd("a", table.submitted_at, table.mac),)
    world.nodes["node-1"].disk.tables["b"] = replace(table, job="b")
    world.wait(30.0)
    assert [(job["job"], job["state"], job["round"]) for job in world.request("job.list")["jobs"]] == [
        ("a", "paused", before["round"])
    ]


def test_a_table_under_another_key_is_kept_until_an_operator_ends_its_job(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(job_cleanup, "UNASSIGNED_RETENTION_S", 5.0)
    world = Fleet().paused()
    holders = world.checkpoint_holders()
    monkeypatch.setattr(coordinator, "Core", partial(Core, secret="another"))
    world.lose_journal()
    world.wait(15.0)
    assert (
        "holds a, which this coordinator does not know: its table was not made"
        in world.request("node.show", node="node-1")["note"]
    )
    assert world.checkpoint_holders() == holders
    terminal, core = Terminal(monkeypatch, 100, world), world.coordinator.core
    assert core is not None
    core.operators = Operators({"operator": "submit"})
    assert "needs the role admin" in world.expect_refusal("job.cancel", job="a")
    core.operators = Operators({"operator": "admin"})
    terminal.run_commands("job cancel a --yes", "job cancel b --discard", code=2)
    terminal.run_commands("job cancel a --discard")
    world.wait(15.0)
    assert not any(node.disk.tables for node in world.nodes.values()) and world.checkpoint_holders() == []


def test_a_new_job_does_not_take_the_name_of_one_that_is_not_taken_over_yet():
    world = Fleet().paused()
    world.lose_journal(away=dict.fromkeys((world.root, world.status("a")["buddies"]["server"]), 20.0))
    world.wait(10.0)
    assert world.submit(spec(rounds=1)) == "a-2"
    world.wait_until(world.state)
    assert world.resumes_to_same_weights()


def test_a_paused_service_is_taken_over():
    world = Fleet().serve()
    world.request("job.pause", job="s")
    world.wait(3.0)
    world.lose_journal(away={"node-1": 2.0})
    world.wait(10.0)
    assert world.state("s") == "paused" and world.answering_versions() == {}
    world.request("job.resume", job="s")
    world.wait_until(lambda: world.answering_versions() == {"node-1": 1, "node-2": 1})


@pytest.mark.parametrize("state", ["paused", "running"])
def test_a_sealed_job_waits_until_its_enrolled_nodes_are_admitted_again(state: str, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(job_cleanup, "UNASSIGNED_RETENTION_S", 5.0)
    world = Fleet(sealed=True).paused() if state == "paused" else Fleet(sealed=True).start_job(spec(rounds=ROUNDS))
    holders = world.checkpoint_holders()
    monkeypatch.setattr(
        coordinator,
        "Core",
        partial(Core, nodes=dict.fromkeys(("cloud-1", "cloud-2"), NodeRecord("cloud", "cloud", RIGHTS))),
    )
    world.lose_journal()
    world.wait(20.0)
    if state == "paused":
        world.request("job.resume", job="a")
        assert "node-1, node-2 must be admitted again" in world.status("a")["line"]
    else:
        assert (
            "when an operator has admitted or revoked node-1, node-2"
            in world.request("node.show", node="node-1")["note"]
        )
    assert world.checkpoint_holders() == holders
    for node in ("node-1", "node-2"):
        world.request("node.set", node=node, tier="edge", site="home")
    world.wait_until(world.state)
    assert world.run_to_finish()["digest"] == undisturbed()


@pytest.mark.slow
@pytest.mark.parametrize("sealed", [False, True])
def test_the_campaign_of_lost_pauses_finds_no_violation(sealed: bool):
    scenarios = tuple(replace(scenario, sealed=sealed) for scenario in chaos.LOST_PAUSES)
    assert [
        outcome.violations for outcome in chaos.campaign(5, len(scenarios), scenarios=scenarios) if outcome.violations
    ] == []


@pytest.mark.slow
def test_the_campaign_notices_a_pause_that_is_not_taken_over(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("fog_coordinator.fleet.desired_state.DesiredStateTracker.record_stored_tables", lambda *_: None)
    monkeypatch.setattr(chaos, "LIMIT_S", 60.0)
    assert any(
        "not taken over" in str(chaos.play(seed, Schedule(), chaos.LOST_PAUSES[0])[0].violations) for seed in range(3)
    )

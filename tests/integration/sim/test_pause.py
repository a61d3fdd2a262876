"""Jobs that a person pauses, in a simulated fleet."""

from __future__ import annotations

from functools import cache
from typing import Any

import pytest

from fog_learning.core.registry import METHODS
from fog_learning.validation.job_reader import job_from
from fog_sim.costs import torch_backend
from fog_sim.faults import FaultKind
from fog_sim.links import fleet
from fog_sim.shape import shape_for
from fog_sim.world import Simulation
from fog_testkit.campaigns import chaos
from fogctl.jobfile import read_job_spec
from foglearn.job_polling import wait_until_ended
from support.few import tiered_cases
from support.operated import OperatedFleet, spec
from support.paths import ROOT


@cache
def undisturbed() -> str:
    return str(OperatedFleet().start_job(spec()).run_to_finish()["digest"])


def paused(**sections: Any) -> OperatedFleet:
    world = OperatedFleet().start_job(spec(**sections))
    assert world.request("job.pause", job="a") == world.request("job.pause", job="a") == {"job": "a", "state": "paused"}
    world.wait(2.0)
    return world


def test_another_job_gets_the_nodes_and_the_resumed_one_waits_for_them():
    world = OperatedFleet().start_job(spec())
    assert world.status(world.submit(spec("b"), 0.0))["state"] == "queued"
    world.request("job.pause", job="a")
    world.wait_until(lambda: world.status("b")["history"])
    assert not any("a" in node.workers for node in world.nodes.values())
    assert world.request("job.resume", job="a")["state"] == "queued"
    assert world.status("a")["line"].endswith("busy with b")
    assert world.run_to_finish()["digest"] == world.run_to_finish("b")["digest"] == undisturbed()
    assert "finished already" in world.expect_refusal("job.pause", job="a")
    assert "finished already" in world.expect_refusal("job.resume", job="a")


def test_a_paused_job_spends_no_budget_and_keeps_its_checkpoints_over_restarts(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("fog_agent.daemon.job_cleanup.UNASSIGNED_RETENTION_S", 50.0)
    world = paused(budgets={"time_s": 60, "joules": 1e6, "bytes": 10**9})
    before, holders = world.status("a"), world.checkpoint_holders()
    world.inject_fault("kill_coordinator")
    world.inject_fault("kill_agent", "cloud-1")
    world.wait(400.0)
    after = world.status("a")
    assert (after["line"], after["budgets"], after["wall_s"], world.checkpoint_holders()) == (
        before["line"],
        before["budgets"],
        before["wall_s"],
        holders,
    )
    world.request("job.resume", job="a")
    end = world.run_to_finish()
    assert (end["round"], end["digest"]) == (8, undisturbed())
    assert end["wall_s"] < 60 and end["paused_s"] > 400
    world.wait(60.0)
    assert world.checkpoint_holders() == []


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["leave", "power_loss", "drain"])
def test_a_root_whose_node_left_during_a_pause_resumes_from_its_replica(kind: FaultKind):
    world = paused()
    world.inject_fault(kind, "cloud-1", 1000.0)
    world.wait(100.0)
    labels = []
    world.on_checkpoint = lambda node, record, replica: labels.append(record.label)
    world.request("job.resume", job="a")
    end = world.run_to_finish()
    assert (end["digest"], end["tasks"][0]["node"]) == (undisturbed(), "cloud-2")
    assert min(labels) >= 3


def test_the_job_goes_on_without_a_node_with_data_that_left_meanwhile():
    world = paused()
    world.inject_fault("leave", "node-2")
    world.request("job.resume", job="a")
    assert world.run_to_finish()["history"][-1]["updates"] == 2


def test_a_pause_that_no_node_had_time_to_see_changes_nothing():
    world = OperatedFleet().start_job(spec())
    world.request("job.pause", job="a")
    world.request("job.resume", job="a")
    assert world.run_to_finish()["digest"] == undisturbed()


@pytest.mark.parametrize("nodes", [3, 2], ids=["preparing", "waiting"])
def test_a_job_that_is_paused_before_it_begins_waits_until_it_is_resumed(nodes: int):
    world = OperatedFleet(nodes)
    world.request("job.pause", job=world.submit(spec(nodes={"count": 3})))
    world.inject_fault("join", "node-3")
    world.wait(20.0)
    assert "no model yet" in world.expect_refusal("job.stop", job="a")
    world.request("job.resume", job="a")
    assert world.run_to_finish()["digest"] == undisturbed()


@pytest.mark.parametrize(
    ("command", "arguments", "state"),
    tiered_cases([("job.stop", {}, "finished"), ("job.cancel", {"keep": True}, "cancelled")], 1, 1),
)
def test_a_paused_job_ends_with_its_model_however_long_its_nodes_are_busy(
    command: str, arguments: dict[str, Any], state: str
):
    world = paused().start_job(spec("b", 1000))
    world.request(command, job="a", **arguments)
    world.wait(70.0)
    assert wait_until_ended(world.coordinator, "a").line.startswith("queued to deliver its model")
    assert "about to end" in world.expect_refusal("job.pause", job="a")
    world.request("job.pause", job="b")
    end = world.run("a", 60.0)
    assert (end["state"], end["digest"]) == (
        state,
        OperatedFleet().start_job(spec(rounds=end["round"])).run_to_finish()["digest"],
    )


def test_pauses_cause_no_violation_in_the_fault_campaign():
    assert all("pause" in scenario.kinds or scenario.loses_pause for scenario in chaos.SCENARIOS)
    assert not any(
        outcome.violations for outcome in chaos.campaign(6, 2, kinds=("pause",), scenarios=(chaos.LATE, chaos.SIDEWAYS))
    )


EXAMPLES = {
    "fedavg": ("digits",),
    "fog": ("fog",),
    "gossip": ("gossip",),
    "fcddt": ("fcddt", "method.round_steps=3"),
    "fpl": ("fpl", "method.round_steps=3"),
    "split": ("fpl", "method={name: split, round_steps: 3}"),
    "network_aware": ("network-aware",),
    **{name: ("personal", f"method={{name: {name}}}") for name in ("per_fedavg", "ditto", "fedper")},
    "fmtl": ("multi-task", "method.relate_every=1"),
    "distill": ("distill", "method={name: distill, variant: dsfl, local_steps: 2, distill_steps: 2}"),
    "centralized": ("digits", "method={name: centralized}", "privacy.share_samples=true"),
}
TRAINING = [name for name, method in METHODS.items() if method.gives_model or name in EXAMPLES]
PROTOCOLS = ("fedavg", "fog", "gossip", "fcddt", "split", "ditto", "fmtl")
"""A method of each protocol, and two whose nodes keep a state."""


@pytest.mark.parametrize(
    "method", [name if name in PROTOCOLS else pytest.param(name, marks=pytest.mark.slow) for name in TRAINING]
)
def test_every_method_resumes_and_those_with_common_rounds_reach_the_same_weights(method: str):
    example, *sets = EXAMPLES[method]
    job = read_job_spec(ROOT / "examples" / f"{example}.yaml", name="a", overrides=["train.rounds=3", *sets])
    plain, world = (
        Simulation(shape_for(job_from(job), job["nodes"]["count"] or 4), fleet("wifi"), torch_backend) for _ in range(2)
    )
    undisturbed_status = plain.run(plain.submit(job), 60.0)
    world.submit(job)
    world.kernel.run(undisturbed_status["started_at"] + undisturbed_status["wall_s"] / 2)
    world.coordinator.request("job.pause", job="a")
    assert world.run("a", 10.0)["state"] == "paused"
    world.coordinator.request("job.resume", job="a")
    end = world.run("a", 60.0)
    assert (end["state"], end["round"]) == ("finished", 3)
    assert (
        end["digest"] == undisturbed_status["digest"] or method == "gossip"
    )  # its peers are in different rounds, and go on from the newest

"""Serving jobs in the coordinator's core: submission, what nodes are sent, and which of their reports are trusted."""

from __future__ import annotations

import cProfile
from typing import Any

import pytest
from msgspec.structs import replace

from fog_common.wire.control.messages import encode
from fog_common.wire.serving.deployment import ServingState
from fog_coordinator.registry.registry import MissingExport
from fog_coordinator.state.effects import SendToNode
from fog_coordinator.state.serving.served import ServedVersion, ServingJobState
from support.serving import serving_job, standin_version
from support.stand_ins import CoordinatorWorld, FakeNode


def fleet(nodes: int = 3) -> CoordinatorWorld:
    world = CoordinatorWorld(*(FakeNode(f"pi-{number}") for number in range(1, nodes + 1)))
    world.run(1.0)
    world.core.models.add(standin_version(b"first"))
    return world


def serving(nodes: int = 3) -> CoordinatorWorld:
    world = fleet(nodes)
    world.reply_body("job.submit", spec=serving_job())
    world.run(2.0)
    assert len(world.live_tasks("s")) == nodes
    return world


def lose_journal(world: CoordinatorWorld) -> None:
    world.journal_rows = {}
    world.start_core()
    world.run(4.0)
    assert world.core.validate_state() == []


def report(world: CoordinatorWorld, node: str, **fields: Any) -> None:
    beat = world.nodes[node].heartbeat(world.now)
    (worker,) = beat.workers
    world.deliver("", replace(beat, workers=(replace(worker, tasks=(replace(worker.tasks[0], **fields),)),)))


@pytest.mark.parametrize(
    ("sections", "words"),
    [
        ({"model": {"registry": "other"}}, "model 'other'"),
        ({"model": {"registry": "m:7"}}, "has no version 7"),
        ({"model": {"registry": "../m"}}, "model.registry: expected NAME"),
        ({"model": {"registry": "m", "precision": "int4"}}, "model.precision"),
        ({"model": {"registry": "m", "precision": "int8"}}, "leave out the precision"),
        ({"model": {"registry": "m", "hidden": [8]}}, "model.hidden"),
        ({"model": {"name": "mlp"}}, "takes a trained model"),
        ({"method": {"name": "fedavg"}}, "trains a new model"),
        ({"train": {"rounds": 3}}, "train: method serve does not read"),
        ({"data": {"name": "mnist"}}, "data: method serve does not read"),
        ({"placement": {}}, "placement: it chooses the helpers of a split model"),
        ({"privacy": {"share_samples": True}}, "privacy: method serve does not read"),
        ({"nodes": {"device": "cuda"}}, "nodes.device"),
    ],
)
def test_an_invalid_serving_job_is_refused_and_changes_nothing(sections: dict[str, Any], words: str):
    world = fleet(1)
    for command in ("job.plan", "job.submit"):
        assert words in world.ask(command, spec=serving_job() | sections).error
    assert not world.core.job_table


def test_a_repeated_submit_is_the_same_job_although_there_is_a_newer_version():
    world = fleet()
    world.reply_body("job.submit", spec=serving_job(), token="t")
    world.core.models.add(standin_version(b"second"))
    assert world.reply_body("job.submit", spec=serving_job(), token="t")["repeated"]
    assert world.status("s")["spec"]["model"] == {"registry": "m:1"}


@pytest.mark.parametrize("fails", [False, True])
def test_a_job_waits_for_its_export(fails: bool, monkeypatch: pytest.MonkeyPatch):
    world = fleet()
    monkeypatch.setattr(world.core.models, "export", lambda *_: MissingExport("", pending=True))
    world.reply_body("job.submit", spec=serving_job())
    world.run(2.0)
    assert world.status("s")["line"] == "queued: m:1 is being exported" and not world.sent_placements
    monkeypatch.undo()
    if fails:
        monkeypatch.setattr(world.core.models, "export", lambda *_: MissingExport("its weights are not finite"))
    world.run(3.0)
    assert (world.status("s")["state"], world.status("s")["why"]) == (
        ("failed", "its weights are not finite") if fails else ("running", "")
    )


def test_a_job_that_all_nodes_refuse_waits_for_one_that_does_not():
    world = fleet(1)
    world.nodes["pi-1"].problems["s"] = ("not here",)
    world.reply_body("job.submit", spec=serving_job())
    world.run(3.0)
    assert world.status("s")["line"] == "no node answers with m:1; 1 node refused; 0 requests"
    world.nodes["pi-1"].problems.clear()
    world.run(2.0)
    assert world.status("s")["state"] == "running"


def test_a_task_that_fails_gets_a_new_worker():
    world = serving(1)
    before = world.nodes["pi-1"].incarnations["s"]
    report(world, "pi-1", finished=True, reason="a fault")
    world.run(3.0)
    assert world.status("s")["tasks"][0]["incarnation"] == before + 1 and world.status("s")["state"] == "running"


@pytest.mark.parametrize(
    ("url", "shown"), [("http://[::1]:8000", True), ("http://a:1;reboot", False), ("-o/etc/passwd", False)]
)
def test_a_reported_url_is_shown_only_if_it_is_well_formed(url: str, shown: bool):
    world = serving(1)
    report(world, "pi-1", serving=ServingState(active_version=1, url=url))
    assert world.status("s")["serving"]["nodes"][0]["url"] == (url if shown else "")


@pytest.mark.parametrize("claim", ["forged", "earlier", "another's"])
def test_no_single_node_decides_what_is_served_after_the_journal_is_lost(claim: str):
    world = serving()
    job, liar = world.core.job_table["s"].job, world.nodes["pi-1"]
    table, second = liar.jobs["s"], standin_version(b"second").exports["float32"]
    job.serving = ServingJobState("m", ServedVersion(2, second))
    world.core.fleet_state.raise_view(world.now, job, "as after a rollout")
    world.run(2.0)
    liar.jobs["s"] = {
        "forged": replace(liar.jobs["s"], deployment=table.deployment),
        "earlier": table,
        "another's": world.nodes["pi-2"].jobs["s"],
    }[claim]
    others = [world.nodes["pi-2"], world.nodes["pi-3"]]
    for node in others:
        node.up = False
    lose_journal(world)
    assert ("s" in world.core.job_table) == (claim == "earlier")
    for _ in range(3):  # views that are newer than those of the others, and say nothing of the version
        liar.restart_worker(world.now, "s")
        world.run(2.0)
    for node in others:
        node.up = True
    world.run(5.0)
    assert world.core.job_table["s"].job.serving.active.export == second
    assert all(node.jobs["s"].deployment.active.version == 2 and node.incarnations["s"] == 1 for node in others)


@pytest.mark.thorough
def test_start_adoption_and_status_are_linear_in_the_nodes():
    def costs(nodes: int) -> tuple[float, float]:
        """(calls of functions, bytes sent) for each node."""
        profile = cProfile.Profile()
        with profile:
            world = serving(nodes)
            lose_journal(world)
            assert len(world.live_tasks("s")) == nodes
        sent_bytes = sum(len(encode(effect.message)) for effect in world.effects if isinstance(effect, SendToNode))
        return sum(each.callcount for each in profile.getstats()) / nodes, sent_bytes / nodes

    serving(1)  # imports
    assert all(many < 1.15 * few for few, many in zip(costs(20), costs(120), strict=True))

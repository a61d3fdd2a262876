"""The life of a serving job on a simulated fleet; whether a node serves is found out by asking it."""

from __future__ import annotations

import copy
from typing import Any

import pytest
from msgspec.structs import replace

from fog_agent.daemon.file_cache import FileCache
from fog_agent.daemon.supervisor import MIN_STABLE_UPTIME_S
from fog_agent.shared.policy import Policy
from fog_common.wire.api.jobs import ModelCard
from fog_common.wire.data.inputs import Scale
from fog_common.wire.serving.deployment import MeasuredMemory, SessionMemory, TensorSpec
from fog_learning.methods.serve.entry import EntryTask
from support.operated import spec
from support.serving import REQUEST, SIGNATURE, ServingWorld, serving_job

ALL = {"node-1": 1, "node-2": 1, "node-3": 1}
MB = 1_000_000


def changed(world: ServingWorld, node: str, **facts: Any) -> None:
    """Other facts of a node, from its next start on."""
    world.nodes[node].profile = replace(world.nodes[node].profile, **facts)


def limited(world: ServingWorld, node: str, **limits: Any) -> None:
    world.nodes[node]._limits = replace(world.nodes[node]._limits, **limits)


def answers_for(world: ServingWorld, seconds: float, nodes: dict[str, int] = ALL) -> None:
    """Without a gap, and by the same workers."""
    workers, until = [world.nodes[node].workers["s"] for node in nodes], world.kernel.now + seconds
    while world.kernel.now < until:
        assert world.answering_versions() == nodes
        world.kernel.run(world.kernel.now + 0.2)
    assert workers == [world.nodes[node].workers["s"] for node in nodes]


def per_node(world: ServingWorld, *nodes: str) -> str:
    card = ModelCard(
        job="a", model={}, scale="per_node", scales={node: Scale((float(node[-1]),), (1.0,)) for node in nodes}
    )
    return world.add_model(signature=replace(SIGNATURE, own_scale=True), card=card)


def test_an_idle_job_waits_for_nothing_and_keeps_its_version():
    world = ServingWorld().serve()
    world.add_model(b"second")
    assert world.answering_versions() == ALL
    view = world.status("s")["view"]
    world.wait(400.0)
    status = world.status("s")
    assert (status["state"], status["view"], status["waits"], status["problems"]) == ("running", view, [], [])
    assert status["line"] == "m:1 answers on node-1, node-2, node-3; 3 requests"
    assert [server.requests for server in world.servers().values()] == [1, 1, 1]


def test_a_serving_job_outlives_all_its_nodes_and_takes_on_new_ones():
    world = ServingWorld().serve()
    for node in ALL:
        world.nodes[node].power_loss()
    world.wait(100.0)
    assert world.status("s")["line"] == "no node answers with m:1; 3 nodes offline; 0 requests"
    world.request("node.rm", node="node-1")
    world.nodes["node-3"].boot()
    world.inject_fault("join", "late")
    world.wait_until(lambda: world.answering_versions() == {"node-3": 1, "late": 1})
    answers_for(world, 12.0, {"node-3": 1, "late": 1})
    assert sorted(task["node"] for task in world.status("s")["tasks"]) == ["late", "node-2", "node-3"]


def test_a_node_answers_while_it_is_cut_off_and_while_it_returns():
    world = ServingWorld().serve()
    world.inject_fault("cut", "node-1", 25.0)
    answers_for(world, 60.0)
    assert "entry-node-1 is back on node-1" in world.log("s")


def test_a_worker_that_has_answered_is_started_again_however_often_it_is_killed():
    world = ServingWorld(1).serve()
    for _ in range(10):
        world.nodes["node-1"].kill_worker()
        world.wait_until(world.answering_versions)
        world.wait(2.0)


@pytest.mark.parametrize("life_s", [2.0, 20.0])
def test_only_a_worker_that_keeps_crashing_early_is_restarted_with_growing_delays(life_s: float):
    world, gaps = ServingWorld(1).serve(), []
    for _ in range(5):
        world.wait(life_s)
        world.nodes["node-1"].kill_worker()
        killed_at = world.kernel.now
        world.wait_until(world.answering_versions)
        gaps.append(world.kernel.now - killed_at)
    assert (gaps[-1] > gaps[0] + 5.0) is (life_s < MIN_STABLE_UPTIME_S), gaps


def test_a_drained_node_goes_and_comes_back():
    world = ServingWorld().serve()
    world.request("node.drain", node="node-1")
    world.nodes["node-2"].stop()
    world.wait(8.0)
    assert (
        world.answering_versions() == {"node-3": 1}
        and not world.nodes["node-1"].workers
        and not world.nodes["node-2"].alive
    )
    world.request("node.drain", node="node-1", undo=True)
    world.wait_until(lambda: "node-1" in world.answering_versions())


def test_a_drain_does_not_wait_for_requests_that_keep_coming():
    world, replies = ServingWorld().serve(), []

    def ask(reply: object = True) -> None:
        replies.append(reply)
        if reply is not None:
            world.kernel.after(0.001, lambda: world.nodes["node-1"].send_request("s", REQUEST, ask))

    for _ in range(3):
        ask()
    world.request("node.drain", node="node-1")
    world.wait(2.0)
    assert not world.nodes["node-1"].workers and replies.count(None) == 3


def test_a_node_that_is_not_selected_any_more_leaves_without_disturbing_the_others():
    world = ServingWorld().serve()
    world.request("node.set", node="node-1", tier="fog", site="home")
    while "node-1" in (nodes := world.answering_versions()):
        assert nodes == ALL and world.kernel.now < 60.0
        world.wait(0.2)
    answers_for(world, 3.0, {"node-2": 1, "node-3": 1})


def test_with_a_count_spare_nodes_replace_those_that_refuse_or_are_gone():
    world = ServingWorld()
    limited(world, "node-1", policy=Policy(methods=("fedavg",)))
    world.serve(nodes={"count": 1}).wait_until(lambda: world.answering_versions() == {"node-2": 1})
    world.nodes["node-2"].power_loss()
    world.wait_until(lambda: world.answering_versions() == {"node-3": 1})
    world.nodes["node-2"].boot()
    answers_for(world, 15.0, {"node-3": 1})


def test_onnxruntime_is_enough_and_nodes_that_cannot_serve_are_named():
    world = ServingWorld()
    changed(world, "node-1", onnx=False)
    limited(world, "node-2", policy=Policy(methods=("fedavg",)))
    changed(world, "node-3", torch=False)
    servers = world.serve().servers()
    assert (
        world.answering_versions() == {"node-3": 1} and servers["node-1"].state == servers["node-2"].state == "refused"
    )
    assert (
        "has no onnxruntime" in servers["node-1"].note and "only jobs with the methods fedavg" in servers["node-2"].note
    )
    changed(world, "node-1", onnx=True)
    world.inject_fault("kill_agent", "node-1")
    world.wait_until(lambda: "node-1" in world.answering_versions())


def test_a_model_with_strings_is_served_and_one_without_blocks_takes_no_named_cut():
    world = ServingWorld(2)
    world.wait(3.0)
    model = world.add_model(signature=replace(SIGNATURE, inputs=(TensorSpec("words", "BYTES", (-1, 2)),)))
    assert "method.cut" in world.expect_refusal(
        "job.submit", spec=serving_job(model, method={"name": "serve", "cut": "b1"})
    )
    assert [server.version for server in world.serve(model).servers().values()] == [1, 1]


def test_a_model_with_a_scale_per_node_runs_only_where_that_is_known():
    world = ServingWorld()
    model = per_node(world, "node-1", "node-2")
    world.wait(3.0)
    assert "input scaling of node-1, node-2 only" in world.expect_refusal(
        "job.submit", spec=serving_job(model, nodes={"select": {"names": ["node-3"]}})
    )
    assert "has no input scaling for this node" in world.serve(model).servers()["node-3"].note
    assert {
        node: world.nodes[node].core.jobs["s"].desired.deployment.active.scale.shift
        for node in world.answering_versions()
    } == {
        "node-1": (1.0,),
        "node-2": (2.0,),
    }


def test_training_and_two_models_share_the_nodes():
    world = ServingWorld().serve()
    world.start_job(spec(rounds=60))
    world.serve(world.add_model(b"other", "n"), "t")
    assert (
        world.status("a")["state"] == "running" and world.answering_versions() == world.answering_versions("t") == ALL
    )
    assert "busy with a" in world.status(world.submit(spec("b"), 0.0))["why"]


def test_the_memory_of_a_served_model_is_reserved_against_other_jobs():
    world = ServingWorld(1)
    changed(world, "node-1", memory_free_bytes=500 * MB)
    world.serve(world.add_model(memory_bytes=300 * MB))
    world.submit(serving_job(world.add_model(b"other", "n"), "t"))
    world.submit(spec(resources={"memory_mb": 300}))
    assert world.status("t")["line"] == "waiting for nodes: node-1: 110 MB needed, 90 MB free"
    assert "90 MB" in world.status("a")["why"]
    world.request("job.stop", job="s")
    world.run_to_finish()
    assert world.answering_versions("t") == {"node-1": 1}


PARTS = SessionMemory(load_bytes=100 * MB, held_bytes=50 * MB, row_bytes=10 * MB)


def test_a_node_gets_a_smaller_batch_before_it_is_refused():
    world = ServingWorld()
    for node, free in (("node-1", 900), ("node-2", 260), ("node-3", 200)):
        changed(world, node, memory_free_bytes=free * MB)
    world.submit(serving_job(world.add_model(memory=PARTS)))
    world.wait_until(lambda: len(world.answering_versions()) == 2)
    assert [world.nodes[node].core.jobs["s"].desired.deployment.max_batch or 32 for node in ("node-1", "node-2")] == [
        32,
        8,
    ]
    assert (
        "limited to 8 instead of 32" in world.servers()["node-2"].note
        and "210 MB needed, 200 MB free" in world.servers()["node-3"].note
    )


@pytest.mark.parametrize(
    ("peak_mb", "rows", "kept_mb", "batch"),
    [(300, 32, 330, 32), (150, 2, 480, 32), (300, 2, 440, 16), (0, 32, 480, 32), (10**6, 32, 480, 32)],
)
def test_the_measured_peak_corrects_the_estimate(monkeypatch, peak_mb, rows, kept_mb, batch):
    report = EntryTask.serving
    monkeypatch.setattr(
        EntryTask, "serving", lambda task: replace(report(task), memory=MeasuredMemory(1, peak_mb * MB, rows))
    )
    world = ServingWorld(1)
    changed(world, "node-1", memory_free_bytes=550 * MB, memory_bytes=1000 * MB)
    world.serve(world.add_model(memory=PARTS)).wait(30)
    desired = world.nodes["node-1"].core.jobs["s"].desired
    assert (round(desired.memory_bytes / MB), desired.deployment.max_batch or 32, world.answering_versions()) == (
        kept_mb,
        batch,
        {"node-1": 1},
    )


def test_the_memory_of_a_training_worker_that_is_about_to_start_is_reserved():
    world = ServingWorld(1)
    changed(world, "node-1", memory_free_bytes=400 * MB)
    world.submit(spec(resources={"memory_mb": 300}))
    world.submit(serving_job(world.add_model()), 0.0)
    assert world.status("s")["why"] == "node-1: 110 MB needed, 100 MB free"
    world.wait_until(world.answering_versions)


def test_the_agent_enforces_its_own_memory_limit():
    world = ServingWorld(1)
    limited(world, "node-1", memory_mb=200)
    world.serve().submit(serving_job(world.add_model(b"other", "n"), "t"))
    world.wait_until(lambda: "waits for memory: needs 110 MB, 90 of 200" in world.servers("t")["node-1"].note)
    assert world.servers("t")["node-1"].state == "starting", "the memory of a worker that is exiting comes soon"
    world.wait(20.0)
    assert world.servers("t")["node-1"].state == "refused"


def test_a_slow_check_of_the_files_is_no_refusal(monkeypatch):
    monkeypatch.setattr(FileCache, "start_blocker", lambda cache, job: ("checking its files", False))
    world = ServingWorld(1)
    world.submit(serving_job(world.add_model()))
    world.wait(60.0)
    server = world.servers()["node-1"]
    assert (server.state, server.note) == ("starting", "checking its files")


def test_a_serving_job_can_be_paused_resumed_stopped_and_removed():
    world = ServingWorld().serve()
    world.request("job.pause", job="s")
    world.wait_until(lambda: not world.answering_versions())
    assert "`fogctl job resume s`" in world.expect_refusal("job.submit", spec=serving_job(name="t"))
    world.nodes["node-1"].power_loss()
    world.request("job.resume", job="s")
    world.wait_until(lambda: len(world.answering_versions()) == 2)
    assert world.request("job.stop", job="s")["state"] == world.request("job.stop", job="s")["state"] == "finished"
    world.wait_until(lambda: not world.answering_versions())
    assert "model pull m:1" in world.expect_refusal("job.result", job="s")
    world.request("job.rm", job="s")
    world.serve("m").request("job.cancel", job="s", keep=True)
    assert world.status("s")["line"] == "cancelled by its user; 0 requests"


def test_a_time_budget_ends_a_serving_job():
    assert ServingWorld(1).serve(budgets={"time_s": 20}).run_to_finish("s")["line"].startswith("stopped, it used")


@pytest.mark.parametrize("journal", ["kept", "lost", "submitted", "older"])
def test_no_request_fails_while_the_coordinator_starts_again(journal: str):
    world, nodes = ServingWorld(), {**ALL, "node-4": 1}
    world.submit(serving_job(per_node(world, *nodes, "node-5")))
    copies = {"lost": {}, "submitted": copy.deepcopy(world.coordinator.rows)}
    world.wait_until(lambda: world.answering_versions() == ALL)
    copies["older"] = copy.deepcopy(world.coordinator.rows)
    world.inject_fault("join", "node-4")
    world.wait_until(lambda: world.answering_versions() == nodes)
    world.inject_fault("cut", "node-1", 15.0)
    world.coordinator.kill()
    world.coordinator.rows = copies.get(journal, world.coordinator.rows)
    world.coordinator.boot()
    answers_for(world, 40.0, nodes)
    assert {node: server.version for node, server in world.servers().items()} == nodes
    world.nodes["node-2"].kill_worker()
    if journal != "lost":  # with the registry, the scales of other nodes are lost
        world.inject_fault("join", "node-5")
        nodes["node-5"] = 1
    world.wait_until(lambda: world.answering_versions() == nodes)
    world.request("job.stop", job="s")
    world.wait_until(lambda: not world.answering_versions())

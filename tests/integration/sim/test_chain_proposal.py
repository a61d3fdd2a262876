"""A model that fits none of its nodes: the chain that is proposed, and the reasons if there is none."""

from __future__ import annotations

import io
import re
from typing import Any

import pytest
from msgspec.structs import replace

from fog_common.wire.api.jobs import ModelCard
from fog_common.wire.api.requests import ListJobs, PlanJob, StartLoop
from fog_common.wire.data.consent import NodeAllowList, RowPolicies
from fog_common.wire.data.inputs import Inputs
from fog_common.wire.data.media import ImageInput
from fog_common.wire.serving.deployment import Cutting, Export, SessionMemory
from fog_coordinator.state.jobs.serving_reports import serving_state
from fog_learning.core.costs.demands import SERVING_WORKER_BYTES
from fog_learning.serving.inference.split_settings import crossing_before
from fog_sim.shape import NodeSpec
from foglearn.job_polling import wait_until_serving
from support.loops import LOOP
from support.operated import spec as training_job
from support.serving import serving_job
from support.split import SHAPE, SplitWorld, cnn, is_correct_answer, picture_request
from support.terminal import Terminal

MB = 10**6
BOARDS = ("pi-1", "pi-2", "pi-3", "pi-4")


def large_export(has_blocks: bool = True, is_raw: bool = False) -> Export:
    """The small network, said to need 100 MB for each of its four blocks."""
    export = cnn().export
    raw = crossing_before(export, 0) * is_raw
    borders = {
        name: replace(each, memory=SessionMemory(100 * MB, 100 * MB, 0), crossing=(*(each.crossing or ()), *raw))
        for name, each in export.borders.items()
    }
    export = replace(export, borders=borders, memory=SessionMemory(400 * MB, 400 * MB, 0), memory_bytes=400 * MB)
    return export if has_blocks else replace(export, borders={}, blocks={}, cutting=Cutting("it is one layer"))


def boards(
    room_mb: int = 220, export: Export | None = None, names: tuple[str, ...] = BOARDS, **pi_1: Any
) -> SplitWorld:
    """Boards with that much room for blocks. The cloud is too small to run a worker."""
    world = SplitWorld(tuple(NodeSpec(name, "edge", "home") for name in names))
    for name, node in world.nodes.items():
        size = SERVING_WORKER_BYTES + room_mb * MB if name in names else MB
        node.profile = replace(
            node.profile, memory_bytes=size, memory_free_bytes=size, **(pi_1 if name == "pi-1" else {})
        )
    card = ModelCard(job="m", model=LOOP["job"]["model"], inputs=Inputs(SHAPE, (0.0,), (1.0,)))
    world.coordinator.add_export("m", export or large_export(), cnn().contents.values(), card=card)
    world.wait(3.0)
    return world


def job(cut: str = "none", *nodes: str, **keys: Any) -> dict[str, Any]:
    selection = {"nodes": {"select": {"names": list(nodes)}}} if nodes else {}
    return serving_job(method={"name": "serve", "cut": cut, **keys}, **selection)


@pytest.mark.parametrize(
    ("spec", "problem", "nodes"),
    [
        (job(), "fits none of its nodes. pi-1, pi-2 and 2 more: 510 MB needed, 330 MB there", "pi-1"),
        (job("none", "pi-3"), "fits none of its nodes. pi-3: 510 MB needed", "pi-3"),
        (job("none", "pi-1", "pi-2"), "fits none of its nodes", "pi-1,pi-2"),
        (job("auto"), "is selected as an entry", "pi-1"),
        (job("c1", "pi-1"), "nodes. pi-1: a stage lacks 80 MB", "pi-1"),
    ],
)
def test_the_proposed_chain_is_the_one_that_answers(spec: dict[str, Any], problem: str, nodes: str) -> None:
    world = boards()
    refusal = world.expect_refusal("job.plan", spec=spec)
    assert problem in refusal and f"`--node {nodes} --cut auto`" in refusal
    world.submit(job("auto", *nodes.split(",")))
    world.wait_until(lambda: all(world.cut(node).settled for node in nodes.split(",")))
    assert f"as a chain: {'; '.join(world.cut(node).taken for node in nodes.split(','))}. " in refusal
    assert (world.cut(nodes[:4]).spares or ()) == (("pi-4",) if len(nodes) == 4 else ())
    assert is_correct_answer(picture_request(), world.infer(nodes[:4], picture_request()))


def test_a_submitted_job_that_no_node_can_ever_hold_fails_with_the_proposal() -> None:
    world = boards()
    world.submit(job())
    world.wait(3.0)
    status = world.status("s")
    assert status["state"] == "failed" and "`method.cut: auto`" in status["line"]


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ({"room_mb": 190, "names": BOARDS[:2]}, "40 MB are missing, 20 MB on each node"),
        ({"room_mb": 90}, "its largest block needs 100 MB, which is 10 MB more than any node has"),
        (
            {"export": large_export(has_blocks=False)},
            "the model has no place to cut, since it is one layer; it needs 400 MB",
        ),
    ],
)
def test_a_plan_and_a_running_job_give_the_same_reason(options: dict[str, Any], reason: str) -> None:
    world = boards(**options)
    assert f"With `--node pi-1 --cut auto`, {reason}" in world.expect_refusal("job.plan", spec=job())
    assert f"nodes. pi-1: {reason}" in world.expect_refusal("job.plan", spec=job("auto", "pi-1"))
    world.submit(job("auto", "pi-1"))
    world.wait_until(lambda: getattr(world.servers().get("pi-1"), "state", "") == "failed")
    assert reason in world.servers()["pi-1"].note


def test_the_refusal_names_the_rights_that_make_it_fit() -> None:
    world = boards(120)
    for node in BOARDS[2:]:
        world.request("node.set", node=node, tier="edge", site="home", without=["see_samples"])
    refusal = world.expect_refusal("job.plan", spec=job("none", "pi-1"))
    assert "180 MB are missing" in refusal and "it would fit with pi-3, pi-4: has no right to aggregate and" in refusal
    assert refusal.endswith("(`fogctl node set pi-3 pi-4 --right aggregate --right see_samples`)")


@pytest.mark.parametrize(
    ("is_raw", "policy", "reason"),
    [
        (
            False,
            {"activations_to": NodeAllowList(), "rows_to": NodeAllowList()},
            r"it would fit with pi-2: .*\(policy.rows_to",
        ),
        (
            True,
            {"activations_to": NodeAllowList(sites=("home",)), "rows_to": NodeAllowList()},
            r"raw inputs cross every cut.*pi-2: .*\(policy.rows_to",
        ),
    ],
)
def test_the_refusal_names_the_policy_that_bars_a_chain(is_raw: bool, policy: dict[str, Any], reason: str) -> None:
    world = boards(export=large_export(is_raw=is_raw), rows=RowPolicies(**policy))
    assert re.search(reason, world.expect_refusal("job.plan", spec=job("auto", "pi-1")))


def test_a_chain_waits_for_a_board_that_is_offline() -> None:
    world = boards(120)
    world.inject_fault("power_loss", "pi-4", 60.0)
    world.wait(30.0)
    assert "the chain waits for pi-4: offline" in world.coordinator.ask(PlanJob(job("auto", "pi-1"))).note
    world.submit(job("auto", "pi-1"))
    world.wait_until(lambda: world.cut().settled)
    assert "pi-4" in world.cut().taken


def test_the_memory_of_a_training_job_is_waited_for() -> None:
    world = boards(120)
    for name in ("pi-4", "cloud-1"):
        world.nodes[name].profile = replace(
            world.nodes[name].profile, memory_bytes=4000 * MB, memory_free_bytes=4000 * MB
        )
        world.inject_fault("kill_agent", name)
    world.start_job(training_job(rounds=100_000, nodes={"select": {"names": ["pi-4"]}}))
    node = world.coordinator.core.node_table.get("pi-4")
    node.profile = replace(node.profile, memory_free_bytes=SERVING_WORKER_BYTES + 10 * MB)
    assert world.expect_refusal("job.plan", spec=job("none", "pi-4")).startswith("it could not run now: pi-4: 510 MB")
    small = job("auto", "pi-1") | {"placement": {"tier": ["edge"]}}
    assert "the chain waits for pi-4: busy with a" in world.coordinator.ask(PlanJob(small)).note
    world.submit(small)
    world.wait_until(lambda: "busy with a" in getattr(world.servers().get("pi-1"), "note", ""))
    node.profile = replace(node.profile, memory_free_bytes=4000 * MB)
    world.request("job.cancel", job="a")
    world.wait_until(lambda: world.cut().settled)


def test_a_quiet_board_is_proposed_between_its_full_heartbeats() -> None:
    world = boards()
    for _ in range(30):
        world.wait(1.0)
        assert "It fits as a chain" in world.expect_refusal("job.plan", spec=job())


def test_the_entry_is_the_board_that_has_the_source() -> None:
    signature = replace(cnn().export.signature, declared_image=ImageInput(size=(12, 12), channels=1))
    world = boards(export=replace(large_export(), signature=signature))
    world.nodes["pi-3"].profile = replace(world.nodes["pi-3"].profile, sources={"belt": "rtsp"})
    world.inject_fault("kill_agent", "pi-3")
    world.wait(10.0)
    assert "`--node pi-3 --cut auto`" in world.expect_refusal("job.plan", spec=job(sources=["belt"]))


@pytest.mark.parametrize(("answer", "code"), [(None, 4), ("n\n", 130), ("\n", 0)])
def test_serve_asks_at_a_terminal_and_otherwise_starts_nothing(
    answer: str | None, code: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    world = boards()
    terminal = Terminal(monkeypatch, 200, world)
    keyboard = io.StringIO(answer)
    keyboard.isatty = lambda: answer is not None
    monkeypatch.setattr("sys.stdin", keyboard)
    terminal.run_commands("serve m --on tier=edge", request_delay_s=0.5, code=code)
    assert len(world.coordinator.ask(ListJobs()).jobs) == (code == 0)
    if code == 0:
        assert "pi-1: c1 on pi-1, c2 on pi-2, f1 to head on pi-3; spare: pi-4" in terminal.screens[0][1]


def test_a_loop_starts_on_a_chain() -> None:
    world = boards()
    world.submit(job("auto", "pi-1"))
    world.wait_until(lambda: world.cut().settled)
    assert world.request(StartLoop.command, model="m", spec=LOOP)["model"] == "m"


def test_the_wait_ends_only_when_every_stage_is_loaded() -> None:
    world = boards()
    world.submit(job("auto", "pi-1"))
    wait_until_serving(world.coordinator, "s", lambda text: None, 60.0, lambda: world.kernel.now, world.wait)
    core = world.coordinator.core
    reports = [serving_state(core.job_table["s"].job, core.node_table.get(name)) for name in ("pi-2", "pi-3")]
    assert [report.loaded_versions for report in reports] == [(1,), (1,)]


def test_a_large_node_that_cannot_serve_is_not_waited_for() -> None:
    world = boards(onnx=False)
    node = world.coordinator.core.node_table.get("pi-1")
    node.profile = replace(node.profile, memory_bytes=4000 * MB, memory_free_bytes=4000 * MB)
    assert "`--node pi-2 --cut auto`" in world.expect_refusal("job.plan", spec=job())

"""A model that is split over simulated nodes, with real sessions: docs/methods/split-inference.md."""

from __future__ import annotations

from math import prod
from typing import Any

import numpy as np
import pytest
from msgspec.structs import replace

from fog_common.wire.api.requests import OpenInference
from fog_common.wire.data.consent import NodeAllowList, RowPolicies
from fog_learning.serving.inference.messages import InferAnswer, InferRefusal
from fog_sim.shape import NodeSpec
from support.few import tiered_cases
from support.split import FAST, FLEET, NODES, SLOW, SplitWorld, cnn, is_correct_answer, picture_request

pytest.importorskip("onnxruntime")
CLOUD = {"tier": ["cloud"]}
FOUR = (*NODES, NodeSpec("fog-1", "fog", "home"))
ALONE = "all blocks on pi-1"


def answers(world: SplitWorld, node: str = "pi-1") -> bool:
    return is_correct_answer(request := picture_request(7, 2), world.infer(node, request))


def test_activations_travel_in_the_jobs_codec_and_the_plan_counts_its_bytes() -> None:
    request, scores, row_bytes = picture_request(7, 2), [], []
    for codec in ("float32", {"quantize": 4}):
        world = SplitWorld().split("c1", CLOUD, activations=codec, fallback=False)
        reply = world.infer("pi-1", request)
        assert isinstance(reply, InferAnswer)
        scores.append(np.frombuffer(reply.outputs[0].data, np.float32))
        row_bytes.append(world.cut().row_bytes or 0.0)
    assert 0 < np.abs(scores[0] - scores[1]).max() < 0.1 * np.abs(scores[0]).max()
    assert row_bytes[0] - row_bytes[1] == 3.5 * prod(cnn().export.borders["c1"].tensor.shape[1:]) - 4


@pytest.mark.parametrize(
    ("cut", "route"),
    [
        ("input", "all blocks on cloud-1"),
        ("c2", "c1 to c2 on pi-1, f1 to head on cloud-1"),
        ("c1,c2,f1", "c1 on pi-1, c2 on edge-1, f1 on fog-1, head on cloud-1"),
        ("input,c1,f1", "c1 on edge-1, c2 to f1 on fog-1, head on cloud-1"),
    ],
)
def test_a_named_cut_answers_like_the_whole_model(cut: str, route: str) -> None:
    world = SplitWorld(FOUR).split(cut, None if "," in cut else CLOUD, fallback=False)
    assert world.cut().taken == route
    world.start_clients(clients=8, pause_s=0.02)
    world.wait(0.5)
    assert world.take_wrong_replies() == []
    assert world.servers()["cloud-1"].state == "helping" and world.infer("cloud-1").reason == "not_ready"  # type: ignore[union-attr]
    first = cnn().export.blocks["c1"].digest
    assert (first in world.nodes["pi-1"].disk.files.contents) == (not cut.startswith("input"))
    assert cnn().export.blocks["head"].digest not in world.nodes["pi-1"].disk.files.contents


@pytest.mark.parametrize(("latency_s", "gathers"), [(0.001, True), (0.05, False)])
def test_requests_wait_for_fuller_batches_only_on_a_low_latency_chain(latency_s: float, gathers: bool) -> None:
    world = SplitWorld(fleet=replace(FLEET, link=replace(FAST, latency_s=latency_s), tiers={})).split(
        "input", CLOUD, fallback=False
    )
    assert answers(world)
    replies: list[Any] = []
    worker: Any = world.nodes["pi-1"].workers["s"]
    (task,) = worker.core.host._host_state.tasks.values()
    before = task.machine.last_batch_id
    for number in range(8):
        world.kernel.after(
            number * 0.0002, lambda: world.nodes["pi-1"].send_request("s", picture_request(), replies.append)
        )
    world.wait(1.0)
    batches = task.machine.last_batch_id - before
    assert [is_correct_answer(picture_request(), reply) for reply in replies] == [True] * 8 and batches == (
        4 if gathers else 8
    )


def test_the_cut_follows_the_link_after_the_hold_time_and_no_request_notices() -> None:
    world = SplitWorld().split("auto")
    assert world.cut().taken == "all blocks on cloud-1"
    world.start_clients()
    for link, route in ((SLOW, ALONE), (FAST, "all blocks on cloud-1")):
        world.nodes["pi-1"].port.link, began = link, world.kernel.now
        world.wait_until(lambda route=route: world.cut().chosen == route and world.cut().settled)  # type: ignore[misc]
        assert 30.0 < world.kernel.now - began < 60.0
    assert world.take_wrong_replies() == []


@pytest.mark.slow
def test_a_short_change_or_a_small_gain_moves_nothing() -> None:
    world = SplitWorld().split("auto")
    world.start_clients()
    lines = world.log("s")
    world.nodes["pi-1"].port.link = SLOW
    world.wait(15.0)
    world.nodes["pi-1"].port.link = FAST
    world.wait(45.0)
    world.nodes["pi-1"].port.link = replace(FAST, latency_s=0.022)  # the device alone is now a little better
    world.wait(70.0)
    assert world.log("s") == lines and world.cut().row_s > 0.044  # type: ignore[operator]
    world.nodes["pi-1"].port.link = replace(FAST, latency_s=0.03)
    world.wait_until(lambda: world.cut().taken == ALONE)


def test_the_cut_follows_a_node_that_becomes_slow() -> None:
    world = SplitWorld().split("auto")
    world.start_clients()
    world.nodes["cloud-1"].slowness = 1000.0
    world.wait_until(lambda: world.cut().taken == "all blocks on edge-1")
    assert world.take_wrong_replies() == []


def test_a_low_battery_moves_the_work_away() -> None:
    world = SplitWorld()
    world.nodes["pi-1"].port.link = SLOW
    world.split("auto")
    assert world.cut().taken == ALONE
    world.nodes["pi-1"].battery = 0.1
    world.wait_until(lambda: "pi-1" not in world.cut().taken)
    assert answers(world)


DEATHS = [
    ("kill_worker", "edge-1", True),
    ("kill_worker", "cloud-1", False),
    ("kill_coordinator", "", True),
    ("restart_broker", "", False),
]


@pytest.mark.parametrize(
    ("fault", "node", "fallback"),
    tiered_cases([*DEATHS, *((fault, node, not fallback) for fault, node, fallback in DEATHS)], 2, 2),
)
def test_no_request_is_lost_when_a_segment_dies(fault: Any, node: str, fallback: bool) -> None:
    world = SplitWorld().split("c1,f1", fallback=fallback, deadline_s=20)
    world.start_clients(clients=4, pause_s=0.0)
    world.wait(0.5)
    world.inject_fault(fault, node, 1.0)
    world.wait(8.0)
    world.settle()
    assert world.take_wrong_replies() == []


def test_a_node_that_drains_hands_its_segment_over_first() -> None:
    world = SplitWorld().split("c1", fallback=False, deadline_s=1)
    assert world.cut().taken.endswith("cloud-1")
    world.start_clients(clients=4, pause_s=0.0)
    world.request("node.drain", node="cloud-1")
    world.wait_until(lambda: "cloud-1" not in world.servers())
    world.wait(3.0)
    assert (
        world.cut().taken.endswith("edge-1") and not world.nodes["cloud-1"].workers and world.take_wrong_replies() == []
    )


def test_an_entry_that_is_cut_off_answers_alone_and_returns_to_its_chain() -> None:
    world = SplitWorld().split("c1", CLOUD)
    world.start_clients()
    world.inject_fault("cut", "pi-1", 40.0)
    world.wait(30.0)
    assert len(world.replies) > 100 and world.take_wrong_replies() == []
    world.wait(30.0)
    assert world.settle().cut().taken.endswith("cloud-1") and world.take_wrong_replies() == []


def test_without_a_route_requests_fail_with_the_reason() -> None:
    world = SplitWorld().split("c1", CLOUD, fallback=False)
    world.inject_fault("power_loss", "cloud-1", 100.0)
    late = world.infer("pi-1", picture_request())
    assert isinstance(late, InferRefusal) and late.reason == "deadline"
    world.wait(40.0)
    refused = world.infer("pi-1", picture_request())
    assert (
        isinstance(refused, InferRefusal)
        and refused.reason == "not_ready"
        and "segment-cloud-1 does not run" in refused.detail
    )
    world.wait(50.0)
    assert answers(world.settle())


@pytest.mark.parametrize(
    ("policy", "route"),
    [
        (RowPolicies(rows_to=NodeAllowList(sites=("home",))), "all blocks on edge-1"),
        (
            RowPolicies(rows_to=NodeAllowList(), activations_to=NodeAllowList(nodes=("cloud-1",))),
            "c1 on pi-1, c2 to head on cloud-1",
        ),
        (RowPolicies(rows_to=NodeAllowList()), ALONE),
    ],
)
def test_the_agents_policy_says_where_inputs_and_activations_go(policy: RowPolicies, route: str) -> None:
    world = SplitWorld()
    world.nodes["pi-1"].profile = replace(world.nodes["pi-1"].profile, rows=policy)
    assert world.split("auto").cut().taken == route and answers(world)


def test_a_node_that_loses_its_right_gets_no_further_rows() -> None:
    world = SplitWorld().split("c1")
    world.request("node.set", node="cloud-1", tier="cloud", site="cloud", without=["see_samples"])
    world.wait(4.0)
    assert world.cut().taken.endswith("edge-1")


def test_a_cut_without_nodes_is_reported_and_the_entry_answers_alone() -> None:
    world = SplitWorld()
    world.add_export(cnn())
    world.submit(world.job("c1", {"tier": ["fog"]}))
    world.wait_until(
        lambda: (
            "needs 1 node behind the entry, and has 0; it would fit with edge-1: not of tier fog (placement)"
            in getattr(world.servers().get("pi-1"), "note", "")
        )
    )
    assert answers(world) and world.cut().taken == ALONE and not world.cut().settled


@pytest.mark.parametrize(
    ("keys", "text"),
    [
        ({"cut": "head"}, "expected auto, none or some of input, c1, c2, f1, got 'head'"),
        ({"cut": "c2,c1"}, "in the model's order"),
        ({"cut": "none", "exits": "all"}, "has no side heads"),
    ],
)
def test_a_cut_or_exit_that_the_model_lacks_is_refused(keys: dict[str, Any], text: str) -> None:
    world = SplitWorld()
    world.add_export(cnn())
    assert text in world.expect_refusal("job.submit", spec=world.job(**keys))


@pytest.mark.parametrize("fallback", tiered_cases([False, True], 1, 1))
def test_a_rollout_of_a_split_model_loses_no_request(fallback: bool) -> None:
    world = SplitWorld().split("c1", CLOUD, fallback=fallback)
    world.start_clients(clients=4, pause_s=0.1)
    new, policy = world.add_export(cnn(1)), {"min_requests": 10, "min_agreement": 0.0}
    world.request("rollout.start", job="s", model=new, policy=policy)
    world.wait_until(lambda: world.request("rollout.status", job="s")["phase"] == "done")
    world.wait(10.0)
    assert world.settle().servers()["pi-1"].version == 2 and world.take_wrong_replies() == []
    segment = world.nodes["cloud-1"].core.jobs["s"].state.tasks[0].serving  # type: ignore[union-attr]
    assert segment is not None and segment.loaded_versions == (2,)


@pytest.mark.slow
def test_a_coordinator_without_its_journal_takes_the_chains_over() -> None:
    world = SplitWorld().split("c1,f1", fallback=False)
    world.start_clients()
    workers = {name: dict(node.disk.incarnations) for name, node in world.nodes.items()}
    world.coordinator.kill()
    world.coordinator.rows.clear()
    world.coordinator.boot()
    world.wait(90.0)
    assert world.cut().settled and world.take_wrong_replies() == []
    assert workers == {name: node.disk.incarnations for name, node in world.nodes.items()}


@pytest.mark.parametrize("away_s", [2.0, 14.0], ids=["late", "too-late"])
def test_a_helper_keeps_serving_an_entry_that_reaches_the_new_coordinator_late(away_s: float) -> None:
    world = SplitWorld((NodeSpec("pi-1", "thing", "home"), NodeSpec("pi-2", "thing", "home"))).split(
        "c1", CLOUD, fallback=False
    )
    world.coordinator.kill()
    world.coordinator.rows.clear()
    world.broker.cut(world.nodes["pi-2"].port, away_s)
    world.coordinator.boot()
    world.wait(1.5)
    helper = world.nodes["cloud-1"].workers["s"].core
    assert len(helper.desired.deployment.active.split.chains) == 2  # type: ignore[union-attr]
    world.wait(away_s + 15.0)
    assert {"pi-1", "pi-2"} <= {peer.node for peer in helper.host.table.live_peers()}  # type: ignore[union-attr]
    assert answers(world, "pi-1") and answers(world, "pi-2")


def test_an_entry_knows_its_helpers_only() -> None:
    sites = ("a", "b", "c")
    places = [
        NodeSpec(f"{tier}-{site}{n}", tier, site)
        for site in sites
        for tier, n in (("thing", 1), ("thing", 2), ("edge", 1))
    ]
    world = SplitWorld(tuple(places)).split("auto")

    def known(node: str) -> set[str]:
        return {peer.node for peer in world.nodes[node].core.jobs["s"].desired.placement.tasks}  # type: ignore[union-attr]

    assert known("thing-a1") == {"thing-a1", "edge-a1", "cloud-1"}
    assert known("edge-b1") == {"thing-b1", "thing-b2", "edge-b1", "cloud-1"}
    assert all(answers(world, place.name) for place in places if place.tier == "thing")


def test_new_views_hold_up_no_request() -> None:
    world = SplitWorld().split("c1,f1", fallback=False, deadline_s=2.5)
    world.nodes["pi-1"].port.link = world.nodes["edge-1"].port.link = replace(FAST, latency_s=0.4)
    world.start_clients()
    for user in range(20):
        assert world.coordinator.core is not None
        world.coordinator.core.ingress.open_route(world.kernel.now, f"user-{user}", OpenInference("m"))
        world.wait(0.5)
    assert world.take_wrong_replies() == []

"""Chains of stages: which cuts, nodes and codec the coordinator chooses, and what it says if nothing fits."""

from __future__ import annotations

import re
from dataclasses import dataclass
from itertools import combinations, permutations
from typing import Any

import pytest
from msgspec.structs import replace

from fog_common.wire.api.requests import PlanJob
from fog_common.wire.control.messages import Profile, WorkerState
from fog_common.wire.control.preflight_findings import BlockReport
from fog_coordinator.planning import planner
from fog_coordinator.planning.auto_cut import CutPermissions, best_cuts
from fog_coordinator.planning.planner import PlacementPlan
from fog_coordinator.planning.training_cost import step_cost
from fog_learning.job.node_profile import NodeProfile
from fog_learning.validation.job_reader import job_from
from support.node_profiles import node_profile
from support.stand_ins import CoordinatorWorld, FakeNode

WIDTH = (64, 1024)
LAYERS = tuple(
    BlockReport(f"layers.{index}", WIDTH, WIDTH, 15_000_000, 2 * 10**9, 14_900_000, 200_000) for index in range(12)
)
"""720 MB of weights, nearly all frozen."""
JOB: dict[str, Any] = {
    "name": "digits",
    "method": {"name": "fcddt", "cut": "auto"},
    "model": {"import": "support.modules:Residual", "input_shape": list(WIDTH), "classes": 10},
    "data": {"name": "photos"},
    "train": {"batch_size": 16},
    "nodes": {"select": {"names": ["pi-1"]}},
}


@dataclass
class Board(FakeNode):
    memory_mb: int = 600
    blocks: tuple[BlockReport, ...] = LAYERS
    has_test_set: bool = False

    @property
    def profile(self) -> Profile:
        size = self.memory_mb * 10**6
        datasets = ("photos",) if self.name == "pi-1" or self.has_test_set else ()
        return replace(super().profile, memory_bytes=size, memory_free_bytes=size, datasets=datasets)

    def _worker(self, name: str, incarnation: int) -> WorkerState:
        return replace(super()._worker(name, incarnation), blocks=self.blocks)


def boards(count: int, **options: Any) -> CoordinatorWorld:
    world = CoordinatorWorld(*(Board(f"pi-{number}", **options) for number in range(1, count + 1)))
    world.run(1.0)
    return world


def run(world: CoordinatorWorld, **changes: Any) -> dict[str, Any]:
    world.reply_body("job.submit", spec=JOB | changes)
    world.run(6.0)
    return world.status()


def cuts_of_workers(world: CoordinatorWorld) -> list[Any]:
    return [node.jobs["digits"].spec["method"]["cut"] for node in world.nodes.values() if node.jobs]


def test_a_module_that_fits_no_board_is_measured_and_spread_over_them():
    world = boards(4)
    assert run(world)["state"] == "running"
    assert sorted(world.live_tasks().values()) == ["pi-1", "pi-2", "pi-3", "pi-4"]
    cuts = cuts_of_workers(world)
    assert cuts == [cuts[0]] * 4 and len(cuts[0]) == 3
    tasks = world.live_tasks()
    world.kill_core()
    world.start_core()
    world.run(6.0)
    assert (cuts_of_workers(world), world.live_tasks()) == (cuts, tasks)
    assert world.core is not None
    job = world.core.job_table["digits"].job
    assert job.lockstep and all(400e6 < job.memory_on(node) <= 600e6 for node in world.nodes)


@pytest.mark.parametrize("cut", ["auto", [3, 6, 9]])
def test_no_part_goes_to_a_node_that_may_not_see_samples(cut: Any):
    world = boards(5)
    for name in world.nodes:
        world.reply_body("node.set", node=name, tier="edge", site="home", rights=["aggregate", "see_samples"])
    world.reply_body("node.set", node="pi-3", without=["see_samples"])
    assert run(world, method={"name": "fcddt", "cut": cut})["state"] == "running"
    assert sorted(world.live_tasks().values()) == ["pi-1", "pi-2", "pi-4", "pi-5"]


def test_a_part_leaves_a_board_that_is_measured_to_be_too_small():
    world = boards(5)
    world.nodes["pi-0"] = Board("pi-0", tier="fog", memory_mb=400)
    world.boot("pi-0")
    world.run(1.0)
    assert run(world, method={"name": "fcddt", "cut": [3, 6, 9]})["state"] == "running"
    assert len(nodes := set(world.live_tasks().values())) == 4 and "pi-0" not in nodes


def test_the_refusal_says_how_much_memory_is_missing():
    line = run(boards(3, memory_mb=500))["line"]
    match = re.search(r"needs (\d+) MB more on each of pi-1, pi-2, pi-3, wherever it is cut", line)
    assert match is not None, line
    missing_mb = int(match[1])
    assert run(boards(3, memory_mb=500 + missing_mb))["state"] == "running"
    assert run(boards(3, memory_mb=499 + missing_mb))["state"] == "failed"


def test_a_module_waits_for_the_boards_that_another_job_uses():
    world = boards(4)
    other = {"name": "other", "method": {"name": "fedavg"}, "model": {"name": "mlp"}, "data": {"name": "digits"}}
    select = {"select": {"names": ["pi-3", "pi-4"]}}
    world.reply_body("job.submit", spec=other | {"nodes": select, "placement": {"names": ["pi-3"]}})
    assert run(world)["state"] == "queued"
    assert not world.nodes["pi-2"].jobs
    world.reply_body("job.cancel", job="other")
    world.run(60.0)
    assert world.status()["state"] == "running"
    assert sorted(world.live_tasks().values()) == ["pi-1", "pi-2", "pi-3", "pi-4"]


def test_a_lost_stage_does_not_join_a_part_that_fills_its_boards_memory_mb():
    world = boards(4)  # like an agent on a larger machine, each goes on reporting that much as free
    assert run(world)["state"] == "running"
    before = world.live_tasks()
    world.kill(before.pop("stage-0"))
    world.run(120.0)
    assert world.live_tasks() == before
    assert "MB of memory are missing" in world.status()["line"]


def test_a_module_that_was_not_measured_needs_a_named_cut():
    assert "name the cut" in run(boards(2, blocks=()))["line"]


@pytest.mark.parametrize(("where", "is_list"), [("central", True), ("federated", False)])
def test_a_trunk_without_the_test_set_gets_a_list_of_one_cut(where: str, is_list: bool):
    world = boards(2, memory_mb=4000)
    assert run(world, evaluation={"where": where})["state"] == "running"
    assert world.live_tasks() == {"front-0": "pi-1", "trunk": "pi-2"}
    assert isinstance(cuts_of_workers(world)[0], list) == is_list


def boards_with_test_set(memory_mb: int) -> CoordinatorWorld:
    world = CoordinatorWorld(
        *(Board(f"pi-{number}", memory_mb=memory_mb, has_test_set=number == 4) for number in range(1, 5))
    )
    world.run(1.0)
    return world


@pytest.mark.parametrize("changes", [{}, {"placement": {"objective": "latency"}}])
def test_a_test_set_keeps_the_trunk_on_its_node_although_a_chain_is_faster(changes: dict[str, Any]):
    world = boards_with_test_set(4000)
    assert run(world, **changes)["state"] == "running"
    assert world.live_tasks() == {"front-0": "pi-1", "trunk": "pi-4"}
    assert isinstance(cuts_of_workers(world)[0], str)
    world = boards_with_test_set(4000)
    run(world, evaluation={"where": "federated"}, **changes)
    assert len(world.live_tasks()) == 4


def test_a_chain_that_would_pass_over_a_test_set_is_refused_with_a_remedy_that_works():
    status = run(boards_with_test_set(600))
    assert status["state"] == "failed"
    assert "cannot use the test set on pi-4, so allow one with `evaluation: {where: federated}`" in status["line"]
    assert run(boards_with_test_set(600), evaluation={"where": "federated"})["state"] == "running"


def profiles(*flops: float, bytes_s: float | None = 1e8) -> list[NodeProfile]:
    return [node_profile(f"pi-{index}", flops=speed, bytes_s=bytes_s) for index, speed in enumerate(flops)]


def best(
    nodes: list[NodeProfile], blocks: tuple[BlockReport, ...] = LAYERS, fronts: int = 1, **changes: Any
) -> PlacementPlan:
    names = [node.node for node in nodes[fronts:]]
    permissions = CutPermissions({"trunk": names, "stage": names})
    result = best_cuts(job_from(JOB | changes), nodes[:fronts], nodes[fronts:], blocks, permissions)
    assert result.plans, result.reason
    return result.plans[0]


@pytest.mark.parametrize("speeds", [(4e9, 4e9, 4e9, 4e9), (1e9, 8e9, 2e9, 4e9), (3e9, 2e9, 2e9, 5e9)])
def test_the_chain_is_nearly_the_best_of_all(speeds: tuple[float, ...]):
    front, *others = nodes = profiles(*speeds)
    fastest_s = min(
        step_cost(option, {"front": [front], "trunk": [trunk], "stage-0": [first], "stage-1": [last]}).seconds
        for cuts in combinations(range(1, 12), 3)
        for option in planner.requirement_options(
            job_from(JOB | {"method": {"name": "fcddt", "cut": cuts, "micro_batches": 16}}), 1, LAYERS
        )
        for trunk, first, last in permutations(others)
    )
    assert best(nodes, method=JOB["method"] | {"micro_batches": 16}).seconds <= 1.05 * fastest_s


@pytest.mark.parametrize(("speeds", "objective"), [((4e9, 1e11, 4e9, 4e9), "latency"), ((4e9, 4e9, 4e9, 4e9), "bytes")])
def test_stages_that_gain_nothing_are_left_out(speeds: tuple[float, ...], objective: str):
    plan = best(profiles(*speeds), placement={"objective": objective})
    assert list(plan.node_by_task) == ["trunk"] and isinstance(plan.settings["cut"], str)


def test_boards_that_all_have_data_pool_their_memory():
    nodes = [node_profile(f"pi-{index}", memory_bytes=750_000_000) for index in range(4)]
    names = [node.node for node in nodes]
    result = best_cuts(job_from(JOB), nodes, nodes, LAYERS, CutPermissions({"trunk": names, "stage": names}))
    assert len(set(result.plans[0].node_by_task.values())) == len(result.plans[0].node_by_task) > 2


@pytest.mark.parametrize(
    ("bytes_s", "has_mask", "changes", "wire"),
    [
        (1e4, False, {}, "int8"),
        (1e8, False, {}, None),
        (None, False, {}, None),
        (1e4, True, {}, None),
        (1e4, False, {"method": JOB["method"] | {"wire": "float32"}}, None),
        (1e4, False, {"train": {"dtype": "float64"}}, None),
    ],
)
def test_eight_bits_are_chosen_only_for_a_measured_thin_link(
    bytes_s: float | None, has_mask: bool, changes: dict[str, Any], wire: str | None
):
    blocks = tuple(replace(block, has_mask=has_mask) for block in LAYERS)
    speed = 4e9 if bytes_s else 1e13
    assert best(profiles(speed, speed, speed, bytes_s=bytes_s), blocks, **changes).settings.get("wire") == wire


def test_cuts_that_do_not_work_are_skipped():
    blocks = tuple(
        block if index in (2, 6, 11) else replace(block, output_shape=()) for index, block in enumerate(LAYERS)
    )
    assert best(profiles(4e9, 4e9, 4e9, 4e9), blocks).settings["cut"] == ["layers.2", "layers.6"]


@pytest.mark.parametrize(("fronts", "cut"), [(1, "layers.10"), (2, "layers.1")])
def test_batchnorm_keeps_whole_batches_and_stays_out_of_several_fronts(fronts: int, cut: str):
    blocks = (*LAYERS[:2], replace(LAYERS[2], mixing="layers.2.norm"), *LAYERS[3:])
    plan = best(profiles(*[1e11] * fronts, 4e9), blocks, fronts)
    assert (plan.settings["cut"], plan.micro_batches) == (cut, 1)


def test_a_stage_holds_fewer_micro_batches_the_later_it_is():
    (option,) = planner.requirement_options(
        job_from(JOB | {"method": {"name": "fcddt", "cut": [1, 3, 6, 9], "micro_batches": 16}}), 1, LAYERS
    )
    first, second, third = (option.memory[f"stage-{index}"] for index in range(3))
    assert first - second == second - third == 3 * 200_000 * 4


def test_a_dry_run_names_the_stage_that_limits_the_chosen_chain():
    world = boards(4)
    heavy = (*LAYERS[:5], replace(LAYERS[5], flops=10**11), *LAYERS[6:])
    plan = world.query(PlanJob(JOB, heavy))
    assert plan.choice is not None and plan.limit is not None
    starts = [0, *(int(name.rpartition(".")[2]) + 1 for name in plan.choice.settings["cut"])]
    part = sum(start <= 5 for start in starts) - 1
    assert plan.limit.node == ["pi-1", *plan.choice.places.values()][part] != "pi-1"

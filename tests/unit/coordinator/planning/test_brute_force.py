"""The planner checked against pricing every cut on every node, and its shortlist for large fleets."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from fog_coordinator.planning import planner
from fog_coordinator.planning import planner as shortlist
from fog_coordinator.planning.planner import best_plans
from fog_coordinator.planning.training_cost import objective_value, step_cost
from fog_learning.core.costs.demands import WORKER_BYTES, Requirements
from fog_learning.core.registry import METHODS
from fog_learning.job.node_profile import NodeProfile
from fog_learning.job.objectives import OBJECTIVES
from fog_learning.job.sections import PlacementSection
from fog_learning.validation.job_reader import job_from
from support.few import example_count
from support.node_profiles import altered_profile, node_profile

pytestmark = pytest.mark.thorough


def job(method: dict[str, Any], model: dict[str, Any], objective: str, **more: Any) -> Any:
    placement: dict[str, Any] = {"objective": objective}
    if OBJECTIVES[objective].uses_weights:
        placement["weights"] = {"latency": 1.0, "energy": 0.3, "bytes": 0.1}
    privacy = {"privacy": {"share_samples": True}} if method["name"] == "centralized" else {}
    return job_from(
        {
            "name": "p",
            "method": method,
            "model": model,
            "data": {"name": "mnist"},
            "placement": placement,
            **privacy,
            **more,
        }
    )


measurements = st.fixed_dictionaries(
    {
        "flops": st.floats(1e8, 1e11),
        "op_s": st.floats(1e-5, 1e-2),
        "rtt_s": st.floats(1e-4, 0.1),
        "bytes_s": st.floats(1e5, 1e9),
        "idle_w": st.floats(0.1, 100.0),
        "core_w": st.floats(0.1, 50.0),
        "byte_j": st.floats(1e-10, 1e-5),
        "memory_bytes": st.none() | st.integers(200_000_000, 400_000_000) | st.just(1 << 33),
    }
)


@st.composite
def fleets(draw: st.DrawFn) -> tuple[list[NodeProfile], list[NodeProfile]]:
    """(data nodes, candidates): up to 60 candidates, data nodes among them or not."""
    owners = [
        node_profile(f"d{i}", **{**draw(measurements), "memory_bytes": draw(st.none() | st.just(1 << 33))})
        for i in range(draw(st.integers(1, 6)))
    ]
    kinds = draw(st.lists(measurements, min_size=1, max_size=8))
    count = draw(st.integers(0, 60))
    others = [node_profile(f"c{i}", **kinds[i % len(kinds)]) for i in range(count)]
    others = [
        altered_profile(place, flops=place.flops * (1 + i / 97), bytes_s=place.bytes_s * (1 + i % 7))
        for i, place in enumerate(others)
    ]
    return owners, draw(st.permutations([*others, *(owners if draw(st.booleans()) or not others else [])]))


def all_plans(
    file: Any, owners: list[NodeProfile], candidates: list[NodeProfile]
) -> list[tuple[float, dict[str, Any], str]]:
    """All that is possible, the best first."""
    data, task = (
        next(role.name for role in METHODS[file.method["name"]].roles if role.bound == bound)
        for bound in ("slot", "free")
    )
    names = {place.node for place in owners}

    def fits(option: Requirements, place: NodeProfile) -> bool:
        capacity = place.memory_bytes if place.memory_bytes is not None else float("inf")
        both = option.memory.get(data, WORKER_BYTES) - WORKER_BYTES if place.node in names else 0
        return option.memory[task] + both <= capacity and all(
            owner.memory_bytes is None or option.memory.get(data, 0) <= owner.memory_bytes for owner in owners
        )

    found = [
        (
            objective_value(step_cost(option, {data: owners, task: [place]}), file.placement or PlacementSection()),
            dict(option.settings),
            place.node,
        )
        for option in planner.requirement_options(file, len(owners))
        for place in candidates
        if fits(option, place)
    ]
    return sorted(found, key=lambda option_cost: option_cost[0])


@settings(max_examples=example_count(100))
@given(
    fleet=fleets(),
    objective=st.sampled_from(list(OBJECTIVES)),
    method=st.sampled_from(
        [
            {"name": "fcddt", "cut": "auto"},
            {"name": "fcddt", "cut": "auto", "u_shaped": True},
            {"name": "fcddt", "cut": "auto", "sync_every": 5},
            {"name": "fedavg"},
            {"name": "centralized"},
        ]
    ),
    model=st.sampled_from([{"name": "cnn"}, {"name": "mlp", "hidden": [64, 32]}, {"name": "lenet5"}]),
)
def test_the_planner_finds_the_same_plan_as_brute_force(
    fleet: tuple[list[NodeProfile], list[NodeProfile]], objective: str, method: dict[str, Any], model: dict[str, Any]
) -> None:
    owners, candidates = fleet
    file = job(method, model, objective)
    possible = all_plans(file, owners, candidates)
    found = best_plans(file, METHODS[method["name"]], owners, candidates)
    if not possible:
        assert not found.plans
        assert " needs " in found.reason
        return
    assert found.plans, found.reason
    best = found.plans[0]
    assert best.objective_value == pytest.approx(possible[0][0], rel=1e-12)
    (node,) = best.node_by_task.values()
    assert next(
        price for price, settings, where in possible if (settings, where) == (best.settings, node)
    ) == pytest.approx(best.objective_value, rel=1e-12)
    if len(found.plans) > 1 and method["name"] == "fcddt":
        assert found.plans[1].objective_value == pytest.approx(possible[1][0], rel=1e-12)


# -- what pruning by speed alone did not see -------------------------------------------------

FAST = node_profile(
    "fast",
    flops=1e11,
    op_s=1e-4,
    rtt_s=1e-3,
    bytes_s=1e8,
    idle_w=50.0,
    core_w=40.0,
    byte_j=1e-8,
    memory_bytes=100_000_000,
)
OWNER = node_profile(
    "pi", flops=1e9, op_s=1e-3, rtt_s=1e-2, bytes_s=1e6, idle_w=2.0, core_w=1.0, byte_j=1e-8, memory_bytes=1 << 33
)


def many(count: int, **changes: Any) -> list[NodeProfile]:
    return [altered_profile(FAST, node=f"fast-{i}", flops=FAST.flops * (1 + i / 100), **changes) for i in range(count)]


@pytest.mark.parametrize("count", [40, 2000])
def test_the_bytes_objective_picks_the_data_node_among_many_fast_nodes(count: int):
    file = job({"name": "fcddt", "cut": "auto"}, {"name": "cnn"}, "bytes")
    best = best_plans(file, METHODS["fcddt"], [OWNER], [*many(count, memory_bytes=None), OWNER]).plans[0]
    assert best.node_by_task == {"trunk": "pi"} and best.bytes == 0


@pytest.mark.parametrize("count", [40, 2000])
def test_the_energy_objective_picks_the_frugal_node_among_many_fast_nodes(count: int):
    frugal = altered_profile(FAST, node="frugal", flops=5e10, idle_w=0.5, core_w=0.5, memory_bytes=None)
    file = job({"name": "fcddt", "cut": "auto"}, {"name": "cnn"}, "energy")
    assert best_plans(file, METHODS["fcddt"], [OWNER], [*many(count, memory_bytes=None), frugal]).plans[
        0
    ].node_by_task == {"trunk": "frugal"}


@pytest.mark.parametrize("count", [40, 2000])
def test_the_only_node_with_enough_memory_is_found_among_many_fast_nodes(count: int):
    roomy = altered_profile(FAST, node="roomy", flops=1e9, memory_bytes=10_000_000_000)
    file = job({"name": "fcddt", "cut": "auto"}, {"name": "cnn"}, "latency")
    assert best_plans(file, METHODS["fcddt"], [OWNER], [*many(count), roomy]).plans[0].node_by_task == {
        "trunk": "roomy"
    }


def test_a_refusal_names_the_largest_of_all_nodes():
    file = job({"name": "fcddt", "cut": "auto"}, {"name": "cnn"}, "latency", resources={"memory_mb": 900})
    larger = altered_profile(FAST, node="slow-but-larger", flops=1e6, memory_bytes=800_000_000)
    reason = best_plans(file, METHODS["fcddt"], [OWNER], [*many(50), larger]).reason
    assert reason == "trunk needs 900 MB, largest free is 800 MB on slow-but-larger"


def test_a_memory_refusal_counts_the_data_task_on_the_same_node():
    """The trunk alone would fit on the data node, beside its front it does not."""
    file = job({"name": "fcddt", "cut": 1}, {"name": "mlp", "hidden": [4096, 4096]}, "latency")
    (option,) = planner.requirement_options(file, 1)
    both = option.memory["trunk"] + option.memory["front"] - WORKER_BYTES
    tight = altered_profile(OWNER, memory_bytes=max(option.memory.values()) + 1_000_000)
    reason = best_plans(file, METHODS["fcddt"], [tight], [tight]).reason
    assert reason == f"trunk needs {both / 1e6:.0f} MB, largest free is {(tight.memory_bytes or 0) / 1e6:.0f} MB on pi"


def test_a_shortlist_keeps_the_best_data_node_and_the_best_other_node():
    candidates = [*many(500), *(altered_profile(OWNER, node=f"pi-{i}", flops=1e9 + i) for i in range(500))]
    owners = {place.node for place in candidates if place.node.startswith("pi")}
    for objective in OBJECTIVES:
        kept = shortlist.shortlist(candidates, owners, objective, 500)
        assert len(kept) == max(shortlist.MIN_SHORTLIST, shortlist.MAX_PRICING_EFFORT // 510)
        assert {"fast-499", "pi-499"} <= {place.node for place in kept}

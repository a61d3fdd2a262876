"""Placement: what a step costs, which plan is chosen, what the coordinator does with it."""

from __future__ import annotations

from typing import Any

import pytest

from fog_common.errors import ConfigError
from fog_coordinator.planning import planner
from fog_coordinator.planning.planner import best_plans
from fog_coordinator.planning.training_cost import objective_value, step_cost
from fog_learning.core.costs.demands import Phase, Requirements
from fog_learning.core.registry import METHODS
from fog_learning.job.node_profile import DEFAULT_MESSAGE_S, NodeProfile
from fog_learning.job.objectives import OBJECTIVES
from fog_learning.validation.job_reader import job_from
from support.node_profiles import altered_profile, node_profile

SLOW = node_profile("slow", flops=1e9, op_s=0.001, rtt_s=0.01, bytes_s=1e6, idle_w=2.0, core_w=1.0, byte_j=1e-6)
FAST = node_profile("fast", flops=1e10, op_s=0.001, rtt_s=0.002, bytes_s=1e8, idle_w=10.0, core_w=5.0, byte_j=1e-9)


def job(**changes: Any) -> Any:
    spec = {
        "name": "p",
        "method": {"name": "fcddt", "cut": "auto"},
        "model": {"name": "cnn"},
        "data": {"name": "mnist"},
        **changes,
    }
    return job_from(spec)


def planned(
    file: Any, roster: list[NodeProfile], candidates: list[NodeProfile], keep: int = 2
) -> list[planner.PlacementPlan]:
    found = best_plans(file, METHODS[file.method["name"]], roster, candidates, keep)
    assert found.plans, found.reason
    return list(found.plans)


# -- the cost of a step --------------------------------------------------------------------


def test_a_step_is_the_sum_of_its_phases_and_a_phase_its_slowest_task():
    requirements = Requirements(title="", cycle=(Phase("front", 1e9, to="trunk", bytes=1e5), Phase("trunk", 1e10)))
    cost = step_cost(
        requirements, {"front": [SLOW, altered_profile(SLOW, node="slower", flops=0.5e9)], "trunk": [FAST]}
    )
    transfer = DEFAULT_MESSAGE_S + (0.01 + 0.002) / 2 + 1e5 / 1e6 + 1e5 / 1e8
    assert cost.seconds == pytest.approx(0.001 + 2.0 + transfer + 0.001 + 1.0)
    assert cost.bytes == 2e5
    busy = 1.0 * (0.001 + 1.0) + 1.0 * (0.001 + 2.0) + 5.0 * (0.001 + 1.0)
    radio = 2 * 1e5 * 1e-6 + 2e5 * 1e-9
    assert cost.joules == pytest.approx((2.0 + 2.0 + 10.0) * cost.seconds + busy + radio)
    assert sum(part for _, part in cost.phase_seconds) == pytest.approx(cost.seconds)


def test_tasks_on_one_node_send_nothing_over_the_network():
    requirements = Requirements(title="", cycle=(Phase("front", 1e6, to="trunk", bytes=1e6),))
    assert step_cost(requirements, {"front": [FAST], "trunk": [FAST]}).bytes == 0
    assert step_cost(requirements, {"front": [FAST], "trunk": [SLOW]}).bytes == 1e6


def test_a_broadcast_is_sent_once_and_a_unicast_once_per_receiver():
    once, each = (
        step_cost(
            Requirements(title="", cycle=(Phase("trunk", 0, to="front", bytes=100, cast=cast),)),
            {"trunk": [FAST], "front": [SLOW, altered_profile(SLOW, node="b")]},
        )
        for cast in (True, False)
    )
    assert (once.bytes, each.bytes) == (100, 200)


def test_stragglers_that_are_not_waited_for_cost_nothing():
    slow = [FAST, altered_profile(FAST, node="b"), SLOW]
    cycle = (Phase("front", 1e9),)
    assert step_cost(Requirements(title="", cycle=cycle, waits_for=0.66), {"front": slow}).seconds == pytest.approx(
        0.101
    )
    assert step_cost(Requirements(title="", cycle=cycle), {"front": slow}).seconds == pytest.approx(1.001)


def test_cycles_that_overlap_run_at_the_pace_of_the_slowest_phase():
    cycle = (Phase("front", 1e10), Phase("trunk", 1e10))
    where = {"front": [SLOW], "trunk": [FAST]}
    assert step_cost(Requirements(title="", cycle=cycle, overlaps=True), where).seconds == pytest.approx(10.001)
    assert step_cost(Requirements(title="", cycle=cycle), where).seconds == pytest.approx(11.002)


def test_per_round_costs_are_shared_by_the_rounds_steps():
    requirements = Requirements(title="", cycle=(Phase("trunk", 0, 0),), cycles=10, round=(Phase("trunk", 1e11, 0),))
    assert step_cost(requirements, {"trunk": [FAST]}).seconds == pytest.approx(1.0)


# -- which plan ----------------------------------------------------------------------------


def test_the_choice_is_the_cheapest_of_all_cuts_and_nodes():
    roster = [altered_profile(SLOW, node=f"pi-{n}", flops=(2 + n) * 1e9, bytes_s=1e6 * (1 + n)) for n in range(3)]
    candidates = [FAST, altered_profile(FAST, node="near", flops=3e9, rtt_s=0.0005, bytes_s=5e7), *roster]
    for objective in OBJECTIVES:
        weights = (
            {"weights": {"latency": 1.0, "energy": 0.3, "bytes": 0.1}} if OBJECTIVES[objective].uses_weights else {}
        )
        file = job(placement={"objective": objective, **weights})
        everything = sorted(
            (
                objective_value(step_cost(option, {"front": roster, "trunk": [place]}), file.placement),
                option.settings["cut"],
                place.node,
            )
            for option in planner.requirement_options(file, 3)
            for place in candidates
        )
        found = planned(file, roster, candidates, keep=3)
        assert [plan.objective_value for plan in found] == pytest.approx([price for price, _, _ in everything[:3]])
        assert (found[0].settings["cut"], found[0].node_by_task["trunk"]) == everything[0][1:]


def test_a_slow_link_gets_a_later_cut_than_a_fast_one():
    roster = [altered_profile(SLOW, node=f"pi-{n}") for n in range(2)]
    narrow = planned(job(placement={}), [altered_profile(place, bytes_s=1e5) for place in roster], [FAST])[0]
    wide = planned(job(placement={}), [altered_profile(place, bytes_s=1e9, rtt_s=0.0) for place in roster], [FAST])[0]
    assert wide.settings["cut"] == 1 < narrow.settings["cut"]


def test_a_fixed_cut_is_kept():
    file = job(method={"name": "fcddt", "cut": "f1"}, placement={})
    assert {plan.settings["cut"] for plan in planned(file, [SLOW], [FAST, altered_profile(SLOW, node="x")])} == {3}


def test_of_u_shaped_models_the_tail_stays_on_the_nodes():
    found = planned(
        job(method={"name": "fcddt", "cut": "auto", "u_shaped": True}, placement={}), [SLOW], [FAST], keep=9
    )
    assert sorted(plan.settings["cut"] for plan in found) == [1, 2]


def test_memory_is_a_constraint_and_a_refusal_shows_needed_and_free_memory():
    file = job(placement={}, resources={"memory_mb": 900})
    tight = altered_profile(FAST, node="pi-1", memory_bytes=512_000_000)
    assert best_plans(
        file, METHODS["fcddt"], [SLOW], [tight, altered_profile(tight, node="pi-2", memory_bytes=300_000_000)]
    ).reason == ("trunk needs 900 MB, largest free is 512 MB on pi-1")
    assert planned(file, [SLOW], [tight, altered_profile(SLOW, node="roomy", memory_bytes=1_000_000_000)])[
        0
    ].node_by_task == {"trunk": "roomy"}
    assert best_plans(file, METHODS["fcddt"], [altered_profile(SLOW, memory_bytes=1)], [FAST]).reason.startswith(
        "front needs 900 MB"
    )


def test_one_worker_holds_both_tasks_of_a_node():
    """The trunk on a node that owns data needs no second interpreter."""
    file = job(placement={}, model={"name": "mlp"})
    only = altered_profile(SLOW, memory_bytes=300_000_000)  # two workers of 250 MB would not fit
    assert planned(file, [only], [only])[0].node_by_task == {"trunk": "slow"}


def test_fedavg_gets_a_plan_with_a_predicted_step_time():
    file = job(method={"name": "fedavg", "local_steps": 5}, placement={})
    best = planned(file, [SLOW, altered_profile(SLOW, node="other")], [altered_profile(SLOW, node="third"), FAST])[0]
    assert best.node_by_task == {"server": "fast"} and best.round_steps == 5 and best.seconds > 0


@pytest.mark.parametrize(
    ("changes", "text"),
    [
        ({"placement": {"objective": "speed"}}, "objective"),
        ({"placement": {"weights": {"latency": 2}}}, "does not use weights"),
        ({"method": {"name": "fcddt", "cut": "auto"}, "model": {"name": "mlp", "hidden": []}}, "method.cut"),
    ],
)
def test_invalid_placement_and_automatic_cut_settings_are_refused(changes: dict[str, Any], text: str):

    with pytest.raises(ConfigError, match=text):
        job(**changes)


def test_an_unknown_shape_cannot_be_cut_automatically():

    with pytest.raises(ConfigError, match=r"set model\.input_shape and model\.classes"):
        planner.check_plannable(job(data={"name": "machines"}), METHODS["fcddt"])
    planner.check_plannable(
        job(data={"name": "machines"}, model={"name": "cnn", "input_shape": [1, 8, 8], "classes": 3}), METHODS["fcddt"]
    )

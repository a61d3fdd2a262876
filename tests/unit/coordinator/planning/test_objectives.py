"""An objective is one entry of `OBJECTIVES`, which the job reader, the planner and the shortlist all use."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from fog_common.errors import ConfigError
from fog_coordinator.planning.planner import PlacementPlan, best_plans, shortlist
from fog_coordinator.planning.training_cost import objective_value
from fog_learning.core.registry import METHODS
from fog_learning.job.objectives import OBJECTIVES, Cost, Objective, Prices
from fog_learning.job.sections import PlacementSection
from fog_learning.validation.job_reader import job_from, load_job
from support.node_profiles import altered_profile, node_profile

PI = node_profile("pi-1", flops=1e9, op_s=0.001, rtt_s=0.01, bytes_s=1e6)
FAST = node_profile("fast", flops=1e11, op_s=0.001, rtt_s=0.002, bytes_s=1e8)
SLOW = altered_profile(FAST, node="slow", flops=1e8)
CALM = Objective(
    "calm", "steps a second", lambda cost, _: 1.0 / cost.seconds, shortlist_keys=(lambda place: place.flops,)
)


@pytest.fixture
def calm(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(OBJECTIVES, "calm", CALM)


def job(**placement: Any) -> dict[str, Any]:
    return {
        "name": "p",
        "method": {"name": "fedavg"},
        "model": {"name": "mlp"},
        "data": {"name": "digits"},
        "placement": placement,
    }


def chosen(**placement: Any) -> PlacementPlan:
    return best_plans(job_from(job(**placement)), METHODS["fedavg"], [PI], [FAST, SLOW], 1).plans[0]


@pytest.mark.usefixtures("calm")
def test_a_new_objective_needs_only_an_entry_in_the_table() -> None:
    assert chosen(objective="latency").node_by_task == {"server": "fast"}
    best = chosen(objective="calm")
    assert best.node_by_task == {"server": "slow"} and best.objective_value == pytest.approx(1.0 / best.seconds)
    many = [altered_profile(FAST, node=f"n-{number:03}", flops=1e9 + number) for number in range(600)]
    kept = shortlist(many, (), "calm", 1000)
    assert len(kept) < 10 and {place.node for place in kept} == {place.node for place in many[: len(kept)]}


@pytest.mark.usefixtures("calm")
def test_an_objective_that_does_not_weigh_refuses_weights() -> None:
    with pytest.raises(
        ConfigError,
        match=r"placement\.weights: objective calm does not use weights; set objective: weighted, or remove the weights",
    ):
        job_from(job(objective="calm", weights={"energy": 1.0}))


def test_an_unknown_objective_is_refused_with_file_line_key_and_what_is_allowed(tmp_path: Path) -> None:
    file = tmp_path / "job.yaml"
    file.write_text(
        "name: p\nmethod: {name: fedavg}\nmodel: {name: mlp}\nplacement:\n  margin: 0.1\n  objective: calm\n"
    )
    with pytest.raises(ConfigError) as refused:
        load_job(file)
    assert str(refused.value) == f"{file}:6: placement.objective: expected one of {', '.join(OBJECTIVES)}, got 'calm'"
    assert refused.value.exit_code == 2


@pytest.mark.parametrize(
    ("objective", "price"),
    [("latency", 2.0), ("energy", 30.0), ("bytes", 5.0), ("weighted", 2.0 + 0.5 * 30.0 + 0.1 * 5.0)],
)
def test_the_price_of_each_objective_is_in_its_own_unit(objective: str, price: float) -> None:
    rules = (
        PlacementSection(objective=objective, weights=Prices(1.0, 0.5, 0.1))
        if OBJECTIVES[objective].uses_weights
        else PlacementSection(objective=objective)
    )
    assert objective_value(Cost(seconds=2.0, joules=30.0, bytes=5e6), rules) == pytest.approx(price)


@pytest.mark.parametrize("objective", ["energy", "bytes"])
def test_step_time_breaks_ties_between_plans_of_equal_cost(objective: str) -> None:
    quick, slow = (
        objective_value(Cost(seconds, 30.0, 5e6), PlacementSection(objective=objective)) for seconds in (1.0, 2.0)
    )
    assert quick < slow

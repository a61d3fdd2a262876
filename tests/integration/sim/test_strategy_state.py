"""A user's Strategy on simulated hosts: its state, config and extras are applied exactly once per round, whatever
happens to the server.
"""

from __future__ import annotations

from contextlib import closing

import pytest

from fog_common.errors import ConfigError, OpError
from fog_learning.validation.job_reader import job_from
from fog_sim.costs import torch_backend
from fog_sim.faults import Fault, Schedule
from fog_sim.local import run_local
from fog_sim.world import Simulation
from fog_testkit.campaigns import chaos
from support.learner_jobs import PROJECT, learner_spec

TOP = {"compression": {"up": {"topk": 0.5}, "down": {"quantize": 8}}}
TREE = {"topology": {"layers": [{"size": 2}]}}
slow = pytest.mark.slow


def spec_of(**keys):
    return learner_spec(
        "tallying:Adder",
        strategy={"import": "tallying:Tally", "project": str(PROJECT)},
        **{"train": {"rounds": 6}, **keys},
    )


@pytest.mark.parametrize(
    "keys",
    [
        TOP,
        pytest.param({"aggregation": "median", "evaluation": {"where": "federated"}}, marks=slow),
        pytest.param({"aggregation": "each", **TOP}, marks=slow),
        pytest.param({"evaluation": {"where": "none"}}, marks=slow),
        pytest.param({"method": {"name": "fog", "mode": "vertical"}, **TREE, **TOP}, marks=slow),
        pytest.param({"method": {"name": "fog", "mode": "vertical"}, **TREE, "aggregation": "each"}, marks=slow),
        pytest.param({"method": {"name": "fog", "mode": "d2d"}, **TREE}, marks=slow),
    ],
    ids="-".join,
)
def test_the_result_holds_the_model_without_the_strategys_state_or_extras(keys):
    weights = run_local(job_from(spec_of(**keys)), 3).weights
    assert set(weights) == {"w", "tally"}
    assert weights["tally"].tolist() == [21, 6, 3]


def test_extras_with_rounds_inside_a_cluster_are_refused_before_training():
    job = job_from(spec_of(method={"name": "fog", "period": 2}, **TREE))
    reason = r"method\.period: a strategy's extras"
    with pytest.raises(ConfigError, match=reason):
        run_local(job, 3)
    # A root whose preflight has made no dry run refuses them too.
    with closing(torch_backend(job, {}, 3)[0]) as root, pytest.raises(OpError, match=reason):
        root.run("init", "server", {}, {})


def test_a_strategy_needs_all_blocks_in_every_round():
    method = {"name": "fog", "deep": ["fc1"], "deep_every": 2}
    with pytest.raises(ConfigError, match=r"method\.deep: a strategy"):
        job_from(
            {
                "name": "j",
                "method": method,
                "model": {"name": "mlp"},
                "data": {"name": "digits"},
                "strategy": {"import": "mine:Mine"},
            }
        )


@slow
@pytest.mark.parametrize("kind", ["kill_worker", "power_loss", "lose_disk"])
@pytest.mark.parametrize("keys", [{}, TOP], ids=["plain", "compressed"])
def test_the_state_outlives_the_server_and_its_node(kind, keys):
    world, faults = (
        Simulation(3, chaos.SLOW, torch_backend, seed=1),
        [Fault(0.0, kind, "cloud-1", 10_000.0 if kind == "power_loss" else 1.0)],
    )
    name = world.submit(spec_of(**keys))

    def look() -> None:
        if faults and world.status(name)["round"] >= 3:
            world.inject(Schedule([faults.pop()]))

    status = world.run(name, 2000.0, look)
    assert (status["state"], faults) == ("finished", []), status["line"]
    assert (next(task["node"] for task in status["tasks"] if task["task"] == "server") == "cloud-1") == (
        kind != "power_loss"
    )
    assert (status["history"][-1]["sum"], status["history"][-1]["calls"]) == (21, 6)

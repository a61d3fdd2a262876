"""A tree of `fog` beside the star of `fedavg`, with real training in the simulator."""

from __future__ import annotations

from typing import Any, Final

import numpy as np
import pytest

from fog_common.wire.facts import NodeLink
from fog_lab.papers.fixed_fleet import FixedFleet, FixedFleetResult, FixedTask, star_tasks
from fog_learning.job.sections import JobFile
from fog_learning.training.backends.torch import TorchBackend
from fog_sim.costs import OpCosts, OpenBackend, model_costs
from fog_sim.links import LinkModel
from support.few import tiered_cases

TREE: Final = [
    FixedTask("server", "server", tier="cloud", site="cloud"),
    FixedTask("g", "aggregator", parent="server", tier="fog", site="hub"),
    *(FixedTask(name, "aggregator", parent=parent, site=name) for name, parent in (("a", "g"), ("b", "server"))),
    *(FixedTask(f"trainer-{slot}", "trainer", slot, parent, "thing", parent) for slot, parent in enumerate("aabb")),
]
FEDERATED: Final = {"evaluation": {"where": "federated"}}


class Spied(TorchBackend):
    """Keeps the last model that was evaluated centrally."""

    last: Any = None

    def run(self, op: str, task: str, inputs: Any, params: Any) -> Any:
        if op == "evaluate":
            self.last = np.concatenate(
                [inputs["weights"][name].reshape(-1).numpy() for name in sorted(inputs["weights"])]
            )
        return super().run(op, task, inputs, params)


def _backend(spies: list[Spied]) -> OpenBackend:
    def backend(file: JobFile, slots: dict[str, int], roster_size: int) -> tuple[TorchBackend, OpCosts]:
        spies.append(Spied(file, slots, roster_size, device="cpu", threads=1, evaluates=True))
        return spies[0], model_costs(file, spies[0].models.spec, 1, roster_size)

    return backend


def run_job(method: dict[str, Any], **sections: Any) -> tuple[list[dict[str, float]], Any]:
    """Return the metrics of each round, and the final weights."""
    spies: list[Spied] = []
    job = {
        "name": "like",
        "method": {**method, "local_steps": 2},
        "model": {"name": "mlp", "hidden": [8]},
        "data": {"name": "digits", "partition": {"kind": "dirichlet", "alpha": 0.5}},
        "train": {"rounds": 3, "batch_size": 16, "lr": 0.2, "dtype": "float64"},
        **sections,
    }

    done = FixedFleet(
        job, TREE if method["name"] == "fog" else star_tasks(job, 4), backend=_backend(spies), seed=1
    ).run()
    return [record.numbers for record in done.history], spies[0].last


@pytest.mark.parametrize("optimizer", tiered_cases(["adam", "momentum", "yogi"], 0, 1))
def test_a_tree_with_a_server_optimiser_equals_the_star(optimizer: str):
    keys = {"server_optimizer": optimizer, "server_lr": 0.1}
    expected, found = run_job({"name": "fedavg", **keys})[1], run_job({"name": "fog", "mode": "vertical", **keys})[1]
    assert found.dtype == np.float64 and np.abs(found - expected).max() < 1e-12
    assert np.abs(found - run_job({"name": "fog", "mode": "vertical"})[1]).max() > 1e-3


@pytest.mark.slow
def test_deep_blocks_get_the_server_step_only_in_the_rounds_that_average_them():
    """Without momentum the step is lr times the change, and the deep blocks, first by name, are averaged only in the
    last round.
    """
    deep = {"name": "fog", "mode": "vertical", "deep": ["fc1"], "deep_every": 3}
    keys = {"server_optimizer": "momentum", "beta1": 0.0}
    plain, same = run_job(deep)[1], run_job({**deep, **keys})[1]
    assert np.abs(plain - same).max() < 1e-9
    first, slow = (run_job({**deep, **keys, "server_lr": lr})[1] for lr in (1e-12, 1e-4))
    assert 0 < np.abs(slow - first)[: 8 * 65].max() < 1e-3 * np.abs(plain - first).max()


@pytest.mark.parametrize(
    ("method", "sections"),
    tiered_cases(
        [
            ({"mode": "d2d"}, {"evaluation": {"where": "federated", "metrics": ["macro_f1"]}}),
            ({"mode": "vertical"}, {**FEDERATED, "participation": {"count": 2}}),
            ({}, {**FEDERATED, "compression": {"up": "none", "down": {"topk": 0.3}}}),
        ],
        0,
        1,
    ),
)
def test_a_tree_reports_the_federated_evaluation_of_the_star(method: dict[str, Any], sections: dict[str, Any]):
    expected, found = run_job({"name": "fedavg"}, **sections)[0], run_job({"name": "fog", **method}, **sections)[0]
    assert len(found) == 3 and all("accuracy" in numbers for numbers in expected)
    for one, other in zip(expected, found, strict=True):
        assert {name: other.get(name) for name in one} == pytest.approx(one, abs=1e-6)


@pytest.mark.slow
def test_auto_gives_the_site_behind_a_slow_uplink_a_leaner_codec():
    rates = {"a": 2e3, "b": 1e8}
    tasks = [
        TREE[0],
        *(
            FixedTask(name, "aggregator", parent="server", site=name, link=NodeLink(bandwidth_bytes_s=rate))
            for name, rate in rates.items()
        ),
        *TREE[4:],
    ]

    def links(task: FixedTask) -> tuple[LinkModel, None]:
        rate = rates.get(task.name, 1e8)
        return LinkModel(up_bytes_s=rate, down_bytes_s=rate, latency_s=0.001), None

    def run(up: str) -> FixedFleetResult:
        job = {
            "name": "auto",
            "method": {"name": "fog"},
            "model": {"name": "mlp", "hidden": [128]},
            "data": {"name": "digits"},
        }
        return FixedFleet(
            {**job, "train": {"rounds": 6, "lr": 0.2}, "compression": {"up": up}},
            tasks,
            backend=_backend([]),
            links=links,
            seed=1,
        ).run()

    auto, dense = run("auto"), run("none")
    assert auto.virtual_s < dense.virtual_s / 3
    assert auto.far["trainer-0"].sent < auto.far["trainer-3"].sent / 2
    assert auto.accuracy() > 0.6

"""A tree of `fog` beside the star of `fedavg`, with real training in the simulator."""

from __future__ import annotations

from typing import Any, Final

import pytest

from fog_learning.job.sections import JobFile
from fog_learning.training.backends.torch import TorchBackend
from fog_sim.costs import Costs, model_costs
from fog_sim.experiments.stage import Stage, StageTask, star
from support.few import few

TREE: Final = [
    StageTask("server", "server", tier="cloud", site="cloud"),
    StageTask("g", "aggregator", parent="server", tier="fog", site="hub"),
    *(StageTask(name, "aggregator", parent=parent, site=name) for name, parent in (("a", "g"), ("b", "server"))),
    *(StageTask(f"trainer-{slot}", "trainer", slot, parent, "thing", parent) for slot, parent in enumerate("aabb")),
]
FEDERATED: Final = {"evaluation": {"where": "federated"}}


def history(method: dict[str, Any], **sections: Any) -> list[dict[str, float]]:
    job = {
        "name": "like",
        "method": {**method, "local_steps": 2},
        "model": {"name": "mlp", "hidden": [8]},
        "data": {"name": "digits", "partition": {"kind": "dirichlet", "alpha": 0.5}},
        "train": {"rounds": 3, "batch_size": 16, "lr": 0.2, "dtype": "float64"},
        **sections,
    }

    def backend(file: JobFile, slots: dict[str, int], roster_size: int) -> tuple[TorchBackend, Costs]:
        made = TorchBackend(file, slots, roster_size, device="cpu", threads=1, evaluates=True)
        return made, model_costs(file, made.models.spec, 1, roster_size)

    return [record.numbers for record in Stage(job, TREE if method["name"] == "fog" else star(job, 4), backend=backend, seed=1).run().history]


@pytest.mark.parametrize(
    ("method", "sections"),
    few(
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
    expected, found = history({"name": "fedavg"}, **sections), history({"name": "fog", **method}, **sections)
    assert len(found) == 3 and all("accuracy" in numbers for numbers in expected)
    for one, other in zip(expected, found, strict=True):
        assert {name: other.get(name) for name in one} == pytest.approx(one, abs=1e-6)

"""The metric that belongs to a job's loss is the job's primary metric, whatever the loss is."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest
from torch import Tensor

from fog_learning.core.method import LOSS, METRICS_BY_LOSS, PrimaryMetric
from fog_learning.core.registry import METHODS
from fog_learning.training.losses import LOSSES
from fog_sim.costs import torch_backend
from fog_sim.links import PRESETS
from fog_sim.world import Simulation

SURENESS = PrimaryMetric("sureness", "mean probability of the chosen class", most=1.0)


def sureness(outputs: Tensor, targets: Tensor) -> dict[str, float]:
    return {"sureness": float(outputs.softmax(1).max(1).values.mean())}


@pytest.mark.parametrize(
    ("method", "changes"),
    [
        ({"name": "fedavg", "local_steps": 1}, {}),
        ({"name": "fedavg", "local_steps": 1}, {"evaluation": {"where": "federated"}}),
        ({"name": "fog", "local_steps": 1}, {"topology": {"layers": []}}),
        ({"name": "gossip", "local_steps": 1}, {}),
        ({"name": "fcddt", "cut": 1, "round_steps": 1}, {}),
        ({"name": "centralized", "round_steps": 1}, {"privacy": {"share_samples": True}}),
    ],
    ids=["fedavg", "federated", "fog", "gossip", "fcddt", "centralized"],
)
def test_a_job_reports_the_metric_that_its_loss_defines(
    monkeypatch: pytest.MonkeyPatch, method: dict[str, Any], changes: dict[str, Any]
) -> None:
    monkeypatch.setitem(LOSSES, "cross_entropy", replace(LOSSES["cross_entropy"], compute_metrics=sureness))
    monkeypatch.setitem(METRICS_BY_LOSS, "cross_entropy", (SURENESS,))
    world = Simulation(2, PRESETS["lan"], torch_backend, seed=1)
    spec = {
        "name": "sure",
        "method": method,
        "model": {"name": "mlp", "hidden": [4]},
        "data": {"name": "digits"},
        "train": {"rounds": 2},
        **changes,
    }
    status = world.run(world.submit(spec), 600.0)
    assert status["state"] == "finished", status["line"]
    assert [metric["name"] for metric in status["headline"]] == ["sureness", "loss"]
    assert all(0.1 < record["sureness"] < 1 and {"loss", "rated_loss"} <= record.keys() for record in status["history"])
    assert status["metrics"]["sureness"] == status["history"][-1]["sureness"] and "accuracy" not in status["metrics"]


def test_without_a_given_loss_the_primary_metrics_include_those_of_all_losses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(METRICS_BY_LOSS, "sure", (SURENESS,))
    assert METHODS["fedavg"].judged_by("sure") == (SURENESS, LOSS)
    assert METHODS["fedavg"].judged_by() == (
        *METRICS_BY_LOSS["cross_entropy"],
        *METRICS_BY_LOSS["mse"],
        *METRICS_BY_LOSS["reconstruction"],
        *METRICS_BY_LOSS["boxes"],
        SURENESS,
        LOSS,
    )

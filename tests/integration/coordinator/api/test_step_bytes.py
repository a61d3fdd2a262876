"""Bytes per step, by formula and measured. Where a fact is missing, the estimate is absent, never 0."""

from __future__ import annotations

from typing import Any

import pytest

from fog_common.runtime.machine import RoundRecord
from fog_common.wire.api.jobs import JobStatus
from fog_common.wire.api.requests import ReadJob
from fog_common.wire.api.states import FINISHED
from fog_learning.core.costs import traffic
from fog_learning.job.sections import JobFile
from fog_learning.models import resolve_model
from fog_learning.validation.job_reader import job_from, resolve_method
from fog_sim.costs import torch_backend
from fog_sim.links import PRESETS
from fog_sim.world import Simulation
from fogctl.show.watch import summary_rows
from support.few import tiered_cases

SPEC = resolve_model({"name": "mlp", "hidden": [64]}, (1, 28, 28), 10)
LOCAL = 784 * 64 + 64
HEADER_BYTES = 250
"""The names, shapes and offsets of a message's tensors."""


def job(method: dict[str, Any]) -> JobFile:
    rest = {"privacy": {"share_samples": method["name"] == "centralized"}, "evaluation": {"where": "none"}}
    model = {"name": "mlp", "hidden": [64]}
    return job_from(
        {
            "name": "count",
            "method": method,
            "model": model,
            "data": {"name": "mnist"},
            "train": {"batch_size": 100},
            **rest,
        },
        "test",
    )


def estimate_traffic(
    method: dict[str, Any], records: list[RoundRecord], stored: int | None = 1
) -> traffic.TrafficEstimate | None:
    file = job(method)
    chosen, plan = resolve_method(file)
    return chosen.traffic(file, plan, SPEC, records, stored) if chosen.traffic is not None and records else None


def rounds(count: int, updates: int, examples: int, **numbers: float) -> list[RoundRecord]:
    return [RoundRecord(number + 1, float(number), updates, examples, numbers) for number in range(count)]


def test_fcddt_traffic_is_estimated_as_implemented_and_as_in_the_paper() -> None:
    count = estimate_traffic({"name": "fcddt", "round_steps": 10}, rounds(3, 4, 4 * 100 * 10))
    assert count is not None
    assert count.steps == 30
    assert count.formula_bytes / 30 == 4 * 100 * (2 * 64 * 4 + 1) + 5 * 4 * LOCAL
    assert count.paper_bytes / 30 == 4 * (4 * 100 * 64 + 4 * LOCAL)


def test_a_front_that_was_away_is_not_counted() -> None:
    records = [*rounds(1, 4, 4000), *rounds(1, 3, 3000)]
    count = estimate_traffic({"name": "fcddt", "round_steps": 10}, records)
    assert count is not None
    assert count.formula_bytes == 7000 * (2 * 64 * 4 + 1) + 10 * 9 * 4 * LOCAL


def test_fedavg_and_centralized_traffic_is_estimated_by_formula() -> None:
    federated = estimate_traffic({"name": "fedavg", "local_steps": 1}, rounds(5, 4, 400))
    assert federated is not None
    assert federated.formula_bytes / 5 == 5 * 4 * SPEC.parameters
    assert federated.paper_bytes / 5 == 2 * 4 * 4 * SPEC.parameters
    named = estimate_traffic({"name": "fedavg", "local_steps": 1, "layers": ["fc1"]}, rounds(5, 4, 400))
    assert named is not None
    assert named.formula_bytes / 5 == 5 * 4 * LOCAL
    central = estimate_traffic({"name": "centralized", "round_steps": 10}, rounds(5, 4, 4000, samples=60000))
    assert central is not None
    assert central.formula_bytes == 60000 * 785
    assert central.paper_bytes / 50 == 4 * 400 * 784


def test_traffic_estimate_is_absent_when_a_fact_is_missing() -> None:
    assert estimate_traffic({"name": "centralized"}, rounds(5, 4, 4000, samples=60000), stored=None) is None
    assert estimate_traffic({"name": "gossip"}, rounds(5, 4, 4000)) is None
    assert estimate_traffic({"name": "fcddt"}, []) is None


# -- of jobs in the simulator --------------------------------------------------------------------


def status_of(method: dict[str, Any], train: dict[str, Any], data: str = "digits", **sections: Any) -> JobStatus:
    world = Simulation(3, PRESETS["lan"], torch_backend, seed=1)
    spec = {
        "name": "count",
        "method": method,
        "model": {"name": "mlp", "hidden": [32, 32]},
        "data": {"name": data},
        **sections,
    }
    name = world.submit({**spec, "train": {"lr": 0.05, "batch_size": 32, **train}})
    world.run(name, 600.0)
    status = world.coordinator.ask(ReadJob(name))
    assert status.state == FINISHED, status.line
    return status


@pytest.mark.parametrize(
    ("method", "rounds", "more"),
    tiered_cases(
        [
            ({"name": "fcddt", "cut": 1, "round_steps": 10}, 3, {}),
            ({"name": "fedavg", "local_steps": 2}, 10, {}),
            ({"name": "centralized", "round_steps": 5}, 3, {"privacy": {"share_samples": True}}),
            ({"name": "fcddt", "cut": 1, "round_steps": 10, "u_shaped": True, "wire": "float16"}, 3, {}),
            ({"name": "fcddt", "cut": 1, "round_steps": 10, "wire": {"ternary": 0.25}}, 3, {}),
            ({"name": "fcddt", "cut": 1, "round_steps": 20, "backward": "frozen_front"}, 3, {}),
            ({"name": "fedavg", "local_steps": 2}, 10, {"participation": {"count": 2}}),
        ],
        3,
        3,
    ),
)
def test_tensor_bytes_match_the_formula_and_the_overhead_is_shown(
    method: dict[str, Any], rounds: int, more: dict[str, Any]
) -> None:
    status = status_of(method, {"rounds": rounds}, **more)
    step = status.step_bytes
    assert step is not None and step.measured is not None and step.tensors is not None
    headers = (
        3 * 6 * HEADER_BYTES if method["name"] == "fcddt" else 0.05 * step.formula
    )  # at most five messages a front, and a broadcast
    assert step.formula <= step.tensors <= step.formula + headers
    assert step.measured > step.tensors
    assert step.measured == pytest.approx(status.bytes.total / step.steps)
    assert step.error == pytest.approx(step.measured / step.formula - 1)
    text = dict(summary_rows(status))["bytes per step"]
    assert "measured" in text
    assert "by formula, +" in text
    assert "the source paper's formula gives" in text


def test_a_job_without_a_formula_shows_no_bytes_per_step() -> None:
    status = status_of({"name": "gossip", "local_steps": 2}, {"rounds": 2})
    assert status.step_bytes is None
    assert "bytes per step" not in dict(summary_rows(status))

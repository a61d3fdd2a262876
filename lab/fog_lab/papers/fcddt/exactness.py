"""Compares the weights of each method with those of the uncut model, which `torch.optim.SGD` trains on the same batches.

Rounding differences grow from step to step, and in float32 they would soon hide a small fault. The comparison
therefore takes only a few steps, and its verdict rests on float64.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Any, Final

import torch
from msgspec import Struct
from msgspec.structs import replace

from fog_lab.papers.backend import open_backend, open_torch_backend
from fog_lab.papers.base import ExperimentOutcome, ExperimentSettings
from fog_lab.papers.fcddt.table2 import COLUMNS
from fog_lab.papers.fcddt.training import TrainingSetup
from fog_learning.core.backend import OpResult
from fog_learning.training.backends.torch import TorchBackend
from fog_learning.validation.job_reader import job_from

STEPS: Final = 5
BATCH: Final = 4
FLOAT64_TOLERANCE: Final = 1e-12


class WeightDifferences(Struct, frozen=True):
    """The largest absolute differences from the uncut model's final weights."""

    by_method: dict[str, float]
    initial: float
    """That of the initial weights, which shows how far training has moved them."""


class _RecordingBackend(TorchBackend):
    """Keeps the weights that were evaluated last, which are the job's result."""

    evaluated: dict[str, torch.Tensor]

    def run(self, op: str, task: str, inputs: Mapping[str, Any], params: Mapping[str, Any]) -> OpResult:
        if op == "evaluate":
            self.evaluated = {name: tensor.clone() for name, tensor in inputs["weights"].items()}
        return super().run(op, task, inputs, params)


def weight_differences(setup: TrainingSetup, seed: int = 0) -> WeightDifferences:
    """Train the uncut model in a plain loop, and then with each method on simulated nodes."""
    backend = open_torch_backend(job_from(setup.spec("CC", seed)), setup.nodes)
    model = backend.models.build_module()
    optimiser = torch.optim.SGD(model.parameters(), lr=setup.lr, momentum=setup.momentum)
    for step in range(setup.steps):
        x, y = zip(*(backend.batches.batch_at(slot, step) for slot in range(setup.nodes)), strict=True)
        optimiser.zero_grad()
        torch.nn.functional.cross_entropy(model(torch.cat(x)), torch.cat(y)).backward()
        optimiser.step()

    def difference(weights: Mapping[str, torch.Tensor]) -> float:
        return max(float((weights[name] - tensor).abs().max()) for name, tensor in model.state_dict().items())

    by_method: dict[str, float] = {}
    for column in COLUMNS:
        fleet = setup.fleet(column, seed, partial(open_backend, kind=_RecordingBackend))
        fleet.run()
        by_method[column] = difference(fleet.backend.evaluated)
    return WeightDifferences(by_method, difference(backend.models.initial_weights()))


def report_exactness(outcome: ExperimentOutcome, settings: ExperimentSettings, name: str, setup: TrainingSetup) -> None:
    """Add a table and a verdict for the first steps of `setup`. They run on the CPU, with small batches."""
    short = replace(setup, steps=STEPS, batch=BATCH, device="cpu", evaluations=1, test_limit=BATCH)
    results = settings.run_all(
        {dtype: partial(weight_differences, replace(short, dtype=dtype)) for dtype in ("float64", "float32")},
        f"{name}, exactness",
    )
    outcome.add_table(
        f"{name}: largest difference from the uncut model's weights after {STEPS} steps, {BATCH} examples a node",
        ("type", *COLUMNS, "initial weights"),
        [
            [dtype, *(f"{value:.1e}" for value in (*result.by_method.values(), result.initial))]
            for dtype, result in results.items()
        ],
    )
    difference = results["float64"].by_method["FCDDT"]
    outcome.add_verdict(
        f"{name}: in float64, FCDDT's weights are within {FLOAT64_TOLERANCE:g} of the uncut model's",
        difference <= FLOAT64_TOLERANCE,
        f"{difference:.1e}",
    )

"""Ops of a node that has a model of its own, which is pulled to the shared one (Li et al. 2021, Algorithm 1)."""

from __future__ import annotations

from typing import Any, Final

from fog_learning.core.backend import OpResult
from fog_learning.core.op import Arguments
from fog_learning.core.torch_weights import as_arrays
from fog_learning.training.backends.tensors import TensorBackend
from fog_learning.training.local_loop import check_finite, descend, evaluate_rows, rates_of, seeded, slope_of
from fog_learning.training.ops import train

OWN: Final = "own"
"""Lane of the batches of a node's own model."""


def train_both(backend: TensorBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """As `train`; and own: `own` (absent: `weights`) after `own_steps` optimiser steps on the loss + pull/2 |own - weights|²."""
    outputs, measured = train(backend, task, {"weights": inputs["weights"]}, numbers)
    steps, number, module = int(numbers["own_steps"]), int(numbers["round"]), backend.models.training()
    backend.models.load(module, inputs["weights"], inputs.get("own"))
    slot, span = backend.slot_of(task, numbers), range((number - 1) * steps, number * steps)
    batches, slope = seeded(backend, slot, span, lane=OWN), slope_of(backend, module, backend.rows.train(slot).y)
    descend(backend, module, batches, rates_of(backend, span), prox_mu=float(numbers["pull"]), towards=inputs["weights"], slope=slope)
    own = backend.models.weights_of(module)
    check_finite(backend, as_arrays(own), steps)
    return {**outputs, "own": own}, measured


def evaluate_own(backend: TensorBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """As `evaluate_local`, of `own`; of `weights` on a node that has not trained yet."""
    return {}, evaluate_rows(backend, backend.rows.held(backend.slot_of(task, numbers)), inputs["weights"], inputs.get("own"))

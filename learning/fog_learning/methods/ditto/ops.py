"""Ops of a node that has a model of its own, which is pulled to the shared one (Li et al. 2021, Algorithm 1)."""

from __future__ import annotations

from typing import Any, Final

from fog_learning.core.backend import OpResult
from fog_learning.core.op import Arguments
from fog_learning.core.torch_weights import as_arrays
from fog_learning.training.backends.tensors import TensorBackend
from fog_learning.training.local_loop import (
    check_finite,
    evaluate_rows,
    learning_rates,
    make_gradient_fn,
    run_optimizer_steps,
    seeded_batches,
)
from fog_learning.training.ops import train

PERSONALISED_STREAM: Final = "own"
"""Lane of the batches of a node's own model."""


def train_both(backend: TensorBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """As `train`; and own: `personalised_weights` (absent: `weights`) after `own_steps` optimiser steps on the loss + pull/2 |own - weights|²."""
    outputs, metrics = train(backend, task, {"weights": inputs["weights"]}, params)
    steps, round_number, module = int(params["own_steps"]), int(params["round"]), backend.models.training_module()
    backend.models.load(module, inputs["weights"], inputs.get("own"))
    slot, step_range = backend.slot_of(task, params), range((round_number - 1) * steps, round_number * steps)
    batches, gradient_fn = (
        seeded_batches(backend, slot, step_range, stream_name=PERSONALISED_STREAM),
        make_gradient_fn(backend, module, backend.rows.train(slot).y),
    )
    run_optimizer_steps(
        backend,
        module,
        batches,
        learning_rates(backend, step_range),
        prox_mu=float(params["pull"]),
        prox_center=inputs["weights"],
        gradient_fn=gradient_fn,
    )
    personalised_weights = backend.models.weights_of(module)
    check_finite(backend, as_arrays(personalised_weights), steps)
    return {**outputs, "own": personalised_weights}, metrics


def evaluate_own(backend: TensorBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """As `evaluate_local`, of `personalised_weights`; of `weights` on a node that has not trained yet."""
    return {}, evaluate_rows(
        backend, backend.rows.held_out(backend.slot_of(task, params)), inputs["weights"], inputs.get("own")
    )

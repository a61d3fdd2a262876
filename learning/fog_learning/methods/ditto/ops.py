"""The ops with which Ditto trains and evaluates a node's personalised model (Li et al. 2021, Algorithm 1).

The input and output `own` is the personalised model, and `weights` is the shared one.
"""

from __future__ import annotations

from typing import Any, Final

from fog_learning.core.backend import OpResult
from fog_learning.core.op import Arguments
from fog_learning.core.torch_weights import as_arrays
from fog_learning.training.answer_counts import counts_answers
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
"""The name of the random stream from which the personalised model's batches are drawn."""


def train_both(backend: TensorBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Train the shared model as `train` does, and then the personalised one for `own_steps` optimiser steps.

    The personalised model minimises the loss + pull/2 |own - weights|², where `pull` is the paper's lambda. The first
    time, it starts from `weights`.
    """
    outputs, metrics = train(backend, task, {"weights": inputs["weights"]}, params)
    steps = int(params["own_steps"])
    round_number = int(params["round"])
    network = backend.models.training_module()
    backend.models.load(network, inputs["weights"], inputs.get("own"))  # `own`, if present, overrides `weights`
    slot = backend.slot_of(task, params)
    step_range = range((round_number - 1) * steps, round_number * steps)
    batches = seeded_batches(backend, slot, step_range, stream_name=PERSONALISED_STREAM)
    gradient_fn = make_gradient_fn(backend, network, backend.rows.train(slot).y)
    run_optimizer_steps(
        backend,
        network,
        batches,
        learning_rates(backend, step_range),
        prox_mu=float(params["pull"]),
        prox_center=inputs["weights"],
        gradient_fn=gradient_fn,
    )
    personalised_weights = backend.models.weights_of(network)
    check_finite(backend, as_arrays(personalised_weights), steps)
    return {**outputs, "own": personalised_weights}, metrics


def evaluate_own(backend: TensorBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Evaluate the personalised model on the held-out rows, or the shared one if the node has not trained yet."""
    held_out_rows = backend.rows.held_out(backend.slot_of(task, params))
    with_answers = counts_answers(backend.job, params)
    return {}, evaluate_rows(backend, held_out_rows, inputs["weights"], inputs.get("own"), with_answers=with_answers)

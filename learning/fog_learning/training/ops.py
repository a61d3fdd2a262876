"""Training and evaluation on a slot. The loop itself is in `local_loop.py`.

Under differential privacy an evaluation only counts the correct predictions, because that count has sensitivity 1.
Noise is added to it elsewhere.

The input and output called `own` holds the node's personalised tensors, which are not aggregated.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping
from contextlib import nullcontext
from functools import partial
from math import sqrt
from typing import Any, Final

import torch
from torch import Tensor

from fog_common.runtime.machine import Metrics
from fog_learning.core.arrays import TRACKING_PREFIX, parse_block_names
from fog_learning.core.backend import OpResult
from fog_learning.core.op import CONSUME_PARAM, Arguments
from fog_learning.core.round_settings import START_LOSS
from fog_learning.core.torch_weights import Weights, as_arrays, select_blocks
from fog_learning.job.blocks import shared_blocks
from fog_learning.strategies.fedavg import round_to_grid
from fog_learning.training.answer_counts import counts_answers
from fog_learning.training.backends.row_sources import Examples
from fog_learning.training.backends.tensors import TensorBackend
from fog_learning.training.batch_size import evaluation_batch_size
from fog_learning.training.dp.row_isolation import isolate_rows
from fog_learning.training.local_loop import GradientFn, check_finite, evaluate_rows, steps_of_round, train_round
from fog_learning.training.losses import count_correct_rows
from fog_learning.training.packed_rows import SharedRows
from fog_learning.training.seeding import seed_from_secret

DRY_RUN_BATCH_ROWS: Final = 8
"""The expected batch size in a dry run of DP-SGD, large enough that the sampled batch is hardly ever empty."""


def evaluate(backend: TensorBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Evaluate on the data set's test part, and return the mean loss, the loss's metrics and the count `examples`.

    Blocks that `weights` lacks are taken from `own`.
    """
    weights = (inputs.get("own"), inputs["weights"])
    return {}, evaluate_rows(backend, backend.rows.test(), *weights, with_answers=counts_answers(backend.job, params))


def evaluate_local(backend: TensorBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Evaluate on the slot's held-out rows (`evaluation.where: federated`). With none, return only `examples` = 0.

    Under `privacy.dp` it returns only `examples` and `correct`, and noise is added before they leave the node.
    """
    rows = backend.rows.held_out(backend.slot_of(task, params))
    weights = (inputs.get("own"), inputs["weights"])
    if backend.job.privacy.dp:
        return {}, count_correct(backend, rows, *weights)
    return {}, evaluate_rows(backend, rows, *weights, with_answers=counts_answers(backend.job, params))


def train(
    backend: TensorBackend, task: str, inputs: dict[str, Any], params: Arguments, gradient_fn: GradientFn | None = None
) -> OpResult:
    """Train on the slot's rows for one round, with a fresh optimiser. `gradient_fn` replaces the job's gradients.

    Inputs:
        weights: The starting weights.
        own: Tensors that `weights` lacks. Those that neither holds come from the initial weights.
        shared: Rows from other nodes, which are trained on together with the local ones.
        correction: Added to every gradient.
        mechanism: If present, train by DP-SGD, with the batch sampling and noise that this describes.

    Params:
        steps: The number of optimiser steps, unless the job sets `train.local_epochs`.
        round: The round whose batches are used.
        first_step: Take exactly `steps` steps from this step on, regardless of `round`.
        lr: Overrides `train.lr`.
        prox_mu: Adds FedProx's term prox_mu/2 |w - weights|² to the loss.
        slot: The slot to train on, by default that of the task.
        layers: Names of blocks. `weights` holds only these and `own` the others, in both the inputs and the outputs.
        without: These blocks go into the output `own` instead of `weights`.
        gain: Multiplies the update. The metric `norm` is the update's Euclidean norm before that.
        tracking: If 1, the output `weights` also holds the mean gradient `z/NAME` = (before - after) / (steps * lr).
        consume: The caller no longer needs the input `weights`, so it may be emptied to free memory.
        start_loss: Also report the loss of the first batch.

    Returns:
        The outputs, and metrics with the slot's number of training rows, the mean loss and the number of steps.
    """
    slot = backend.slot_of(task, params)
    rows_with_shared = SharedRows(backend, inputs["shared"]) if "shared" in inputs else None
    steps = steps_of_round(backend, slot, int(params.get("round", 1)), int(params["steps"]), rows_with_shared)
    if "first_step" in params:
        steps = range(int(params["first_step"]), int(params["first_step"]) + int(params["steps"]))
    shared_block_names = parse_block_names(params.get("layers"))
    excluded_blocks = parse_block_names(params.get("without"))
    lr = float(params.get("lr", backend.job.train.lr))
    if (mechanism := inputs.get("mechanism")) is not None:
        from fog_learning.training.private_loop import make_private_gradient_fn

        gradient_fn = make_private_gradient_fn(backend, slot, mechanism)
    tracks_gradients = bool(int(params.get("tracking", 0)))
    needs_start_weights = tracks_gradients or "gain" in params
    release_inputs = inputs["weights"].clear if CONSUME_PARAM in params and not needs_start_weights else None
    metrics: dict[str, float] = {}
    weights, loss = train_round(
        backend,
        slot,
        (inputs.get("own"), inputs["weights"]),
        steps,
        lr=lr,
        prox_mu=float(params.get("prox_mu", 0.0)),
        correction=inputs.get("correction"),
        source=rows_with_shared,
        gradient_fn=gradient_fn,
        samples_own_batches=mechanism is not None,
        on_loaded=release_inputs,
        # `packed` allocates the result inside its serialised buffer, which pays only if it is sent as it is.
        packed=not (tracks_gradients or shared_block_names or excluded_blocks),
        on_first_loss=partial(metrics.__setitem__, START_LOSS) if START_LOSS in params else None,
    )
    # `backend.models` manages the job's torch module. These are the names of its trainable parameters.
    trainable = backend.models.tensors(backend.models.module()).trainable
    start_weights = inputs["weights"]
    if backend.models.omitted_names:  # frozen tensors are not sent, but training may have unfrozen some
        start_weights = backend.models.with_unfrozen(start_weights, trainable)
    if "gain" in params:
        metrics["norm"] = _scale_update(weights, start_weights, trainable, float(params["gain"]))
    # Rounding to a fixed grid, in place, makes the server's sum independent of the order of the updates.
    check_finite(backend, round_to_grid(as_arrays(weights)), len(steps))
    if tracks_gradients:
        weights.update(
            {TRACKING_PREFIX + name: (start_weights[name] - weights[name]) / (len(steps) * lr) for name in trainable}
        )
    outputs = {"weights": weights}
    if shared_block_names or excluded_blocks:
        selected_blocks = shared_blocks(shared_block_names, weights) if shared_block_names else excluded_blocks
        share_selected = bool(shared_block_names)
        outputs = {
            "weights": select_blocks(weights, selected_blocks, share_selected),
            "own": select_blocks(weights, selected_blocks, not share_selected),
        }
    return outputs, {
        "examples": float(len(backend.rows.train(slot))),
        "loss": loss,
        "steps": float(len(steps)),
        **metrics,
    }


def _scale_update(weights: Weights, start: Mapping[str, Tensor], trainable_names: Iterable[str], gain: float) -> float:
    """Multiply the update `weights - start` by `gain` in place, and return its norm before scaling.

    Only the trainable tensors that `start` holds are affected.
    """
    squared_norm = 0.0
    for name in trainable_names:
        if name in start:
            delta = weights[name].sub_(start[name])
            squared_norm += float(torch.linalg.vector_norm(delta, dtype=torch.float64)) ** 2
            delta.mul_(gain).add_(start[name])
    return sqrt(squared_norm)


def try_train(backend: TensorBackend, slot: int) -> None:
    """Take one training step as a check before the job starts, and make sure that the update fits into a message.

    Under row-level DP it is a private step with learning rate 0, so that the module keeps nothing of the rows.
    """
    inputs: dict[str, Any] = {"weights": backend.models.weights_of(backend.models.module())}
    params = {"slot": slot, "first_step": 0, "steps": 1, CONSUME_PARAM: 1}
    if backend.job.privacy.per_row_dp:
        from fog_learning.privacy.noise import dry_run_mechanism

        inputs["mechanism"] = dry_run_mechanism(min(1.0, DRY_RUN_BATCH_ROWS / len(backend.rows.train(slot))), steps=1)
        params["lr"] = 0
    backend.encode(train(backend, "", inputs, params)[0]["weights"])


def track(backend: TensorBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Update the correction of gradient tracking (K-GT, Liu et al. 2023) after peers have averaged their models.

    The input `settled` is the result of that consensus, and `trained` is this node's output of `train`. Both hold the
    tracked gradients as `z/NAME`. The output `weights` is the model in `settled`. The output `correction` is, for each
    parameter, the old correction (0 if absent) - z of `trained` + z of `settled` / gain. The param `gain` is the same
    factor as in `train`.
    """
    gain = float(params["gain"])
    consensus_weights = inputs["settled"]
    trained = inputs["trained"]
    old_correction = inputs.get("correction")
    weights = Weights(
        {name: tensor for name, tensor in consensus_weights.items() if not name.startswith(TRACKING_PREFIX)},
        frozen=True,  # read-only, because the tensors belong to the input
    )
    # The corrections of all nodes should add up to 0. In float64, rounding errors do not pile up over the rounds.
    correction_delta = {
        name.removeprefix(TRACKING_PREFIX): tensor.double() / gain - trained[name].double()
        for name, tensor in consensus_weights.items()
        if name.startswith(TRACKING_PREFIX)
    }
    correction = Weights(
        {name: delta + old_correction[name] if old_correction else delta for name, delta in correction_delta.items()}
    )
    return {"weights": weights, "correction": correction}, {}


def count_correct(backend: TensorBackend, rows: Examples, *weights: Mapping[str, Tensor] | None) -> Metrics:
    """Return the metrics `examples` and `correct`. Later mappings in `weights` override earlier ones.

    A user's own module gets one row at a time, and its state is restored after each, because it may let one row affect
    the others. The built-in layers do not.
    """
    module = backend.models.module().eval()
    is_custom_module = bool(backend.models.spec.factory)
    batch_size = 1 if is_custom_module else evaluation_batch_size(backend)
    backend.models.load(module, *weights)
    correct = 0
    if is_custom_module:
        seed_from_secret(os.urandom(32))  # with a public seed, one row would shift the random numbers of all later ones
    # Either context yields the function that restores the module's state. For built-in layers it does nothing.
    row_isolation = isolate_rows(module) if is_custom_module else nullcontext(lambda: None)
    with torch.no_grad(), row_isolation as restore_state:
        for start in range(0, len(rows), batch_size):
            x, y = rows.take(slice(start, start + batch_size))
            correct += count_correct_rows(module(x).reshape(len(y), -1), y)
            restore_state()
    return {"examples": float(len(rows)), "correct": float(correct)}

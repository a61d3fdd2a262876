"""Ops of a node that trains on its own data. The loop itself is in fog_learning.training.local_loop."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from functools import partial
from math import sqrt
from typing import Any, Final

import torch
from torch import Tensor

from fog_learning.core.arrays import TRACKING_PREFIX, parse_block_names
from fog_learning.core.backend import OpResult
from fog_learning.core.op import CONSUME_PARAM, Arguments
from fog_learning.core.round_settings import START_LOSS
from fog_learning.core.torch_weights import Weights, as_arrays, select_blocks
from fog_learning.job.blocks import shared_blocks
from fog_learning.strategies.fedavg import round_to_grid
from fog_learning.training.backends.tensors import TensorBackend
from fog_learning.training.local_loop import GradientFn, check_finite, evaluate_rows, steps_of_round, train_round
from fog_learning.training.packed_rows import SharedRows
from fog_learning.training.private_evaluation import count_correct

DRY_RUN_BATCH_ROWS: Final = 8
"""The expected batch of a trial with DP-SGD, which is then hardly ever empty."""


def evaluate(backend: TensorBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """On the data set's test part: mean loss, and the scores of the job's loss, over `examples` rows. Blocks that `weights` lacks come from `own`."""
    return {}, evaluate_rows(backend, backend.rows.test(), inputs.get("own"), inputs["weights"])


def evaluate_local(backend: TensorBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """On the slot's held-out rows (evaluation.where: federated); only examples = 0 where it has none.

    Under `privacy.dp` it gives only `examples` and `correct`, to which PrivacyGuard adds noise.
    """
    evaluate = count_correct if backend.job.privacy.dp else evaluate_rows
    return {}, evaluate(
        backend, backend.rows.held_out(backend.slot_of(task, params)), inputs.get("own"), inputs["weights"]
    )


def train(
    backend: TensorBackend, task: str, inputs: dict[str, Any], params: Arguments, gradient_fn: GradientFn | None = None
) -> OpResult:
    """`steps` optimiser steps, or those of `train.local_epochs`, from `weights` on the slot's rows; the optimiser starts anew each time.

    Batches are those of the slot's steps in `round`; with first_step, of exactly `steps` steps from that one on. prox_mu: FedProx adds
    prox_mu/2 |w - weights|². layers: `weights` holds only these blocks, `own` the others (absent: the first weights), and so do
    the outputs. without: the outputs' `weights` lacks these blocks, they are in `own`; inputs: what `weights` lacks comes from `own`.
    gain: the way from `weights` is multiplied by it, and `norm` is its Euclidean length before that.
    shared: rows of others, on which the node trains as on its own. correction: added to every gradient. tracking = 1: `weights` holds, beside the model, `z/NAME` = (before - after) / (steps lr). Gives the slot's number of training rows, and the mean loss of the batches.
    slope: in place of the gradients of the job's loss. mechanism: train with DP-SGD. consume: see `fog_learning.core.op.CONSUME_PARAM`.
    start_loss: also give the loss of the first batch.
    """
    slot, source = backend.slot_of(task, params), SharedRows(backend, inputs["shared"]) if "shared" in inputs else None
    steps = steps_of_round(backend, slot, int(params.get("round", 1)), int(params["steps"]), source)
    if "first_step" in params:
        steps = range(int(params["first_step"]), int(params["first_step"]) + int(params["steps"]))
    layers, excluded_blocks = parse_block_names(params.get("layers")), parse_block_names(params.get("without"))
    lr, prox_mu, weight_overlays = (
        float(params.get("lr", backend.job.train.lr)),
        float(params.get("prox_mu", 0.0)),
        (inputs.get("own"), inputs["weights"]),
    )
    if (mechanism := inputs.get("mechanism")) is not None:
        from fog_learning.training.private_loop import make_private_gradient_fn

        gradient_fn = make_private_gradient_fn(backend, slot, mechanism)
    tracks_gradients = bool(int(params.get("tracking", 0)))
    release_inputs = (
        inputs["weights"].clear if CONSUME_PARAM in params and not (tracks_gradients or "gain" in params) else None
    )
    metrics: dict[str, float] = {}
    weights, loss = train_round(
        backend,
        slot,
        weight_overlays,
        steps,
        lr=lr,
        prox_mu=prox_mu,
        correction=inputs.get("correction"),
        source=source,
        gradient_fn=gradient_fn,
        samples_own_batches=mechanism is not None,
        on_loaded=release_inputs,
        packed=not (tracks_gradients or layers or excluded_blocks),
        on_first_loss=partial(metrics.__setitem__, START_LOSS) if START_LOSS in params else None,
    )
    trainable = backend.models.tensors(backend.models.module()).trainable
    start_weights = (
        backend.models.with_unfrozen(inputs["weights"], trainable)
        if backend.models.omitted_names
        else inputs["weights"]
    )
    metrics |= (
        {"norm": _scale_update(weights, start_weights, trainable, float(params["gain"]))} if "gain" in params else {}
    )
    check_finite(backend, round_to_grid(as_arrays(weights)), len(steps))
    if tracks_gradients:
        weights.update(
            {TRACKING_PREFIX + name: (start_weights[name] - weights[name]) / (len(steps) * lr) for name in trainable}
        )
    outputs = {"weights": weights}
    if layers or excluded_blocks:
        selected_blocks, share_selected = shared_blocks(layers, weights) if layers else excluded_blocks, bool(layers)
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
    """weights = start + gain (weights - start), in place, for the trained tensors that `start` has; returns the length of the way before."""
    squared_norm = 0.0
    for name in trainable_names:
        if name in start:
            delta = weights[name].sub_(start[name])
            squared_norm += float(torch.linalg.vector_norm(delta, dtype=torch.float64)) ** 2
            delta.mul_(gain).add_(start[name])
    return sqrt(squared_norm)


def try_train(backend: TensorBackend, slot: int) -> None:
    """One step, whose update must fit into a message. With DP per row it is a private step that moves no weight, so the module keeps nothing."""
    inputs: dict[str, Any] = {"weights": backend.models.weights_of(backend.models.module())}
    params = {"slot": slot, "first_step": 0, "steps": 1, CONSUME_PARAM: 1}
    if backend.job.privacy.per_row_dp:
        from fog_learning.privacy.noise import dry_run_mechanism

        inputs["mechanism"], params["lr"] = (
            dry_run_mechanism(min(1.0, DRY_RUN_BATCH_ROWS / len(backend.rows.train(slot))), steps=1),
            0,
        )
    backend.encode(train(backend, "", inputs, params)[0]["weights"])


def track(backend: TensorBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """weights: the model in `consensus_weights`; correction: the old one (absent: 0) - z of `trained` + z of `consensus_weights` / gain, by names of parameters."""
    gain = float(params["gain"])
    consensus_weights, trained, old_correction = inputs["settled"], inputs["trained"], inputs.get("correction")
    weights = Weights(
        {name: tensor for name, tensor in consensus_weights.items() if not name.startswith(TRACKING_PREFIX)},
        frozen=True,
    )
    names = [name.removeprefix(TRACKING_PREFIX) for name in consensus_weights if name.startswith(TRACKING_PREFIX)]
    correction_delta = {
        name: (consensus_weights[TRACKING_PREFIX + name].double() / gain - trained[TRACKING_PREFIX + name].double())
        for name in names
    }
    # float64: the sum of all corrections is rounding only, and must not grow from round to round
    return {
        "weights": weights,
        "correction": Weights(
            {
                name: correction_delta[name] + old_correction[name] if old_correction else correction_delta[name]
                for name in names
            }
        ),
    }, {}

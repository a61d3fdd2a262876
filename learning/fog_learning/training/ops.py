"""Ops of a node that trains on its own data. The loop itself is in fog_learning.training.local_loop."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from functools import partial
from math import sqrt
from typing import Any, Final

import torch
from torch import Tensor

from fog_learning.core.arrays import TRACE, blocks_of
from fog_learning.core.backend import OpResult
from fog_learning.core.op import CONSUME, Arguments
from fog_learning.core.round_settings import START_LOSS
from fog_learning.core.torch_weights import Weights, as_arrays, only
from fog_learning.job.blocks import shared_blocks
from fog_learning.strategies.fedavg import on_grid
from fog_learning.training.backends.tensors import TensorBackend
from fog_learning.training.local_loop import Slope, check_finite, evaluate_rows, steps_of, train_round
from fog_learning.training.packed_rows import SharedRows
from fog_learning.training.private_evaluation import count_correct

TRIAL_ROWS: Final = 8
"""The expected batch of a trial with DP-SGD, which is then hardly ever empty."""


def evaluate(backend: TensorBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """On the data set's test part: mean loss, and the scores of the job's loss, over `examples` rows. Blocks that `weights` lacks come from `own`."""
    return {}, evaluate_rows(backend, backend.rows.test(), inputs.get("own"), inputs["weights"])


def evaluate_local(backend: TensorBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """On the slot's held-out rows (evaluation.where: federated); only examples = 0 where it has none.

    Under `privacy.dp` it gives only `examples` and `correct`, to which PrivacyGuard adds noise.
    """
    evaluate = count_correct if backend.job.privacy.dp else evaluate_rows
    return {}, evaluate(backend, backend.rows.held(backend.slot_of(task, numbers)), inputs.get("own"), inputs["weights"])


def train(backend: TensorBackend, task: str, inputs: dict[str, Any], numbers: Arguments, slope: Slope | None = None) -> OpResult:
    """`steps` optimiser steps, or those of `train.local_epochs`, from `weights` on the slot's rows; the optimiser starts anew each time.

    Batches are those of the slot's steps in `round`; with first_step, of exactly `steps` steps from that one on. prox_mu: FedProx adds
    prox_mu/2 |w - weights|². layers: `weights` holds only these blocks, `own` the others (absent: the first weights), and so do
    the outputs. without: the outputs' `weights` lacks these blocks, they are in `own`; inputs: what `weights` lacks comes from `own`.
    gain: the way from `weights` is multiplied by it, and `norm` is its Euclidean length before that.
    shared: rows of others, on which the node trains as on its own. correction: added to every gradient. tracking = 1: `weights` holds, beside the model, `z/NAME` = (before - after) / (steps lr). Gives the slot's number of training rows, and the mean loss of the batches.
    slope: in place of the gradients of the job's loss. mechanism: train with DP-SGD. consume: see `fog_learning.core.op.CONSUME`.
    start_loss: also give the loss of the first batch.
    """
    slot, source = backend.slot_of(task, numbers), SharedRows(backend, inputs["shared"]) if "shared" in inputs else None
    steps = steps_of(backend, slot, int(numbers.get("round", 1)), int(numbers["steps"]), source)
    if "first_step" in numbers:
        steps = range(int(numbers["first_step"]), int(numbers["first_step"]) + int(numbers["steps"]))
    layers, without = blocks_of(numbers.get("layers")), blocks_of(numbers.get("without"))
    lr, prox_mu, start = float(numbers.get("lr", backend.job.train.lr)), float(numbers.get("prox_mu", 0.0)), (inputs.get("own"), inputs["weights"])
    if (mechanism := inputs.get("mechanism")) is not None:
        from fog_learning.training.private_loop import private_slope

        slope = private_slope(backend, slot, mechanism)
    tracks = bool(int(numbers.get("tracking", 0)))
    free = inputs["weights"].clear if CONSUME in numbers and not (tracks or "gain" in numbers) else None
    measured: dict[str, float] = {}
    weights, loss = train_round(
        backend,
        slot,
        start,
        steps,
        lr=lr,
        prox_mu=prox_mu,
        correction=inputs.get("correction"),
        source=source,
        slope=slope,
        sampled=mechanism is not None,
        on_loaded=free,
        packed=not (tracks or layers or without),
        on_first=partial(measured.__setitem__, START_LOSS) if START_LOSS in numbers else None,
    )
    trained = backend.models.tensors(backend.models.module()).trained
    before = backend.models.with_unfrozen(inputs["weights"], trained) if backend.models.omitted else inputs["weights"]
    measured |= {"norm": _stretch(weights, before, trained, float(numbers["gain"]))} if "gain" in numbers else {}
    check_finite(backend, on_grid(as_arrays(weights)), len(steps))
    if tracks:
        weights.update({TRACE + name: (before[name] - weights[name]) / (len(steps) * lr) for name in trained})
    outputs = {"weights": weights}
    if layers or without:
        apart, inside = shared_blocks(layers, weights) if layers else without, bool(layers)
        outputs = {"weights": only(weights, apart, inside), "own": only(weights, apart, not inside)}
    return outputs, {"examples": float(len(backend.rows.train(slot))), "loss": loss, "steps": float(len(steps)), **measured}


def _stretch(weights: Weights, start: Mapping[str, Tensor], trained: Iterable[str], gain: float) -> float:
    """weights = start + gain (weights - start), in place, for the trained tensors that `start` has; returns the length of the way before."""
    squares = 0.0
    for name in trained:
        if name in start:
            way = weights[name].sub_(start[name])
            squares += float(torch.linalg.vector_norm(way, dtype=torch.float64)) ** 2
            way.mul_(gain).add_(start[name])
    return sqrt(squares)


def try_train(backend: TensorBackend, slot: int) -> None:
    """One step, whose update must fit into a message. With DP per row it is a private step that moves no weight, so the module keeps nothing."""
    inputs: dict[str, Any] = {"weights": backend.models.weights_of(backend.models.module())}
    numbers = {"slot": slot, "first_step": 0, "steps": 1, CONSUME: 1}
    if backend.job.privacy.per_row:
        from fog_learning.privacy.noise import trial_mechanism

        inputs["mechanism"], numbers["lr"] = trial_mechanism(min(1.0, TRIAL_ROWS / len(backend.rows.train(slot))), steps=1), 0
    backend.encode(train(backend, "", inputs, numbers)[0]["weights"])


def track(backend: TensorBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """weights: the model in `settled`; correction: the old one (absent: 0) - z of `trained` + z of `settled` / gain, by names of parameters."""
    gain = float(numbers["gain"])
    settled, trained, old = inputs["settled"], inputs["trained"], inputs.get("correction")
    weights = Weights({name: tensor for name, tensor in settled.items() if not name.startswith(TRACE)}, frozen=True)
    names = [name.removeprefix(TRACE) for name in settled if name.startswith(TRACE)]
    new = {name: (settled[TRACE + name].double() / gain - trained[TRACE + name].double()) for name in names}
    # float64: the sum of all corrections is rounding only, and must not grow from round to round
    return {"weights": weights, "correction": Weights({name: new[name] + old[name] if old else new[name] for name in names})}, {}

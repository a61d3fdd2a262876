"""Ops that adapt a model to the rows of one node by a few steps of plain SGD."""

from __future__ import annotations

from math import prod
from typing import Any, Final

import torch

from fog_learning.core.arrays import blocks_of
from fog_learning.core.backend import OpResult
from fog_learning.core.op import Arguments
from fog_learning.job.blocks import shared_blocks
from fog_learning.training.backends.tensors import TensorBackend
from fog_learning.training.local_loop import evaluate_rows, slope_of

ADAPTING: Final = "adapting"
"""Lane of the batches."""


def adapt(backend: TensorBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """weights: the whole model after `adapt_steps` steps of size `adapt_lr` (absent: train.lr) on the slot's training rows.

    The steps begin at `own`, laid over `weights`. layers: these blocks stay as they are. pull: adds pull/2 |w - weights|² to the loss.
    """
    slot, steps = backend.slot_of(task, numbers), range(int(numbers["adapt_steps"]))
    lr, pull = float(numbers.get("adapt_lr", backend.job.train.lr)), float(numbers.get("pull", 0.0))
    module = backend.models.training()
    backend.models.load(module, inputs["weights"], inputs.get("own"))
    tensors, slope, layers = backend.models.tensors(module), slope_of(backend, module, backend.rows.train(slot).y), blocks_of(numbers.get("layers"))
    fixed = shared_blocks(layers, tensors.state) if layers else set()
    for step, batch in zip(steps, backend.batches.over(slot, steps, prod(backend.models.spec.input_shape), lane=ADAPTING), strict=True):
        backend.models.seed_draws(ADAPTING, slot, step)
        gradients = slope(*batch)[1]
        with torch.no_grad():
            for (name, parameter), gradient in zip(tensors.trained.items(), gradients, strict=True):
                if gradient is not None and name.split(".")[0] not in fixed:
                    parameter.sub_(gradient + pull * (parameter - inputs["weights"][name].to(backend.device)) if pull else gradient, alpha=lr)
    weights = backend.models.weights_of(module)
    weights.update({name: tensor for name, tensor in inputs["weights"].items() if name.split(".")[0] in fixed})  # running statistics, too
    return {"weights": weights}, {}


def evaluate_adapted(backend: TensorBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """As `evaluate_local`, of the model that `adapt` gives."""
    return {}, evaluate_rows(backend, backend.rows.held(backend.slot_of(task, numbers)), adapt(backend, task, inputs, numbers)[0]["weights"])

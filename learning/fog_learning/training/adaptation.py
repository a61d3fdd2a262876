"""Personalises a model with a few steps of plain SGD on one slot."""

from __future__ import annotations

from math import prod
from typing import Any, Final

import torch

from fog_learning.core.arrays import parse_block_names
from fog_learning.core.backend import OpResult
from fog_learning.core.op import Arguments
from fog_learning.job.blocks import shared_blocks
from fog_learning.training.backends.tensors import TensorBackend
from fog_learning.training.local_loop import evaluate_rows, make_gradient_fn

ADAPTATION_STREAM: Final = "adapting"
"""The name of the random stream that orders these batches, independently of the training batches."""


def adapt(backend: TensorBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Return, as `weights`, the full model after `adapt_steps` SGD steps on the slot's training rows.

    The steps start from the input `weights`, overridden by the node's personalised tensors in the input `own`. The
    learning rate is the param `adapt_lr`, by default `train.lr`. The blocks (top-level submodules) that the param
    `layers` selects stay fixed. The param `pull` is the weight of a proximal term, which adds pull/2 |w - weights|² to
    the loss.
    """
    slot = backend.slot_of(task, params)
    steps = range(int(params["adapt_steps"]))
    lr = float(params.get("adapt_lr", backend.job.train.lr))
    proximal_weight = float(params.get("pull", 0.0))
    module = backend.models.training_module()
    backend.models.load(module, inputs["weights"], inputs.get("own"))
    tensors = backend.models.tensors(module)
    gradient_fn = make_gradient_fn(backend, module, backend.rows.train(slot).y)
    layers = parse_block_names(params.get("layers"))
    # `layers` names the blocks that the nodes average, which are not personalised. `state` has all tensors by name.
    fixed_blocks = shared_blocks(layers, tensors.state) if layers else set()
    values_per_row = prod(backend.models.spec.input_shape)
    batches = backend.batches.iter_batches(slot, steps, values_per_row, stream_name=ADAPTATION_STREAM)
    for step, batch in zip(steps, batches, strict=True):
        backend.models.seed_module_rng(ADAPTATION_STREAM, slot, step)
        gradients = gradient_fn(*batch)[1]
        with torch.no_grad():
            for (name, parameter), gradient in zip(tensors.trainable.items(), gradients, strict=True):
                if gradient is None or name.split(".")[0] in fixed_blocks:
                    continue
                if proximal_weight:
                    # The proximal term pulls towards the input `weights`, even where `own` has overridden them.
                    anchor = inputs["weights"][name]
                    parameter.sub_(gradient + proximal_weight * (parameter - anchor.to(backend.device)), alpha=lr)
                else:
                    parameter.sub_(gradient, alpha=lr)
    weights = backend.models.weights_of(module)
    # Restore the fixed blocks, whose running statistics change even without a step.
    weights.update({name: tensor for name, tensor in inputs["weights"].items() if name.split(".")[0] in fixed_blocks})
    return {"weights": weights}, {}


def evaluate_adapted(backend: TensorBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Adapt the model as `adapt` does, and evaluate it on the slot's held-out rows."""
    held_out_rows = backend.rows.held_out(backend.slot_of(task, params))
    outputs, _ = adapt(backend, task, inputs, params)
    return {}, evaluate_rows(backend, held_out_rows, outputs["weights"])

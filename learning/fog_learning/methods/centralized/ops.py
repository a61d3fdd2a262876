"""The tensor ops of centralised training: each node exports its samples, and one node trains on all of them."""

from __future__ import annotations

from math import isfinite
from typing import Any

import torch

from fog_common.errors import OpError, Refused
from fog_learning.core.backend import OpResult
from fog_learning.core.op import Arguments
from fog_learning.core.torch_weights import Weights
from fog_learning.training.backends.row_sources import ReceivedRows
from fog_learning.training.backends.tensors import TensorBackend
from fog_learning.training.local_loop import learning_rates, make_gradient_fn
from fog_learning.training.optimizers import STEP_COUNT_KEY, optimizer_step, prepare_optimizer_state
from fog_learning.training.packed_rows import pack_rows, unpack_rows


def samples(backend: TensorBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Return the slot's training rows as they are stored. Raise Refused unless the job consents to sharing them.

    The output holds the inputs `x`, the targets `y` (one byte each for up to 256 classes), and the tensors that
    normalise the inputs as (x - shift) / divide. `target_shift` and `target_divide` do the same for regression targets.
    """
    if backend.job.privacy.share_samples is not True:
        raise Refused("samples stay on this node: the job does not set `privacy: {share_samples: true}`")
    packed = pack_rows(backend, backend.slot_of(task, params), slice(None))
    return {"samples": packed}, {"examples": float(len(packed["y"]))}


def try_samples(backend: TensorBackend, slot: int) -> None:
    """Dry-run the upload by encoding and decoding two rows."""
    outputs, _ = samples(backend, "", {}, {"slot": slot})
    tensors = outputs["samples"]
    two_rows = Weights({name: tensor[:2] if name in ("x", "y") else tensor for name, tensor in tensors.items()})
    decoded = backend.decode(backend.encode(two_rows))
    unpack_rows(backend, decoded).take(slice(None))  # reads both rows as training would


def train_union(backend: TensorBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Take `steps` optimiser steps in place, each on the union of the slots' batches.

    The inputs samples0, samples1 … are the slots' uploads. The optimiser continues from its state `opt`, or starts
    fresh without it. The op reports the mean loss, weighted by batch size, and the number of examples seen.
    """
    samples_by_slot = {
        int(name.removeprefix("samples")): tensors
        for name, tensors in sorted(inputs.items())
        if name.startswith("samples")
    }
    slots = sorted(samples_by_slot)
    received_rows = ReceivedRows(samples_by_slot, backend.device, backend.dtype, backend.models.spec.classes)
    weights = inputs["weights"]
    opt = prepare_optimizer_state(inputs.get("opt"), backend.device)
    module = backend.models.module().train()
    train_settings = backend.job.train
    steps = int(params["steps"])
    backend.models.load(module, weights)
    trained_parameters = [(name, parameter) for name, parameter in module.named_parameters() if parameter.requires_grad]
    total_loss = 0.0
    examples_seen = 0
    step_range = range((int(params["round"]) - 1) * steps, int(params["round"]) * steps)
    labels_to_balance = None
    if train_settings.class_weights == "balanced":
        labels_to_balance = torch.cat([received_rows.train(slot).y for slot in slots])
    gradient_fn = make_gradient_fn(backend, module, labels_to_balance)
    for step, lr in zip(step_range, learning_rates(backend, step_range), strict=True):
        batches = [backend.batches.batch_at(slot, step, received_rows) for slot in slots]
        y = torch.cat([y for _, y in batches])
        backend.models.seed_module_rng("union", step)
        loss, gradients = gradient_fn(torch.cat([x for x, _ in batches]), y)
        opt[STEP_COUNT_KEY] += 1
        optimizer_step(trained_parameters, gradients, opt, train_settings, lr, int(opt[STEP_COUNT_KEY]))
        total_loss += float(loss.detach()) * len(y)
        examples_seen += len(y)
    if not isfinite(total_loss):
        raise OpError(
            f"training diverged in round {int(params['round'])}: the loss is {total_loss}; "
            f"lower train.lr ({train_settings.lr:g})"
        )
    metrics = {"loss": total_loss / max(1, examples_seen), "examples": float(examples_seen)}
    return {"weights": backend.models.weights_of(module), "opt": opt}, metrics

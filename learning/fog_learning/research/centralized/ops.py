"""Ops of centralized training: samples leave their node, one node trains on all of them."""

from __future__ import annotations

from math import isfinite
from typing import Any

import torch

from fog_common.errors import OpError, Refused
from fog_learning.core.backend import OpResult
from fog_learning.core.op import Arguments
from fog_learning.core.torch_weights import Weights
from fog_learning.training.backends.row_sources import SentRows, as_sent
from fog_learning.training.backends.tensors import TensorBackend
from fog_learning.training.local_loop import rates_of, slope_of
from fog_learning.training.optimizers import STEPS, state_of, update


def samples(backend: TensorBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """The slot's training rows as stored: x (rows, …), y (rows,) in a byte where that holds the classes, and shift, divide that scale x. Refused without the job's consent."""
    if backend.job.privacy.share_samples is not True:
        raise Refused("samples stay on this node: the job does not set `privacy: {share_samples: true}`")
    rows = backend.rows.train(backend.slot_of(task, numbers))
    y = as_sent(rows.y, backend.models.spec.classes)
    value = Weights({"x": rows.stored(slice(None)), "y": y, "shift": rows.shift, "divide": rows.divide})
    if rows.targets is not None:
        value["target_shift"], value["target_divide"] = rows.targets
    return {"samples": value}, {"examples": float(len(rows))}


def try_samples(backend: TensorBackend, slot: int) -> None:
    """Two rows to a message and back."""
    value = samples(backend, "", {}, {"slot": slot})[0]["samples"]
    some = Weights({name: tensor[:2] if name in ("x", "y") else tensor for name, tensor in value.items()})
    SentRows({slot: backend.decode(backend.encode(some))}, backend.device, backend.dtype, backend.models.spec.classes).train(slot).take(slice(None))


def train_union(backend: TensorBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """`steps` optimiser steps, in place, on the union of the slots' batches; the optimiser goes on where it was (opt None: anew).

    Gives the mean loss, weighted by the batches' sizes, and the examples seen.
    """
    sent = {int(name.removeprefix("samples")): value for name, value in sorted(inputs.items()) if name.startswith("samples")}
    slots, source = sorted(sent), SentRows(sent, backend.device, backend.dtype, backend.models.spec.classes)
    weights, opt = inputs["weights"], state_of(inputs.get("opt"), backend.device)
    module, train, steps = backend.models.module().train(), backend.job.train, int(numbers["steps"])
    backend.models.load(module, weights)
    named = [(name, parameter) for name, parameter in module.named_parameters() if parameter.requires_grad]
    total, seen = 0.0, 0
    span = range((int(numbers["round"]) - 1) * steps, int(numbers["round"]) * steps)
    slope = slope_of(backend, module, torch.cat([source.train(slot).y for slot in slots]) if train.class_weights == "balanced" else None)
    for step, lr in zip(span, rates_of(backend, span), strict=True):
        batches = [backend.batches.at(slot, step, source) for slot in slots]
        y = torch.cat([y for _, y in batches])
        backend.models.seed_draws("union", step)
        loss, gradients = slope(torch.cat([x for x, _ in batches]), y)
        opt[STEPS] += 1
        update(named, gradients, opt, train, lr, int(opt[STEPS]))
        total, seen = total + float(loss.detach()) * len(y), seen + len(y)
    if not isfinite(total):
        raise OpError(f"training diverged in round {int(numbers['round'])}: the loss is {total}; lower train.lr ({train.lr:g})")
    return {"weights": backend.models.weights_of(module), "opt": opt}, {"loss": total / max(1, seen), "examples": float(seen)}

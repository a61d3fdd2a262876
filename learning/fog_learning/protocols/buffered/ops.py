"""Ops of asynchronous rounds: a trainer's change of a model, and the model after a buffer of changes (Nguyen et al. 2022, Algorithms 1 and 2).

Tensors that no gradient changes (running statistics, counters) travel as they are and are averaged: old differences could make a variance negative.
"""

from __future__ import annotations

from typing import Any

import numpy as np

from fog_common.buffers import note_read
from fog_common.errors import OpError
from fog_learning.compression.ops import decoded
from fog_learning.compression.vectors import VectorForm
from fog_learning.core.array_backend import ArrayBackend
from fog_learning.core.arrays import Arrays, narrowed, widened
from fog_learning.core.backend import OpResult
from fog_learning.core.op import Arguments
from fog_learning.strategies.fedavg import in_blocks
from fog_learning.strategies.robust import combine
from fog_learning.strategies.update_checks import is_finite


def difference(backend: ArrayBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """change: trained - base, with the names, shapes and dtypes of the model."""
    trained, base = inputs["trained"], inputs["base"]
    change = Arrays.packed({name: (tensor.dtype, tensor.shape) for name, tensor in trained.items()})
    for name, tensor in trained.items():
        if name in backend.untrained:
            change[name][...] = tensor
        else:
            np.subtract(tensor, base[name], out=change[name])
    return {"change": change}, {}


def advance(backend: ArrayBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """weights: one model, by the rule, of the models weights + factor{i} · add{i}, for `updates` changes that fit (`vet`).

    With the rule mean this is weights + Σ n{i} · factor{i} · add{i} / Σ n{i}, added in float64 in the order of i. Other rules and their numbers are
    those of `combine`. allowed: the scheme by which the changes are coded, if they are. OpError if the result is not finite.
    With the rule each these models are outputs too, as add{i}, for the job's strategy.
    """
    old, count = inputs["weights"], int(numbers["updates"])
    changes, factors = [inputs[f"add{i}"] for i in range(count)], [float(numbers[f"factor{i}"]) for i in range(count)]
    if allowed := str(numbers.get("allowed", "")):
        form = VectorForm(old, backend.untrained)
        changes = [form.model(*decoded(form, change, None, allowed)) for change in changes]
    if numbers["rule"] != "mean":
        moved = {f"add{i}": _moved(backend, old, [changes[i]], [1.0], [factors[i]]) for i in range(count)}
        outputs, measured = combine(backend, task, {"like": old, **moved}, {**numbers, "without": ""})
        return outputs | (moved if numbers["rule"] == "each" else {}), measured
    examples = [float(numbers[f"n{i}"]) for i in range(count)]
    weights = _moved(backend, old, changes, [n / sum(examples) for n in examples], factors)
    if bad := next((name for name, tensor in weights.items() if name not in backend.untrained and not is_finite(tensor)), None):
        raise OpError(f"{bad} is not finite after the round's changes; lower rounds.server_lr or train.lr")
    return {"weights": weights}, {"bytes": float(weights.size_bytes)}


def _moved(backend: ArrayBackend, old: Arrays, changes: list[Arrays], shares: list[float], factors: list[float]) -> Arrays:
    """old + Σ share · factor · change; of untrained tensors Σ share · change."""
    new = Arrays.packed({name: (tensor.dtype, tensor.shape) for name, tensor in old.items()})
    for name, tensor in old.items():
        trained = name not in backend.untrained
        for result, start, *parts in zip(in_blocks(new[name]), in_blocks(tensor), *(in_blocks(change[name]) for change in changes), strict=True):
            total = np.array(start, np.float64) if trained else np.zeros(len(start))
            for part, share, factor in zip(parts, shares, factors, strict=True):
                total += widened(part) * (share * factor if trained else share)
                note_read(part.nbytes)
            result[:] = narrowed(total, tensor.dtype)
    return new

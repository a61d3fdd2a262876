"""The arithmetic of buffered asynchronous aggregation (FedBuff, Nguyen et al. 2022, Algorithms 1 and 2).

`difference` computes a trainer's change to a model, and `advance` applies a buffer of such changes on the server.
Tensors that no gradient changes, such as running statistics and counters, are sent as values and averaged, because
stale differences could make a variance negative.
"""

from __future__ import annotations

from typing import Any

import numpy as np

from fog_common.buffers import record_bytes_read
from fog_common.errors import OpError
from fog_learning.compression.ops import decode_update
from fog_learning.compression.vectors import VectorLayout
from fog_learning.core.array_backend import ArrayBackend
from fog_learning.core.arrays import Arrays, cast_to, to_float64
from fog_learning.core.backend import OpResult
from fog_learning.core.op import Arguments
from fog_learning.strategies.fedavg import split_into_blocks
from fog_learning.strategies.robust import combine
from fog_learning.strategies.update_checks import is_finite


def difference(backend: ArrayBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Return the output `change`, which is `trained` - `base` with the model's names, shapes and dtypes."""
    trained, base = inputs["trained"], inputs["base"]
    # `packed` allocates the arrays inside one serialised buffer, so that sending them needs no copy.
    change = Arrays.packed({name: (tensor.dtype, tensor.shape) for name, tensor in trained.items()})
    for name, tensor in trained.items():
        if name in backend.untrained_tensors:
            change[name][...] = tensor
        else:
            np.subtract(tensor, base[name], out=change[name])
    return {"change": change}, {}


def advance(backend: ArrayBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Return the next `weights`. Each change i gives a model, weights + factor{i} · add{i}, and these are aggregated.

    The inputs add{i} are the trainers' changes, which are already validated, and the param `updates` is their number.
    n{i} is a change's number of examples, and factor{i} is the server's learning rate, discounted for staleness. With
    the rule "mean" the result is weights + Σ n{i} · factor{i} · add{i} / Σ n{i}, summed in float64 in the order of i.

    Robust rules, such as the median, are left to `combine`. The rule "each" also returns the single models as add{i},
    for a custom strategy. If the changes are compressed, the param `allowed` names their scheme.

    Raises:
        OpError: The result is not finite.
    """
    old_weights = inputs["weights"]
    count = int(params["updates"])
    changes = [inputs[f"add{i}"] for i in range(count)]
    factors = [float(params[f"factor{i}"]) for i in range(count)]
    if scheme := str(params.get("allowed", "")):
        layout = VectorLayout(old_weights, backend.untrained_tensors)
        changes = [layout.unflatten(*decode_update(layout, change, None, scheme)) for change in changes]
    if params["rule"] != "mean":
        client_models = {
            f"add{i}": _apply_changes(backend, old_weights, [changes[i]], [1.0], [factors[i]]) for i in range(count)
        }
        # "like" is the model that the others must match, and "without" lists the layers that they lack.
        outputs, metrics = combine(backend, task, {"like": old_weights, **client_models}, {**params, "without": ""})
        if params["rule"] == "each":
            return outputs | client_models, metrics
        return outputs, metrics
    examples = [float(params[f"n{i}"]) for i in range(count)]
    weights = _apply_changes(backend, old_weights, changes, [n / sum(examples) for n in examples], factors)
    for name, tensor in weights.items():
        if name not in backend.untrained_tensors and not is_finite(tensor):
            raise OpError(f"{name} is not finite after the round's changes; lower rounds.server_lr or train.lr")
    return {"weights": weights}, {"bytes": float(weights.size_bytes)}


def _apply_changes(
    backend: ArrayBackend, old_weights: Arrays, changes: list[Arrays], shares: list[float], factors: list[float]
) -> Arrays:
    """Return old_weights + Σ share · factor · change, or Σ share · change for tensors that are not trained."""
    new_weights = Arrays.packed({name: (tensor.dtype, tensor.shape) for name, tensor in old_weights.items()})
    for name, tensor in old_weights.items():
        is_trained = name not in backend.untrained_tensors
        # Work in chunks, so that no full tensor is copied to float64.
        for new_chunk, old_chunk, *change_chunks in zip(
            split_into_blocks(new_weights[name]),
            split_into_blocks(tensor),
            *(split_into_blocks(change[name]) for change in changes),
            strict=True,
        ):
            total = np.array(old_chunk, np.float64) if is_trained else np.zeros(len(old_chunk))
            for change_chunk, share, factor in zip(change_chunks, shares, factors, strict=True):
                total += to_float64(change_chunk) * (share * factor if is_trained else share)
                record_bytes_read(change_chunk.nbytes)  # lets the pages of memory-mapped files be released
            new_chunk[:] = cast_to(total, tensor.dtype)
    return new_weights

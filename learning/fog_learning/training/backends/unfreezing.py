"""Plain ops on models of which only some hold a tensor of the frozen base. Imports no torch.

A module may unfreeze a layer during training, on each node at another time. A model then holds the tensors of the base that have changed, and
a tensor that it lacks has its first value. The ops expect the same names in all their inputs, so `run_aligned` fills in what is missing.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from string import digits
from typing import Any, Final

import numpy as np

from fog_learning.compression.vectors import has_changed
from fog_learning.core.array_backend import ArrayBackend, run_plain
from fog_learning.core.arrays import CODE, Array, Arrays, narrowed, widened
from fog_learning.core.backend import OpResult
from fog_learning.core.op import Arguments, Op
from fog_learning.strategies.fedavg import COUNT, on_grid
from fog_learning.strategies.update_checks import require_fit
from fog_learning.training.backends.frozen import FrozenBase, without

MODEL_INPUTS: Final = frozenset({"add", "base", "before", "like", "mean", "own", "public", "reference", "trained", "weights"})
"""Names of the inputs that are models, without their numbers."""


def run_aligned(backend: ArrayBackend, base: FrozenBase, row: Op, task: str, inputs: Mapping[str, Any], numbers: Arguments) -> OpResult:
    """Run a plain op of a job that leaves `base` out of its weights. Other arguments as of `run_plain`."""
    unfrozen = _unfrozen_in(base, inputs) if base.omittable and base.may_change else set()
    if not unfrozen:
        return run_plain(backend, row, task, inputs, numbers)
    if row.name == "settle" and int(numbers.get("of", 1)) > 1:
        return _settle_slice(backend, row, task, inputs["value"], numbers, unfrozen)
    if row.name == "join":
        return _join_slices(backend, base, row, task, inputs, numbers, unfrozen)
    if row.name == "code_change":
        # The receivers must arrive at the same reference, and they learn of a tensor only when a change of it travels.
        weights, reference = inputs["weights"], inputs.get("reference", {})
        unchanged = {name for name in unfrozen - reference.keys() if not has_changed(weights[name], base.first[name])}
        inputs, unfrozen = {**inputs, "weights": without(weights, unchanged)}, unfrozen - unchanged
    if row.name == "follow_changes" and "reference" not in inputs:
        inputs = {**inputs, "reference": backend.first_arrays()}
    aligned = {key: _aligned(backend, base, key, value, numbers, unfrozen) for key, value in inputs.items()}
    return run_plain(backend, row, task, aligned, numbers)


def _unfrozen_in(base: FrozenBase, inputs: Mapping[str, Any]) -> set[str]:
    """Return the names of the base's tensors that any input holds. A page of coded changes calls them `INDEX/NAME`."""
    names: set[str] = set()
    for key, value in inputs.items():
        if isinstance(value, Arrays):
            names.update((name.partition("/")[2] for name in value) if key.startswith("page") else value)
    return names & base.omittable


def _aligned(backend: ArrayBackend, base: FrozenBase, key: str, value: Any, numbers: Arguments, unfrozen: Collection[str]) -> Any:
    """Return the input `key` with the unfrozen tensors that it lacks. A coded change needs none: it holds only what differs from its reference."""
    if not isinstance(value, Arrays) or CODE in value or not (missing := base.missing(value, unfrozen)):
        return value
    first = on_grid(missing.own())  # as in an update that holds them, so that sums do not depend on the order of arrival
    kind = key.rstrip(digits)
    if kind in MODEL_INPUTS:
        added = first
    elif kind == "sum":
        added = _multiplied(first, float(value[COUNT]))
    elif kind == "value":  # of a consensus, which mixes models times their masses
        added = _multiplied(first, float(numbers.get("m", 1)))
    elif kind in ("sent", "from"):  # such values as they travel: this node's, and its neighbours'
        shares = _multiplied(first, float(numbers["m" + key.removeprefix(kind)]))
        added = Arrays({name: share.astype(first[name].dtype) if first[name].dtype.kind == "f" else share for name, share in shares.items()})
    else:
        return value
    return Arrays(value | added, value.frozen)


def _multiplied(tensors: Arrays, factor: float) -> Arrays:
    return Arrays({name: np.asarray(widened(tensor) * factor) for name, tensor in tensors.items()})


# The members of a cluster may hold different tensors. So that their slices still fit together, each unfrozen tensor is sliced by itself.


def _settle_slice(backend: ArrayBackend, row: Op, task: str, value: Arrays, numbers: Arguments, unfrozen: Collection[str]) -> OpResult:
    outputs, measured = run_plain(backend, row, task, {"value": without(value, unfrozen)}, numbers)
    for name in sorted(unfrozen):
        part = _part(value[name], int(numbers["part"]), int(numbers["of"]))
        outputs["weights"][name] = narrowed(part / float(numbers["m"]), backend.dtype_of(name))
    return outputs, measured


def _join_slices(
    backend: ArrayBackend, base: FrozenBase, row: Op, task: str, inputs: Mapping[str, Any], numbers: Arguments, unfrozen: Collection[str]
) -> OpResult:
    """Raises OpError for a part that does not fit its tensor."""
    weights = run_plain(backend, row, task, {**inputs, "like": without(inputs["like"], unfrozen)}, numbers)[0]["weights"]
    slices = [inputs[f"slice{index}"] for index in range(len(inputs) - 1)]
    for name, first in base.missing(weights, unfrozen).items():
        parts = []
        for index, given in enumerate(slices):
            unchanged = _part(first, index, len(slices))
            parts.append(given.get(name, unchanged))
            require_fit({name: parts[-1]}, Arrays({name: unchanged}))
        weights[name] = np.concatenate(parts).reshape(first.shape)
    return {"weights": weights}, {"bytes": float(weights.size_bytes)}


def _part(tensor: Array, index: int, count: int) -> Array:
    return np.array_split(tensor.reshape(-1), count)[index]

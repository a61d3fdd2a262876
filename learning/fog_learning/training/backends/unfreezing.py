"""Lets a worker aggregate models in which different layers have been unfrozen. This module does not import torch.

The frozen base consists of the tensors that are frozen when a job begins. Every node has them, so they are not sent.
But a user's model code may unfreeze a layer during training, at a different time on each node. A model then holds the
base tensors that have changed, and a tensor that it lacks still has its initial value. The ops expect the same tensor
names in all inputs, so `run_aligned` fills in what is missing.

Four ops need special handling. After the nodes of a cluster have averaged their models by consensus, `settle` computes
one member's slice of the average, and `join` concatenates the slices. `code_change` compresses the difference from a
reference model, and `follow_changes` applies such differences.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from string import digits
from typing import Any, Final

import numpy as np

from fog_learning.compression.vectors import has_changed
from fog_learning.core.array_backend import ArrayBackend, run_numpy_op
from fog_learning.core.arrays import PAYLOAD_TENSOR, Array, Arrays, cast_to, to_float64
from fog_learning.core.backend import OpResult
from fog_learning.core.op import Arguments, Op
from fog_learning.strategies.fedavg import EXAMPLE_COUNT_KEY, round_to_grid
from fog_learning.strategies.update_checks import require_matching_tensors
from fog_learning.training.backends.frozen import FrozenBase, drop_tensors

MODEL_INPUTS: Final = frozenset(
    {"add", "base", "before", "like", "mean", "own", "public", "reference", "trained", "weights"}
)
"""The names that the various ops give to inputs that are whole models. A number may follow, as in `add3`."""


def run_aligned(
    backend: ArrayBackend, base: FrozenBase, op_spec: Op, task: str, inputs: Mapping[str, Any], params: Arguments
) -> OpResult:
    """Run an op with `run_numpy_op`, after giving all of its inputs the same unfrozen tensors of `base`."""
    unfrozen = _unfrozen_in(base, inputs) if base.omittable_names and base.may_change else set()
    if not unfrozen:
        return run_numpy_op(backend, op_spec, task, inputs, params)
    if op_spec.name == "settle" and int(params.get("of", 1)) > 1:
        return _settle_slice(backend, op_spec, task, inputs["value"], params, unfrozen)
    if op_spec.name == "join":
        return _join_slices(backend, base, op_spec, task, inputs, params, unfrozen)
    if op_spec.name == "code_change":
        # Receivers learn of an unfrozen tensor only when a change of it is sent. Drop those that have not changed yet,
        # so that the sender and the receivers arrive at the same reference model.
        weights = inputs["weights"]
        reference = inputs.get("reference", {})
        unchanged = {
            name for name in unfrozen - reference.keys() if not has_changed(weights[name], base.initial_weights[name])
        }
        inputs = {**inputs, "weights": drop_tensors(weights, unchanged)}
        unfrozen = unfrozen - unchanged
    if op_spec.name == "follow_changes" and "reference" not in inputs:
        inputs = {**inputs, "reference": backend.initial_arrays()}
    aligned_inputs = {
        key: _fill_missing_tensors(backend, base, key, value, params, unfrozen) for key, value in inputs.items()
    }
    return run_numpy_op(backend, op_spec, task, aligned_inputs, params)


def _unfrozen_in(base: FrozenBase, inputs: Mapping[str, Any]) -> set[str]:
    """Return the names of the base tensors that any input holds.

    An input named `page0`, `page1` and so on is a batch of compressed changes, whose tensors are named `INDEX/NAME`.
    """
    names: set[str] = set()
    for key, value in inputs.items():
        if not isinstance(value, Arrays):
            continue
        if key.startswith("page"):
            names.update(name.partition("/")[2] for name in value)
        else:
            names.update(value)
    return names & base.omittable_names


def _fill_missing_tensors(
    backend: ArrayBackend, base: FrozenBase, key: str, value: Any, params: Arguments, unfrozen: Collection[str]
) -> Any:
    """Return `value`, the op's input named `key`, with the unfrozen tensors that it lacks.

    A compressed change (one with PAYLOAD_TENSOR) needs none, because it holds only what differs from its reference.
    """
    if not isinstance(value, Arrays) or PAYLOAD_TENSOR in value:
        return value
    missing = base.missing_tensors(value, unfrozen)
    if not missing:
        return value
    # All updates are rounded to a fixed-point grid, so that their sums do not depend on the order of arrival. Do the
    # same here. The rounding works in place, and `own` copies read-only arrays first.
    initial = round_to_grid(missing.own())
    kind = key.rstrip(digits)
    if kind in MODEL_INPUTS:
        added = initial
    elif kind == "sum":  # a sum of models, each weighted by its number of examples
        added = _scale_arrays(initial, float(value[EXAMPLE_COUNT_KEY]))
    elif kind == "value":  # a consensus value: a model multiplied by its weight in the average, `m`
        added = _scale_arrays(initial, float(params.get("m", 1)))
    elif kind in ("sent", "from"):  # consensus values as sent by this node and by its neighbours
        weight_param = "m" + key.removeprefix(kind)  # `m` for `sent`, and `m3` for `from3`
        weighted = _scale_arrays(initial, float(params[weight_param]))
        added = Arrays(
            {
                name: tensor.astype(initial[name].dtype) if initial[name].dtype.kind == "f" else tensor
                for name, tensor in weighted.items()
            }
        )
    else:
        return value
    return Arrays(value | added, value.frozen)  # this `frozen` means read-only memory, not untrained


def _scale_arrays(tensors: Arrays, factor: float) -> Arrays:
    return Arrays({name: np.asarray(to_float64(tensor) * factor) for name, tensor in tensors.items()})


# The members of a cluster may hold different tensors. So that their slices still fit together, each unfrozen tensor is
# sliced by itself.


def _settle_slice(
    backend: ArrayBackend, op_spec: Op, task: str, value: Arrays, params: Arguments, unfrozen: Collection[str]
) -> OpResult:
    """Run `settle`: divide the consensus `value` by its weight `m`, and keep slice number `part` out of `of`."""
    outputs, metrics = run_numpy_op(backend, op_spec, task, {"value": drop_tensors(value, unfrozen)}, params)
    for name in sorted(unfrozen):
        part = _slice_of(value[name], int(params["part"]), int(params["of"]))
        outputs["weights"][name] = cast_to(part / float(params["m"]), backend.dtype_of(name))
    return outputs, metrics


def _join_slices(
    backend: ArrayBackend,
    base: FrozenBase,
    op_spec: Op,
    task: str,
    inputs: Mapping[str, Any],
    params: Arguments,
    unfrozen: Collection[str],
) -> OpResult:
    """Run `join`: assemble the members' slices into a model with the tensors of the input `like`.

    Raises OpError for a slice that does not fit its tensor.
    """
    template = drop_tensors(inputs["like"], unfrozen)
    outputs, _ = run_numpy_op(backend, op_spec, task, {**inputs, "like": template}, params)
    weights = outputs["weights"]
    slices = [inputs[f"slice{index}"] for index in range(len(inputs) - 1)]
    for name, initial in base.missing_tensors(weights, unfrozen).items():
        parts = []
        for index, slice_arrays in enumerate(slices):
            unchanged = _slice_of(initial, index, len(slices))
            parts.append(slice_arrays.get(name, unchanged))
            require_matching_tensors({name: parts[-1]}, Arrays({name: unchanged}))
        weights[name] = np.concatenate(parts).reshape(initial.shape)
    return {"weights": weights}, {"bytes": float(weights.size_bytes)}


def _slice_of(tensor: Array, index: int, count: int) -> Array:
    return np.array_split(tensor.reshape(-1), count)[index]

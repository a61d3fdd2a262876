"""Averaging among neighbours: the pair (y, m) = (n·w, n), mixed turn by turn; slices of the result; how far the nodes are apart.

y is float64 throughout; `sent`, which travels, is y in the dtype of the model. A turn adds sum_j W_ij (sent_j - sent_i): with
W symmetric, one end of a link gains as much as the other loses, rounding on the wire included, so the sum over all nodes stays.
Tensors are flattened in the order of their names.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from hashlib import blake2b
from math import sqrt
from typing import Any, Final

import numpy as np

from fog_common.errors import OpError
from fog_learning.core.array_backend import ArrayBackend
from fog_learning.core.arrays import TRACKING_PREFIX, Array, Arrays, cast_to, parse_block_names, to_float64
from fog_learning.core.backend import OpResult
from fog_learning.core.op import Arguments
from fog_learning.strategies.update_checks import require_matching_tensors

SKETCH_BLOCKS: Final = 8
"""Of a sketch. In a single block, two values that differ and share a place may hide each other."""


def pair(backend: ArrayBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """value: y = n·weights; sent: y in the dtypes of the model.

    before: weights = before + gain·(weights - before) first. What no gradient changes (running means and variances, counters) goes at
    most the whole way, so that a variance stays positive. A trace has no `weights_before`: it is multiplied by gain.
    """
    n = float(params["n"])
    if not 0 < n < 2**53:
        raise OpError(f"weights of {n:g} examples cannot be averaged")
    weights = (
        apply_gain(backend, inputs["weights"], inputs["before"], float(params["gain"]))
        if "before" in inputs
        else inputs["weights"]
    )
    value = Arrays({name: np.asarray(np.multiply(tensor, n, dtype=np.float64)) for name, tensor in weights.items()})
    return {"value": value, "sent": _to_wire_dtype(backend, value)}, {}


def mix(backend: ArrayBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """One turn, in place: value += sum_i w{i}·(from{i} - sent). change: Euclidean norm of the addition.

    bad = i + 1: from{i} does not fit `sent` (`vet`), and nothing has changed. clip: of a difference from{i}/m{i} - sent/m that is longer,
    kept{i} < 1 is the part that counts.
    """
    value, sent = inputs["value"], inputs["sent"]
    weighted_shares = [
        (float(params[f"w{i}"]), inputs[f"from{i}"])
        for i in range(sum(1 for name in inputs if name.startswith("from")))
    ]
    for i, (_, other) in enumerate(weighted_shares):
        try:
            require_matching_tensors(other, sent)
        except OpError:
            return {"value": value, "sent": sent}, {"bad": i + 1.0}
    value, clip_factors = value.own(), {}
    if clip := float(params.get("clip", 0.0)):
        clip_factors = {
            f"kept{i}": _clip_factor(backend, other, float(params[f"m{i}"]), sent, float(params["m"]), clip)
            for i, (_, other) in enumerate(weighted_shares)
        }
        weighted_shares = [(w * clip_factors[f"kept{i}"], other) for i, (w, other) in enumerate(weighted_shares)]
    squared_change = 0.0
    for name, tensor in value.items():
        own_sent, added, difference = to_float64(sent[name]), np.zeros(tensor.shape), np.empty(tensor.shape)
        for w, other in weighted_shares:
            np.subtract(other[name], own_sent, out=difference)
            if name in backend.untrained_tensors:  # a mask may hold infinity, which differs from itself by NaN
                difference[other[name] == sent[name]] = 0.0
            difference *= w
            added += difference
        np.add(tensor, added, out=tensor)
        squared_change += _squared_norm(added)
    return {"value": value, "sent": _to_wire_dtype(backend, value)}, {"change": sqrt(squared_change), **clip_factors}


def _clip_factor(
    backend: ArrayBackend, other: Arrays, other_mass: float, own_sent: Arrays, own_mass: float, clip: float
) -> float:
    """min(1, clip / |other/m - mine/n|), over the tensors that are trained: the same at both ends of a link."""
    names = [name for name in sorted(own_sent) if name not in backend.untrained_tensors]
    length = sqrt(
        sum(
            _squared_norm(to_float64(other[name]) / other_mass - to_float64(own_sent[name]) / own_mass)
            for name in names
        )
    )
    return min(1.0, clip / length) if length else 1.0


def settle(backend: ArrayBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """weights: y / m in the dtypes of the model; with of > 1 only slice `part` of `slice_count`, flat, under the name `slice`."""
    m, slice_index, slice_count = float(params["m"]), int(params.get("part", 0)), int(params.get("of", 1))
    value: Arrays = inputs["value"]
    if slice_count == 1:
        return {
            "weights": Arrays({name: cast_to(tensor / m, backend.dtype_of(name)) for name, tensor in value.items()})
        }, {}
    flat = _flatten(value)
    slice_values = flat[slice_index * len(flat) // slice_count : (slice_index + 1) * len(flat) // slice_count]
    return {"weights": Arrays({"slice": cast_to(slice_values / m, backend.dtype_of(""))})}, {}


def join(backend: ArrayBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """weights: the slices put together again, with names, shapes and dtypes of `template`, less its blocks `without` (names with commas).
    bytes: their size. OpError for slices that hold other numbers of values, or some that are not finite."""
    template = inputs["like"].only(parse_block_names(params.get("without")), inside=False)
    flat = np.concatenate([inputs[f"slice{i}"]["slice"] for i in range(len(inputs) - 1)])
    if len(flat) != sum(tensor.size for tensor in template.values()):
        raise OpError(
            f"the slices hold {len(flat)} values, the model {sum(tensor.size for tensor in template.values())}"
        )
    weights, offset = Arrays(dict.fromkeys(template, flat)), 0
    for name in sorted(template):
        tensor = template[name]
        weights[name] = cast_to(flat[offset : offset + tensor.size], tensor.dtype).reshape(tensor.shape)
        offset += tensor.size
    require_matching_tensors(weights, template)
    return {"weights": weights}, {"bytes": float(weights.size_bytes)}


def sketch(backend: ArrayBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """A linear projection of the trained tensors of y to `size` numbers that keeps lengths. If y has no more than `size` values it is y itself: exact = 1.

    The numbers are BLOCKS equal blocks; each value goes to one random place in every block, with a random sign (Kane and Nelson, Sparser
    Johnson-Lindenstrauss Transforms, J. ACM 2014). E|Sy|^2 = |y|^2, with a relative standard deviation of at most sqrt(2 / size), also
    where y is zero but for a few values. seed, a number or a text, draws places and signs: the same for all whose sketches are compared.
    """
    size = int(params["size"])
    untrained, value = (
        backend.untrained_tensors,
        inputs["value"].only(parse_block_names(params.get("without")), inside=False),
    )
    flat = _flatten(
        {
            name: tensor
            for name, tensor in value.items()
            if name not in untrained and not name.startswith(TRACKING_PREFIX)
        }
    )
    if len(flat) <= size:
        return {"sketch": Arrays({"sketch": flat})}, {"exact": 1.0}
    y, block_width = flat, size // SKETCH_BLOCKS
    rng = np.random.default_rng(
        int.from_bytes(blake2b(str(params.get("seed", 0)).encode(), digest_size=16).digest(), "big")
    )
    sums = np.empty((SKETCH_BLOCKS, block_width))
    for block in sums:
        bucket_and_sign = rng.integers(0, 2 * block_width, len(y), dtype=np.int32)  # place and sign in one number
        block[:] = np.bincount(
            bucket_and_sign >> 1, weights=np.where(bucket_and_sign & 1, y, -y), minlength=block_width
        )
    return {"sketch": Arrays({"sketch": sums.reshape(-1) / sqrt(SKETCH_BLOCKS)})}, {"exact": 0.0}


def spread(backend: ArrayBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """error: max_i |y_i/m_i - sum(y)/sum(m)|, from the sketches of y; times sqrt(2), as a bound, unless exact. norm: of that mean.

    part0, part1 …: each member is compared with the mean of its own part. base = 1: the last sketch is of the weights from which they trained; then
    also error0, error1 … of each member, and `step`, the distance of the mean from those weights.
    """
    names, base_count = [f"sketch{i}" for i in range(len(inputs))], int(params.get("base", 0))
    sketches, masses = (
        [to_float64(inputs[name]["sketch"]) for name in names],
        [float(params[f"m{i}"]) for i in range(len(inputs) - base_count)],
    )
    if len({len(row) for row in sketches}) > 1:
        raise OpError("the members' sketches have different lengths; do the nodes have different models?")

    def mean(members: Sequence[int]) -> Array:
        return np.asarray(np.stack([sketches[i] for i in members]).sum(0) / sum(masses[i] for i in members))

    components = [params.get(f"part{i}", 0) for i in range(len(masses))]
    means = {
        component: mean([i for i, member_component in enumerate(components) if member_component == component])
        for component in set(components)
    }
    overall_mean, margin = mean(range(len(masses))), 1.0 if int(params.get("exact", 0)) else sqrt(2)
    errors = [
        sqrt(_squared_norm(sketches[i] / masses[i] - means[component])) * margin
        for i, component in enumerate(components)
    ]
    base_metrics = (
        {
            "step": sqrt(_squared_norm(overall_mean - sketches[-1])),
            **{f"error{i}": error for i, error in enumerate(errors)},
        }
        if base_count
        else {}
    )
    return {}, {"error": max(errors), "norm": sqrt(_squared_norm(overall_mean)), **base_metrics}


def apply_gain(backend: ArrayBackend, weights: Arrays, weights_before: Arrays, gain: float) -> Arrays:
    """before + gain·(weights - before) in float64; see `pair`."""
    untrained, result = backend.untrained_tensors, Arrays()
    for name, tensor in weights.items():
        if name.startswith(TRACKING_PREFIX):
            result[name] = to_float64(tensor) * gain
        else:
            old, new, tensor_gain = (
                to_float64(weights_before[name]),
                to_float64(tensor),
                min(1.0, gain) if name in untrained else gain,
            )
            result[name] = (
                old + tensor_gain * (new - old) if tensor_gain < 0.5 else new + (tensor_gain - 1.0) * (new - old)
            )  # exact at both ends
            if name in untrained:  # a mask may hold infinity, which differs from itself by NaN
                result[name] = np.where(old == new, new, result[name])
    return result


def _flatten(value: Mapping[str, Array]) -> Array:
    return np.concatenate([value[name].reshape(-1) for name in sorted(value)], dtype=np.float64)


def _squared_norm(tensor: Array) -> float:
    """Sum of the squares; unlike a dot product it is the same with any number of threads."""
    return float(np.square(tensor).sum())


def _to_wire_dtype(backend: ArrayBackend, value: Arrays) -> Arrays:
    """In the model's floating dtype; whole-number tensors (counters) are mixed as float64."""
    dtypes = {name: backend.dtype_of(name) for name in value}
    # a copy even where nothing is narrowed: value changes in place while the sent tensors are on their way
    return Arrays(
        {
            name: tensor.astype(dtypes[name] if dtypes[name].kind == "f" else tensor.dtype)
            for name, tensor in value.items()
        }
    )

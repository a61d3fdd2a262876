"""The tensor ops of average consensus, in which nodes approach the mean of their models by mixing with neighbours.

A node runs `pair` once, `mix` in each iteration, and then `sketch` and `settle`. The leader of its cluster runs
`spread` on the sketches to measure the error, and `join` to assemble the result.

A node with weights w and n examples starts with the value y = n·w and the mass m = n. Its estimate of the mean is y/m.
`value` is y in float64, and `sent` is y in the model's dtype, which is what travels. The ops work block by block, so
that they need no temporary copies. Gossip with one iteration never stores y in float64: `pair` defers it, and with the
param `last`, which says that no iteration follows, an op returns the new weights as both `value` and `sent`.

An iteration adds sum_j W_ij (sent_j - sent_i). The mixing weights W are symmetric, so one end of a link gains exactly
what the other loses, and the sum over all nodes is preserved despite rounding on the wire. Tensors are flattened in the
order of their names.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from functools import lru_cache
from hashlib import blake2b
from math import sqrt
from typing import Any, Final

import numpy as np

from fog_common.buffers import is_large, record_bytes_read
from fog_common.errors import OpError
from fog_learning.core.array_backend import ArrayBackend
from fog_learning.core.arrays import TRACKING_PREFIX, Array, Arrays, cast_to, parse_block_names, to_float64
from fog_learning.core.backend import OpResult
from fog_learning.core.op import Arguments
from fog_learning.strategies.update_checks import require_matching_tensors

SKETCH_BLOCKS: Final = 8
"""The number of blocks in a sketch. With a single block, two values in the same bucket could cancel out."""
BLOCK_VALUES: Final = 1 << 16
"""How many values an op handles at a time, and how many a larger model is folded to before it is sketched."""
_BEFORE, _GAIN = "#before/", "#gain"
"""A deferred value holds the trained weights, the earlier ones under this prefix, and the pair (gain, n)."""


def pair(backend: ArrayBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Make a node's initial `value` and `sent` from the input `weights` and the example count `n`.

    If the input `before`, the weights before local training, is given, the change from it is first scaled by `gain`.
    The value of a larger model is then deferred: it only refers to the inputs, and `mix` computes it again.
    """
    n = float(params["n"])
    if not 0 < n < 2**53:
        raise OpError(f"weights of {n:g} examples cannot be averaged")
    weights = inputs["weights"]
    if "before" in inputs and weights.size_bytes > 8 * BLOCK_VALUES:
        before = {_BEFORE + name: tensor for name, tensor in inputs["before"].items()}
        value = Arrays({**weights, **before, _GAIN: np.array([float(params["gain"]), n])}, frozen=True)
    else:
        if "before" in inputs:
            weights = apply_gain(backend, weights, inputs["before"], float(params["gain"]))
        value = Arrays(
            {name: np.asarray(np.multiply(w, n, dtype=np.float64), order="C") for name, w in weights.items()}
        )
    sent = _allocate_sent(backend, weights, params)
    for name, block, y in _value_blocks(backend, value):
        _write_block(sent[name], block, y)
    return {"value": sent if params.get("last") else value, "sent": sent}, {}


def mix(backend: ArrayBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Do one iteration in place: value += sum_i w{i}·(from{i} - sent), where from{i} is what neighbour i sent.

    The metric `change` is the Euclidean norm of what was added. If from{i} is not finite or does not match the tensors
    of `sent`, nothing changes, and the metric `bad` is i + 1. With the param `clip`, each difference from{i}/m{i} -
    sent/m is clipped to that length, and the metric kept{i} is the fraction of it that was used.
    """
    value = inputs["value"]
    sent = inputs["sent"]
    neighbour_count = sum(1 for name in inputs if name.startswith("from"))
    weighted_neighbours = [(float(params[f"w{i}"]), inputs[f"from{i}"]) for i in range(neighbour_count)]
    for i, (_, other) in enumerate(weighted_neighbours):
        try:
            require_matching_tensors(other, sent)
        except OpError:
            return {"value": value, "sent": sent}, {"bad": i + 1.0}
    clip_factors = {}
    if clip := float(params.get("clip", 0.0)):
        clip_factors = {
            f"kept{i}": _clip_factor(backend, other, float(params[f"m{i}"]), sent, float(params["m"]), clip)
            for i, (_, other) in enumerate(weighted_neighbours)
        }
        weighted_neighbours = [
            (link_weight * clip_factors[f"kept{i}"], other)
            for i, (link_weight, other) in enumerate(weighted_neighbours)
        ]
    new_value = new_sent = _allocate_sent(backend, sent, params)
    if not params.get("last"):
        new_value = Arrays({name: np.empty(sent[name].shape) for name in sent}) if _GAIN in value else value.own()
    squared_change = 0.0
    for name, block, y in _value_blocks(backend, value):
        own_sent = _read_block(sent[name], block)
        added = np.zeros(len(y))
        for link_weight, other in weighted_neighbours:
            other_sent = _read_block(other[name], block)
            difference = np.subtract(other_sent, own_sent, dtype=np.float64)
            # An untrained tensor, such as an attention mask, may hold infinity, and inf - inf is NaN.
            if name in backend.untrained_tensors:
                difference[other_sent == own_sent] = 0.0
            difference *= link_weight
            added += difference
        squared_change += _squared_norm(added)
        added += y
        _write_block(new_sent[name], block, added)
        if new_value is not new_sent:
            _write_block(new_value[name], block, added)
    return {"value": new_value, "sent": new_sent}, {"change": sqrt(squared_change), **clip_factors}


def _clip_factor(
    backend: ArrayBackend, other: Arrays, other_mass: float, own_sent: Arrays, own_mass: float, clip: float
) -> float:
    """Return min(1, clip / distance of the two models) over the trained tensors. Both ends of a link get the same."""
    names = [name for name in sorted(own_sent) if name not in backend.untrained_tensors]
    length = sqrt(
        sum(
            _squared_norm(to_float64(other[name]) / other_mass - to_float64(own_sent[name]) / own_mass)
            for name in names
        )
    )
    return min(1.0, clip / length) if length else 1.0


def settle(backend: ArrayBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Return the estimate y / m as `weights`, in the model's dtypes.

    If the param `of` is above 1, return only slice number `part` of that many, as one flat tensor named `slice`.
    """
    mass = float(params["m"])
    slice_index = int(params.get("part", 0))
    slice_count = int(params.get("of", 1))
    value: Arrays = inputs["value"]
    if slice_count == 1:
        if mass == 1 and value.frozen and all(value[name].dtype == backend.dtype_of(name) for name in value):
            return {"weights": value}, {}
        weights = Arrays({name: cast_to(tensor / mass, backend.dtype_of(name)) for name, tensor in value.items()})
        return {"weights": weights}, {}
    flat = _flatten(value)
    start = slice_index * len(flat) // slice_count
    end = (slice_index + 1) * len(flat) // slice_count
    # For a name that is not one of the model's tensors, `dtype_of` gives the job's default dtype.
    return {"weights": Arrays({"slice": cast_to(flat[start:end] / mass, backend.dtype_of(""))})}, {}


def join(backend: ArrayBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Assemble the inputs slice0, slice1 … into `weights`, and report their size as the metric `bytes`.

    The names, shapes and dtypes are those of the input `like`, apart from the top-level layers that the param
    `without` lists, separated by commas.

    Raises:
        OpError: If the slices hold the wrong number of values, or values that are not finite.
    """
    template = inputs["like"].only(parse_block_names(params.get("without")), inside=False)  # all but those layers
    flat = np.concatenate([inputs[f"slice{i}"]["slice"] for i in range(len(inputs) - 1)])
    value_count = sum(tensor.size for tensor in template.values())
    if len(flat) != value_count:
        raise OpError(f"the slices hold {len(flat)} values, the model {value_count}")
    weights = Arrays(dict.fromkeys(template, flat))  # placeholders, so that the names keep the template's order
    offset = 0
    for name in sorted(template):
        tensor = template[name]
        weights[name] = cast_to(flat[offset : offset + tensor.size], tensor.dtype).reshape(tensor.shape)
        offset += tensor.size
    require_matching_tensors(weights, template)
    return {"weights": weights}, {"bytes": float(weights.size_bytes)}


def sketch(backend: ArrayBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Project the trained tensors of y linearly to `size` numbers, approximately preserving lengths.

    If y has at most `size` values, the sketch is y itself and the metric `exact` is 1. Otherwise it consists of
    SKETCH_BLOCKS equal blocks, and each value is added to one random bucket in every block, with a random sign (Kane
    and Nelson, Sparser Johnson-Lindenstrauss Transforms, J. ACM 2014). Then E|Sy|^2 = |y|^2, with a relative standard
    deviation of at most sqrt(2 / size), even if y is sparse. That is costly, so a y of more than BLOCK_VALUES is first
    folded to that many, which adds at most 2 / BLOCK_VALUES to the relative variance.

    The param `seed`, a number or a string, fixes the buckets and signs. Sketches that are compared must share it. The
    top-level layers that the param `without` lists are left out.
    """
    size = int(params["size"])
    untrained = backend.untrained_tensors
    value = inputs["value"].only(parse_block_names(params.get("without")), inside=False)  # all but those layers
    trained = {
        name: tensor for name, tensor in value.items() if name not in untrained and not name.startswith(TRACKING_PREFIX)
    }
    value_count = sum(tensor.size for tensor in trained.values())
    if value_count <= size:
        return {"sketch": Arrays({"sketch": _flatten(trained)})}, {"exact": 1.0}
    seed = int.from_bytes(blake2b(str(params.get("seed", 0)).encode(), digest_size=16).digest(), "big")
    y = _flatten(trained) if value_count <= BLOCK_VALUES else _fold(trained, np.random.default_rng([seed, 1]))
    bins = 2 * (size // SKETCH_BLOCKS)  # a bucket has one bin for each sign
    sums = np.concatenate([np.bincount(row, y, bins) for row in _random_bins(seed, bins, len(y))])
    return {"sketch": Arrays({"sketch": (sums[1::2] - sums[::2]) / sqrt(SKETCH_BLOCKS)})}, {"exact": 0.0}


@lru_cache(maxsize=2)  # the nodes of a simulation all ask for the same
def _random_bins(seed: int, bins: int, value_count: int) -> Array:
    return np.random.default_rng(seed).integers(0, bins, (SKETCH_BLOCKS, value_count), dtype=np.int32)


def _fold(tensors: Mapping[str, Array], rng: np.random.Generator) -> Array:
    """Add up all blocks, each rotated at random and with a random sign for every value.

    This is a count sketch: two values share a place with a chance of at most 1 / BLOCK_VALUES, whatever the input.
    """
    sums = np.zeros(2 * BLOCK_VALUES)
    for name in sorted(tensors):
        for block in _blocks_of(tensors[name]):
            part = _read_block(tensors[name], block)
            bits = np.unpackbits(np.frombuffer(rng.bytes(len(part) // 8 + 1), np.uint8), count=len(part))
            sums[rng.integers(BLOCK_VALUES) :][: len(part)] += part * (2 * bits.view(np.int8) - 1)
    return sums[:BLOCK_VALUES] + sums[BLOCK_VALUES:]


def spread(backend: ArrayBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Measure the consensus error from the members' sketches sketch0, sketch1 … and masses m0, m1 ….

    The metric `error` is max_i |y_i/m_i - sum(y)/sum(m)|. Unless `exact` is set, it is multiplied by sqrt(2). A sketch
    may underestimate a distance, and with this margin the result is almost certainly an upper bound. The metric `norm`
    is the norm of the mean. If the members' graph is disconnected, the params part0, part1 … give each member's
    connected component, and each member is compared with the mean of its component.

    With `base` = 1, the last sketch is of the weights from which the members trained. The metrics then also include
    each member's error0, error1 …, and `step`, which is the distance of the mean from those weights.
    """
    names = [f"sketch{i}" for i in range(len(inputs))]
    base_count = int(params.get("base", 0))
    sketches = [to_float64(inputs[name]["sketch"]) for name in names]
    masses = [float(params[f"m{i}"]) for i in range(len(inputs) - base_count)]
    if len({len(member_sketch) for member_sketch in sketches}) > 1:
        raise OpError("the members' sketches have different lengths; do the nodes have different models?")

    def mean(members: Sequence[int]) -> Array:
        return np.asarray(np.stack([sketches[i] for i in members]).sum(0) / sum(masses[i] for i in members))

    components = [params.get(f"part{i}", 0) for i in range(len(masses))]
    means = {
        component: mean([i for i, member_component in enumerate(components) if member_component == component])
        for component in set(components)
    }
    overall_mean = mean(range(len(masses)))
    margin = 1.0 if int(params.get("exact", 0)) else sqrt(2)
    errors = [
        sqrt(_squared_norm(sketches[i] / masses[i] - means[component])) * margin
        for i, component in enumerate(components)
    ]
    base_metrics: dict[str, float] = {}
    if base_count:
        base_metrics["step"] = sqrt(_squared_norm(overall_mean - sketches[-1]))
        base_metrics |= {f"error{i}": error for i, error in enumerate(errors)}
    return {}, {"error": max(errors), "norm": sqrt(_squared_norm(overall_mean)), **base_metrics}


def apply_gain(backend: ArrayBackend, weights: Arrays, weights_before: Arrays, gain: float) -> Arrays:
    """Return weights_before + gain·(weights - weights_before), in float64.

    For untrained tensors, such as running variances and counters, the gain is capped at 1, so that a variance stays
    positive. The tensors of gradient tracking (a decentralised optimiser, whose state travels with the model) have no
    earlier value, and are simply multiplied by the gain.
    """
    untrained = backend.untrained_tensors
    result = Arrays()
    for name, tensor in weights.items():
        if name.startswith(TRACKING_PREFIX):
            result[name] = to_float64(tensor) * gain
        else:
            old = to_float64(weights_before[name])
            new = to_float64(tensor)
            tensor_gain = min(1.0, gain) if name in untrained else gain
            # The two forms are equal, but the first is exact at a gain of 0 and the second at 1.
            if tensor_gain < 0.5:
                result[name] = old + tensor_gain * (new - old)
            else:
                result[name] = new + (tensor_gain - 1.0) * (new - old)
            if name in untrained:  # it may hold infinity, and inf - inf is NaN
                result[name] = np.where(old == new, new, result[name])
    return result


def _flatten(value: Mapping[str, Array]) -> Array:
    return np.concatenate([value[name].reshape(-1) for name in sorted(value)], dtype=np.float64)


def _squared_norm(tensor: Array) -> float:
    """Return the sum of squares. Unlike a dot product, it gives the same result with any number of threads."""
    return float(np.square(tensor).sum())


def _blocks_of(tensor: Array) -> Iterator[slice]:
    return (slice(start, start + BLOCK_VALUES) for start in range(0, tensor.size, BLOCK_VALUES))


def _read_block(tensor: Array, block: slice) -> Array:
    part = tensor.reshape(-1)[block]
    record_bytes_read(part.nbytes)  # so that the pages of a memory-mapped model are released in time
    return part


def _write_block(tensor: Array, block: slice, values: Array) -> None:
    tensor.reshape(-1)[block] = values if tensor.dtype.kind == "f" else np.rint(values)


def _value_blocks(backend: ArrayBackend, value: Arrays) -> Iterator[tuple[str, slice, Array]]:
    """Yield y in float64, as a tensor's name, a block of its flattened values, and those values."""
    for name in (name for name in value if not name.startswith("#")):
        for block in _blocks_of(value[name]):
            y = _read_block(value[name], block)
            if _GAIN in value:
                gain, n = value[_GAIN]
                # A tensor that only a neighbour has unfrozen is filled in after `pair`, and has not changed.
                before = Arrays({name: _read_block(value.get(_BEFORE + name, value[name]), block)})
                y = apply_gain(backend, Arrays({name: y}), before, gain)[name] * n
            yield name, block, y


def _allocate_sent(backend: ArrayBackend, like: Arrays, params: Arguments) -> Arrays:
    """Allocate a `sent` in the model's dtypes. Until the last op, integer tensors, such as counters, stay float64."""
    dtypes = {name: backend.dtype_of(name) for name in like}
    forms = {
        name: (dtype if dtype.kind == "f" or params.get("last") else np.dtype("<f8"), like[name].shape)
        for name, dtype in dtypes.items()
    }
    if is_large(like.size_bytes):
        return Arrays.packed(forms)
    return Arrays({name: np.empty(shape, dtype) for name, (dtype, shape) in forms.items()}, frozen=True)

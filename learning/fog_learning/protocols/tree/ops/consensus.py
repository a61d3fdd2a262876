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
from fog_learning.core.arrays import TRACE, Array, Arrays, blocks_of, narrowed, widened
from fog_learning.core.backend import OpResult
from fog_learning.core.op import Arguments
from fog_learning.strategies.update_checks import require_fit

BLOCKS: Final = 8
"""Of a sketch. In a single block, two values that differ and share a place may hide each other."""


def pair(backend: ArrayBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """value: y = n·weights; sent: y in the dtypes of the model.

    before: weights = before + gain·(weights - before) first. What no gradient changes (running means and variances, counters) goes at
    most the whole way, so that a variance stays positive. A trace has no `before`: it is multiplied by gain.
    """
    n = float(numbers["n"])
    if not 0 < n < 2**53:
        raise OpError(f"weights of {n:g} examples cannot be averaged")
    weights = stepped(backend, inputs["weights"], inputs["before"], float(numbers["gain"])) if "before" in inputs else inputs["weights"]
    value = Arrays({name: np.asarray(np.multiply(tensor, n, dtype=np.float64)) for name, tensor in weights.items()})
    return {"value": value, "sent": _as_sent(backend, value)}, {}


def mix(backend: ArrayBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """One turn, in place: value += sum_i w{i}·(from{i} - sent). change: Euclidean norm of the addition.

    bad = i + 1: from{i} does not fit `sent` (`vet`), and nothing has changed. clip: of a difference from{i}/m{i} - sent/m that is longer,
    kept{i} < 1 is the part that counts.
    """
    value, sent = inputs["value"], inputs["sent"]
    others = [(float(numbers[f"w{i}"]), inputs[f"from{i}"]) for i in range(sum(1 for name in inputs if name.startswith("from")))]
    for i, (_, other) in enumerate(others):
        try:
            require_fit(other, sent)
        except OpError:
            return {"value": value, "sent": sent}, {"bad": i + 1.0}
    value, kept = value.own(), {}
    if clip := float(numbers.get("clip", 0.0)):
        kept = {f"kept{i}": _kept(backend, other, float(numbers[f"m{i}"]), sent, float(numbers["m"]), clip) for i, (_, other) in enumerate(others)}
        others = [(w * kept[f"kept{i}"], other) for i, (w, other) in enumerate(others)]
    square = 0.0
    for name, tensor in value.items():
        mine, added, difference = widened(sent[name]), np.zeros(tensor.shape), np.empty(tensor.shape)
        for w, other in others:
            np.subtract(other[name], mine, out=difference)
            if name in backend.untrained:  # a mask may hold infinity, which differs from itself by NaN
                difference[other[name] == sent[name]] = 0.0
            difference *= w
            added += difference
        np.add(tensor, added, out=tensor)
        square += _square(added)
    return {"value": value, "sent": _as_sent(backend, value)}, {"change": sqrt(square), **kept}


def _kept(backend: ArrayBackend, other: Arrays, m: float, mine: Arrays, n: float, clip: float) -> float:
    """min(1, clip / |other/m - mine/n|), over the tensors that are trained: the same at both ends of a link."""
    names = [name for name in sorted(mine) if name not in backend.untrained]
    length = sqrt(sum(_square(widened(other[name]) / m - widened(mine[name]) / n) for name in names))
    return min(1.0, clip / length) if length else 1.0


def settle(backend: ArrayBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """weights: y / m in the dtypes of the model; with of > 1 only slice `part` of `of`, flat, under the name `slice`."""
    m, part, of = float(numbers["m"]), int(numbers.get("part", 0)), int(numbers.get("of", 1))
    value: Arrays = inputs["value"]
    if of == 1:
        return {"weights": Arrays({name: narrowed(tensor / m, backend.dtype_of(name)) for name, tensor in value.items()})}, {}
    flat = _flat(value)
    cut = flat[part * len(flat) // of : (part + 1) * len(flat) // of]
    return {"weights": Arrays({"slice": narrowed(cut / m, backend.dtype_of(""))})}, {}


def join(backend: ArrayBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """weights: the slices put together again, with names, shapes and dtypes of `like`, less its blocks `without` (names with commas).
    bytes: their size. OpError for slices that hold other numbers of values, or some that are not finite."""
    like = inputs["like"].only(blocks_of(numbers.get("without")), inside=False)
    flat = np.concatenate([inputs[f"slice{i}"]["slice"] for i in range(len(inputs) - 1)])
    if len(flat) != sum(tensor.size for tensor in like.values()):
        raise OpError(f"the slices hold {len(flat)} values, the model {sum(tensor.size for tensor in like.values())}")
    weights, at = Arrays(dict.fromkeys(like, flat)), 0
    for name in sorted(like):
        tensor = like[name]
        weights[name] = narrowed(flat[at : at + tensor.size], tensor.dtype).reshape(tensor.shape)
        at += tensor.size
    require_fit(weights, like)
    return {"weights": weights}, {"bytes": float(weights.size_bytes)}


def sketch(backend: ArrayBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """A linear projection of the trained tensors of y to `size` numbers that keeps lengths. If y has no more than `size` values it is y itself: exact = 1.

    The numbers are BLOCKS equal blocks; each value goes to one random place in every block, with a random sign (Kane and Nelson, Sparser
    Johnson-Lindenstrauss Transforms, J. ACM 2014). E|Sy|^2 = |y|^2, with a relative standard deviation of at most sqrt(2 / size), also
    where y is zero but for a few values. seed, a number or a text, draws places and signs: the same for all whose sketches are compared.
    """
    size = int(numbers["size"])
    untrained, value = backend.untrained, inputs["value"].only(blocks_of(numbers.get("without")), inside=False)
    flat = _flat({name: tensor for name, tensor in value.items() if name not in untrained and not name.startswith(TRACE)})
    if len(flat) <= size:
        return {"sketch": Arrays({"sketch": flat})}, {"exact": 1.0}
    y, wide = flat, size // BLOCKS
    dice = np.random.default_rng(int.from_bytes(blake2b(str(numbers.get("seed", 0)).encode(), digest_size=16).digest(), "big"))
    sums = np.empty((BLOCKS, wide))
    for block in sums:
        drawn = dice.integers(0, 2 * wide, len(y), dtype=np.int32)  # place and sign in one number
        block[:] = np.bincount(drawn >> 1, weights=np.where(drawn & 1, y, -y), minlength=wide)
    return {"sketch": Arrays({"sketch": sums.reshape(-1) / sqrt(BLOCKS)})}, {"exact": 0.0}


def spread(backend: ArrayBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """error: max_i |y_i/m_i - sum(y)/sum(m)|, from the sketches of y; times sqrt(2), as a bound, unless exact. norm: of that mean.

    part0, part1 …: each member is compared with the mean of its own part. base = 1: the last sketch is of the weights from which they trained; then
    also error0, error1 … of each member, and `step`, the distance of the mean from those weights.
    """
    names, based = [f"sketch{i}" for i in range(len(inputs))], int(numbers.get("base", 0))
    rows, masses = [widened(inputs[name]["sketch"]) for name in names], [float(numbers[f"m{i}"]) for i in range(len(inputs) - based)]
    if len({len(row) for row in rows}) > 1:
        raise OpError("the members' sketches have different lengths; do the nodes have different models?")

    def mean(members: Sequence[int]) -> Array:
        return np.asarray(np.stack([rows[i] for i in members]).sum(0) / sum(masses[i] for i in members))

    parts = [numbers.get(f"part{i}", 0) for i in range(len(masses))]
    means = {part: mean([i for i, own in enumerate(parts) if own == part]) for part in set(parts)}
    whole, margin = mean(range(len(masses))), 1.0 if int(numbers.get("exact", 0)) else sqrt(2)
    errors = [sqrt(_square(rows[i] / masses[i] - means[part])) * margin for i, part in enumerate(parts)]
    each = {"step": sqrt(_square(whole - rows[-1])), **{f"error{i}": error for i, error in enumerate(errors)}} if based else {}
    return {}, {"error": max(errors), "norm": sqrt(_square(whole)), **each}


def stepped(backend: ArrayBackend, weights: Arrays, before: Arrays, gain: float) -> Arrays:
    """before + gain·(weights - before) in float64; see `pair`."""
    untrained, stepped = backend.untrained, Arrays()
    for name, tensor in weights.items():
        if name.startswith(TRACE):
            stepped[name] = widened(tensor) * gain
        else:
            old, new, part = widened(before[name]), widened(tensor), min(1.0, gain) if name in untrained else gain
            stepped[name] = old + part * (new - old) if part < 0.5 else new + (part - 1.0) * (new - old)  # exact at both ends
            if name in untrained:  # a mask may hold infinity, which differs from itself by NaN
                stepped[name] = np.where(old == new, new, stepped[name])
    return stepped


def _flat(value: Mapping[str, Array]) -> Array:
    return np.concatenate([value[name].reshape(-1) for name in sorted(value)], dtype=np.float64)


def _square(tensor: Array) -> float:
    """Sum of the squares; unlike a dot product it is the same with any number of threads."""
    return float(np.square(tensor).sum())


def _as_sent(backend: ArrayBackend, value: Arrays) -> Arrays:
    """In the model's floating dtype; whole-number tensors (counters) are mixed as float64."""
    dtypes = {name: backend.dtype_of(name) for name in value}
    # a copy even where nothing is narrowed: value changes in place while the sent tensors are on their way
    return Arrays({name: tensor.astype(dtypes[name] if dtypes[name].kind == "f" else tensor.dtype) for name, tensor in value.items()})

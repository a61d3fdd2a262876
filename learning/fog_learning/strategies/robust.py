"""One model of a round's updates by rules that withstand hostile ones. Sources: median and trimmed mean: Yin et al. 2018, "Byzantine-robust distributed
learning"; Krum and Multi-Krum: Blanchard et al. 2017, "Machine learning with adversaries"; clipping: Sun et al. 2019, "Can you really backdoor
federated learning?".

Updates stay where they are; a block of coordinates of all of them is in memory at a time, SPAN values together. Tensors that no gradient
changes (running means and variances, counters) take the median under every rule: distances say nothing of them.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, Final

import numpy as np

from fog_common.errors import OpError
from fog_learning.core.array_backend import ArrayBackend
from fog_learning.core.arrays import Array, Arrays, blocks_of, narrowed, widened
from fog_learning.core.backend import OpResult
from fog_learning.core.op import Arguments
from fog_learning.job.aggregation import applied
from fog_learning.strategies.fedavg import on_grid
from fog_learning.strategies.validation import require_fit

SPAN: Final = 1 << 18
"""Values of a block of all updates together; fastest of 2^14 to 2^22."""


def combine(backend: ArrayBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """weights: one model of add0, add1 … (`updates` of them), which were trained from `like`; those that do not fit it are left out.

    rule, byzantine, clip: as in the job's section `aggregation`, 0 for None; without: as in `vet`. clipped weighs update i by its examples n{i},
    every other rule counts each once. Gives bytes, and median = 1 if too few updates came for the rule. OpError without an update that fits.
    """
    like = inputs["like"].only(blocks_of(numbers.get("without")), inside=False)
    fitting = [i for i in range(int(numbers["updates"])) if _fits(inputs.get(f"add{i}") or Arrays(), like)]
    if not fitting:
        raise OpError("no update to combine; the method should have kept the round open")
    updates = [inputs[f"add{i}"] for i in fitting]
    rule, f = applied(str(numbers["rule"]), int(numbers["byzantine"]), len(updates))
    trained = [name for name in like if name not in backend.untrained]
    shares: Array | None = None
    if rule in ("krum", "multi_krum"):
        shares = krum(updates, like, trained, f, 1 if rule == "krum" else len(updates) - f - 2)
    elif rule == "clipped":
        shares = clipped(updates, like, trained, np.array([float(numbers[f"n{i}"]) for i in fitting]), float(numbers["clip"]))
    middle = (len(updates) - 1) // 2
    weights = Arrays()
    for name, tensor in like.items():
        flat, rows = np.empty(tensor.size, dtype=tensor.dtype), [update[name] for update in updates]
        for first, block in blocks(rows):
            if shares is not None and name in trained:
                base = widened(tensor.reshape(-1)[first : first + block.shape[1]])
                mixed = base + shares @ (block - base)
            else:
                mixed = trimmed(block, f if rule == "trimmed_mean" and name in trained else middle)
            flat[first : first + len(mixed)] = narrowed(mixed, tensor.dtype)
        weights[name] = flat.reshape(tensor.shape)
    few = float(rule != str(numbers["rule"]))
    return {"weights": on_grid(weights)}, {"bytes": float(weights.size_bytes), "median": few}


def trimmed(block: Array, f: int) -> Array:
    """Mean of each column (updates, coordinates) without its f smallest and f largest values. With (updates - 1) // 2 it is the median."""
    ordered = np.sort(block, axis=0)
    return ordered[f : len(ordered) - f].mean(axis=0, dtype=np.float64)


def krum(updates: Sequence[Arrays], like: Arrays, names: Sequence[str], f: int, most: int) -> Array:
    """Shares of the updates in the result: alike for the `most` with the smallest sum of squared distances to their n - f - 2 nearest."""
    products = np.zeros((len(updates), len(updates)))
    for away in _away(updates, like, names):
        products += away @ away.T
    squares = products.diagonal()
    with np.errstate(invalid="ignore"):
        distances = np.nan_to_num(squares[:, None] + squares - 2 * products, nan=np.inf, posinf=np.inf)
    np.fill_diagonal(distances, -np.inf)  # sorted first, and left out
    scores = np.sort(distances, axis=1)[:, 1 : len(updates) - f - 1].sum(axis=1)
    shares = np.zeros(len(updates))
    shares[np.argsort(scores, kind="stable")[:most]] = 1 / most
    return shares


def clipped(updates: Sequence[Arrays], like: Arrays, names: Sequence[str], n: Array, clip: float) -> Array:
    """Shares of the updates' ways from `like`: by examples, less for a way that is longer than `clip` (0: than the median)."""
    squares = np.zeros(len(updates))
    for away in _away(updates, like, names):
        squares += np.einsum("uc,uc->u", away, away)
    lengths = np.sqrt(squares)
    longest = clip or float(np.median(lengths))
    return n / n.sum() * np.minimum(1.0, longest / np.maximum(lengths, np.finfo(np.float64).tiny))


def blocks(rows: Sequence[Array]) -> Iterator[tuple[int, Array]]:
    """(first coordinate, values (updates, coordinates)) of one tensor of all updates, block by block."""
    flat, step = [row.reshape(-1) for row in rows], max(256, SPAN // len(rows))
    for first in range(0, len(flat[0]), step):
        block = np.stack([row[first : first + step] for row in flat])
        yield first, block if block.dtype == np.float32 else widened(block)


def _away(updates: Sequence[Arrays], like: Arrays, names: Sequence[str]) -> Iterator[Array]:
    """Ways (updates, coordinates) of the updates from `like`, in float64, block by block."""
    for name in names:
        base = like[name].reshape(-1)
        for first, block in blocks([update[name] for update in updates]):
            yield block - widened(base[first : first + block.shape[1]])


def _fits(update: Arrays | None, like: Arrays) -> bool:
    """None stands for a coded update that could not be decoded."""
    if update is None:
        return False
    try:
        require_fit(update, like)
    except OpError:
        return False
    return True

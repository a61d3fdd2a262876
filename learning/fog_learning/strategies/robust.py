"""One model of a round's updates by rules that withstand hostile ones. Sources: median and trimmed mean: Yin et al. 2018, "Byzantine-robust distributed
learning"; Krum and Multi-Krum: Blanchard et al. 2017, "Machine learning with adversaries"; clipping: Sun et al. 2019, "Can you really backdoor
federated learning?".

Updates stay where they are; a block of coordinates of all of them is in memory at a time, SPAN values together. Tensors that no gradient
changes (running means and variances, counters) take the median under every rule: distances say nothing of them.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final

import numpy as np

from fog_common.buffers import note_read
from fog_common.errors import OpError
from fog_learning.core.array_backend import ArrayBackend
from fog_learning.core.arrays import Array, Arrays, blocks_of, narrowed, widened
from fog_learning.core.backend import OpResult
from fog_learning.core.op import Arguments
from fog_learning.job.aggregation import tolerated
from fog_learning.strategies import base
from fog_learning.strategies.base import Strategy, Update, Updates
from fog_learning.strategies.fedavg import FedAvg, on_grid
from fog_learning.strategies.update_checks import require_fit

SPAN: Final = 1 << 18
"""Values of a block of all updates together; fastest of 2^14 to 2^22."""


class Median(Strategy):
    """The median of each value. It tolerates fewer than half of the updates being hostile."""

    needs_each_update = True

    def aggregate(self, weights: base.Arrays, updates: Updates, state: base.Arrays) -> base.Arrays:
        return _merged(weights, updates)


@dataclass
class TrimmedMean(Strategy):
    """The mean of each value without its f largest and f smallest entries. Fewer than 2f + 1 updates give their median."""

    byzantine: int = 0
    """f, the number of hostile updates to tolerate; 0 means a fifth of the round's updates."""
    needs_each_update = True

    def aggregate(self, weights: base.Arrays, updates: Updates, state: base.Arrays) -> base.Arrays:
        return _merged(weights, updates, trim=tolerated("trimmed_mean", self.byzantine, len(updates)))


@dataclass
class Krum(Strategy):
    """The update that is closest to its n - f - 2 nearest neighbours. Fewer than 2f + 3 updates give their median."""

    byzantine: int = 0
    """f, the number of hostile updates to tolerate; 0 means a fifth of the round's updates."""
    needs_each_update = True

    def aggregate(self, weights: base.Arrays, updates: Updates, state: base.Arrays) -> base.Arrays:
        if (f := tolerated("krum", self.byzantine, len(updates))) is None:
            return _merged(weights, updates)
        return _merged(weights, updates, krum_shares(weights, updates, f, self._chosen(len(updates), f)))

    def _chosen(self, n: int, f: int) -> int:
        return 1


class MultiKrum(Krum):
    """The mean of the n - f - 2 updates that `Krum` ranks first."""

    def _chosen(self, n: int, f: int) -> int:
        return n - f - 2


@dataclass
class ClippedMean(Strategy):
    """The mean of the updates, weighted by their examples, each clipped to the L2 norm `clip`."""

    clip: float = 0.0
    """0 means the median of the round's norms."""
    needs_each_update = True

    def aggregate(self, weights: base.Arrays, updates: Updates, state: base.Arrays) -> base.Arrays:
        return _merged(weights, updates, clipped_shares(weights, updates, self.clip))


def krum_shares(weights: base.Arrays, updates: Updates, f: int, chosen: int) -> Array:
    """Return equal shares for the `chosen` updates with the smallest sum of squared distances to their n - f - 2 nearest, and 0 for the others."""
    products, shares = np.zeros((len(updates), len(updates))), np.zeros(len(updates))
    for change in _changes(weights, updates):
        products += change @ change.T
    squares = products.diagonal()
    with np.errstate(invalid="ignore"):
        distances = np.nan_to_num(squares[:, None] + squares - 2 * products, nan=np.inf, posinf=np.inf)
    np.fill_diagonal(distances, -np.inf)  # sorted first, and left out
    scores = np.sort(distances, axis=1)[:, 1 : len(updates) - f - 1].sum(axis=1)
    shares[np.argsort(scores, kind="stable")[:chosen]] = 1 / chosen
    return shares


def clipped_shares(weights: base.Arrays, updates: Updates, clip: float) -> Array:
    """Return each update's share of the examples, scaled down where its norm is above `clip`."""
    squares, n = np.zeros(len(updates)), np.array([update.examples for update in updates])
    for change in _changes(weights, updates):
        squares += np.einsum("uc,uc->u", change, change)
    norms = np.sqrt(squares)
    return np.asarray(n / n.sum() * np.minimum(1.0, (clip or float(np.median(norms))) / np.maximum(norms, np.finfo(np.float64).tiny)))


def combine(backend: ArrayBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """weights: one model of add0, add1 … (`updates` of them, with n0, n1 … examples), trained from `like`; those that do not fit it are left out.

    rule, byzantine, clip: as in the job's section `aggregation`, 0 for None; without: as in `vet`. An input `rule`, a Strategy, replaces them.
    Gives bytes, and median = 1 if too few updates came for the rule. OpError without an update that fits.
    """
    like = inputs["like"].only(blocks_of(numbers.get("without")), inside=False)
    if not (each := fitting(inputs, numbers, like)):
        raise OpError("no update to combine; the method should have kept the round open")
    rule, f = str(numbers["rule"]), int(numbers["byzantine"])
    rules: dict[str, Strategy] = {
        "each": FedAvg(),
        "median": Median(),
        "trimmed_mean": TrimmedMean(f),
        "krum": Krum(f),
        "multi_krum": MultiKrum(f),
        "clipped": ClippedMean(float(numbers.get("clip", 0))),
    }
    weights = Arrays(inputs.get("rule", rules[rule]).aggregate(like, Updates(each, buffers=backend.untrained), {}))
    return {"weights": on_grid(weights)}, {"bytes": float(weights.size_bytes), "median": float(tolerated(rule, f, len(each)) is None)}


def fitting(inputs: dict[str, Any], numbers: Arguments, like: Arrays) -> list[Update]:
    """Those of an op's updates add0, add1 … that fit `like`. A coded update that could not be decoded is absent."""
    found = []
    for i in range(int(numbers.get("updates", 0))):
        with suppress(OpError):
            require_fit(add := inputs.get(f"add{i}") or {}, like)
            found.append(Update(add, float(numbers.get(f"n{i}", 1)), slot=int(numbers.get(f"slot{i}", -1))))
    return found


def _merged(like: base.Arrays, updates: Updates, shares: Array | None = None, trim: int | None = None) -> base.Arrays:
    """like + Σ share · (update - like); without shares, the mean without `trim` values at each end; without either, the median."""
    middle, weights = (len(updates) - 1) // 2, {}
    for name, tensor in like.items():
        flat, trained = np.empty(tensor.size, dtype=tensor.dtype), name not in updates.buffers
        for first, block in blocks([update.weights[name] for update in updates]):
            if shares is not None and trained:
                start = widened(tensor.reshape(-1)[first : first + block.shape[1]])
                mixed = start + shares @ (block - start)
            else:
                mixed = trimmed(block, trim if trim is not None and trained else middle)
            flat[first : first + len(mixed)] = narrowed(mixed, tensor.dtype)
        weights[name] = flat.reshape(tensor.shape)
    return weights


def trimmed(block: Array, f: int) -> Array:
    """Mean of each column (updates, coordinates) without its f smallest and f largest values. With (updates - 1) // 2 it is the median."""
    ordered = np.sort(block, axis=0)
    return ordered[f : len(ordered) - f].mean(axis=0, dtype=np.float64)


def blocks(rows: Sequence[Array]) -> Iterator[tuple[int, Array]]:
    """(first coordinate, values (updates, coordinates)) of one tensor of all updates, block by block."""
    flat, step = [row.reshape(-1) for row in rows], max(256, SPAN // len(rows))
    for first in range(0, len(flat[0]), step):
        block = np.stack([row[first : first + step] for row in flat])
        note_read(block.nbytes)
        yield first, block if block.dtype == np.float32 else widened(block)


def _changes(like: base.Arrays, updates: Updates) -> Iterator[Array]:
    """update - like as (updates, coordinates), for the trained tensors, in float64, block by block."""
    for name, tensor in like.items():
        for first, block in blocks([update.weights[name] for update in updates]) if name not in updates.buffers else ():
            yield block - widened(tensor.reshape(-1)[first : first + block.shape[1]])

"""Aggregation rules that withstand hostile (Byzantine) updates.

- The median and the trimmed mean follow Yin et al. 2018, "Byzantine-robust distributed learning".
- Krum and Multi-Krum follow Blanchard et al. 2017, "Machine learning with adversaries".
- Clipping follows Sun et al. 2019, "Can you really backdoor federated learning?".

Throughout, n is the number of updates in a round, and f the number of hostile ones to tolerate. An update's share is
its coefficient in the weighted sum that gives the next model.

The updates are not copied in full. The rules work on one block of coordinates from all updates at a time. Buffers, the
tensors that no gradient changes (running means and variances, counters), take the median under every rule, because the
distances between updates say nothing about them.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final

import numpy as np

from fog_common.buffers import record_bytes_read
from fog_common.errors import OpError
from fog_learning.core.array_backend import ArrayBackend
from fog_learning.core.arrays import Array, Arrays, cast_to, parse_block_names, to_float64
from fog_learning.core.backend import OpResult
from fog_learning.core.op import Arguments
from fog_learning.job.aggregation import byzantine_tolerance
from fog_learning.strategies import base
from fog_learning.strategies.base import Strategy, Update, Updates
from fog_learning.strategies.fedavg import FedAvg, round_to_grid
from fog_learning.strategies.update_checks import require_matching_tensors

BLOCK_VALUES: Final = 1 << 18
"""The number of values in a block, over all updates together. It was the fastest size from 2^14 to 2^22."""


class Median(Strategy):
    """The median of each value. It tolerates fewer than half of the updates being hostile."""

    needs_each_update = True

    def aggregate(self, weights: base.Arrays, updates: Updates, state: base.Arrays) -> base.Arrays:
        return _merge_updates(weights, updates)


@dataclass
class TrimmedMean(Strategy):
    """The mean of each coordinate without its f largest and f smallest values.

    Fewer than 2f + 1 updates give their median.
    """

    byzantine: int = 0
    """f, the number of hostile updates to tolerate; 0 means a fifth of the round's updates."""
    needs_each_update = True

    def aggregate(self, weights: base.Arrays, updates: Updates, state: base.Arrays) -> base.Arrays:
        return _merge_updates(weights, updates, trim=byzantine_tolerance("trimmed_mean", self.byzantine, len(updates)))


@dataclass
class Krum(Strategy):
    """The update that is closest to its n - f - 2 nearest neighbours. Fewer than 2f + 3 updates give their median."""

    byzantine: int = 0
    """f, the number of hostile updates to tolerate; 0 means a fifth of the round's updates."""
    needs_each_update = True

    def aggregate(self, weights: base.Arrays, updates: Updates, state: base.Arrays) -> base.Arrays:
        if (f := byzantine_tolerance("krum", self.byzantine, len(updates))) is None:
            return _merge_updates(weights, updates)
        shares = krum_shares(weights, updates, f, self._selection_count(len(updates), f))
        return _merge_updates(weights, updates, shares)

    def _selection_count(self, n: int, f: int) -> int:
        return 1


class MultiKrum(Krum):
    """The mean of the n - f - 2 updates that `Krum` ranks first."""

    def _selection_count(self, n: int, f: int) -> int:
        return n - f - 2


@dataclass
class ClippedMean(Strategy):
    """The mean of the updates, weighted by their examples, each clipped to the L2 norm `clip`."""

    clip: float = 0.0
    """The largest norm of an update. 0 means the median of the round's norms."""
    needs_each_update = True

    def aggregate(self, weights: base.Arrays, updates: Updates, state: base.Arrays) -> base.Arrays:
        return _merge_updates(weights, updates, clipped_shares(weights, updates, self.clip))


def krum_shares(weights: base.Arrays, updates: Updates, f: int, selection_count: int) -> Array:
    """Return equal shares for the `selection_count` updates with the lowest Krum score, and 0 for the others.

    An update's score is the sum of the squared distances to its n - f - 2 nearest neighbours.
    """
    gram_matrix = np.zeros((len(updates), len(updates)))
    shares = np.zeros(len(updates))
    for deltas in _delta_blocks(weights, updates):
        gram_matrix += deltas @ deltas.T
    squared_norms = gram_matrix.diagonal()
    with np.errstate(invalid="ignore"):
        distances = np.nan_to_num(squared_norms[:, None] + squared_norms - 2 * gram_matrix, nan=np.inf, posinf=np.inf)
    np.fill_diagonal(distances, -np.inf)  # an update's distance to itself sorts first, and is left out
    scores = np.sort(distances, axis=1)[:, 1 : len(updates) - f - 1].sum(axis=1)
    shares[np.argsort(scores, kind="stable")[:selection_count]] = 1 / selection_count
    return shares


def clipped_shares(weights: base.Arrays, updates: Updates, clip: float) -> Array:
    """Return each update's share: its fraction of the examples, scaled down where its norm is above `clip`."""
    squared_norms = np.zeros(len(updates))
    examples = np.array([update.examples for update in updates])
    for deltas in _delta_blocks(weights, updates):
        squared_norms += np.einsum("uc,uc->u", deltas, deltas)
    norms = np.sqrt(squared_norms)
    max_norm = clip or float(np.median(norms))
    clip_factors = np.minimum(1.0, max_norm / np.maximum(norms, np.finfo(np.float64).tiny))
    return np.asarray(examples / examples.sum() * clip_factors)


def combine(backend: ArrayBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Merge the updates add0, add1 … into one model by the job's aggregation rule.

    The param `updates` is the number of updates, and n0, n1 … are their numbers of examples. They were trained from the
    model in the input `like`, and those whose tensors do not match it are left out. The param `without` names the
    model's top-level submodules that are not aggregated.

    The params `rule`, `byzantine` and `clip` come from the job's `aggregation` section, and are 0 where it sets no
    value. If the input `rule` holds a Strategy, that is used instead. The new weights are rounded to multiples of a
    fixed small step, so that later sums of them are exact.

    The metric `median` is 1 if too few updates came for the rule, so that their median was taken. Raise OpError if no
    update matches.
    """
    reference_weights = inputs["like"].only(parse_block_names(params.get("without")), inside=False)
    if not (valid_updates := matching_updates(inputs, params, reference_weights)):
        raise OpError("no update to combine; the method should have kept the round open")
    rule = str(params["rule"])
    f = int(params["byzantine"])
    rules: dict[str, Strategy] = {
        "each": FedAvg(),  # for a user's strategy that needs each single update as well as their mean
        "median": Median(),
        "trimmed_mean": TrimmedMean(f),
        "krum": Krum(f),
        "multi_krum": MultiKrum(f),
        "clipped": ClippedMean(float(params.get("clip", 0))),
    }
    strategy = inputs.get("rule", rules[rule])
    updates = Updates(valid_updates, buffers=backend.untrained_tensors)
    weights = round_to_grid(Arrays(strategy.aggregate(reference_weights, updates, {})))
    took_median = byzantine_tolerance(rule, f, len(valid_updates)) is None
    return {"weights": weights}, {"bytes": float(weights.size_bytes), "median": float(took_median)}


def matching_updates(inputs: dict[str, Any], params: Arguments, reference_weights: Arrays) -> list[Update]:
    """Return those of the op's inputs add0, add1 … that match `reference_weights`.

    A compressed update that could not be decoded is missing from the inputs. The params slot0, slot1 … are the numbers
    of the nodes that sent them.
    """
    updates = []
    for i in range(int(params.get("updates", 0))):
        with suppress(OpError):
            weights = inputs.get(f"add{i}") or {}
            require_matching_tensors(weights, reference_weights)
            updates.append(Update(weights, float(params.get(f"n{i}", 1)), slot=int(params.get(f"slot{i}", -1))))
    return updates


def _merge_updates(
    reference_weights: base.Arrays, updates: Updates, shares: Array | None = None, trim: int | None = None
) -> base.Arrays:
    """Return reference + Σ share · (update - reference), where the reference is the model before the round.

    Without `shares`, return the mean after dropping `trim` values at each end. Without either, return the median.
    """
    median_trim = (len(updates) - 1) // 2
    weights = {}
    for name, tensor in reference_weights.items():
        flat = np.empty(tensor.size, dtype=tensor.dtype)
        is_trained = name not in updates.buffers
        for span, block in coordinate_blocks([update.weights[name] for update in updates]):
            if shares is not None and is_trained:
                reference_values = to_float64(tensor.reshape(-1)[span])
                merged = reference_values + shares @ (block - reference_values)
            else:
                merged = trimmed_mean(block, trim if trim is not None and is_trained else median_trim)
            flat[span] = cast_to(merged, tensor.dtype)
        weights[name] = flat.reshape(tensor.shape)
    return weights


def trimmed_mean(block: Array, f: int) -> Array:
    """Return the mean of each column of an (updates, coordinates) block without its f smallest and f largest values.

    With f = (updates - 1) // 2 this is the median.
    """
    ordered = np.sort(block, axis=0)
    return ordered[f : len(ordered) - f].mean(axis=0, dtype=np.float64)


def coordinate_blocks(rows: Sequence[Array]) -> Iterator[tuple[slice, Array]]:
    """Yield one tensor of all updates in blocks, each as its span and an array of shape (updates, coordinates)."""
    flat = [row.reshape(-1) for row in rows]
    block_width = max(256, BLOCK_VALUES // len(rows))
    for offset in range(0, len(flat[0]), block_width):
        span = slice(offset, offset + block_width)
        block = np.stack([row[span] for row in flat])
        record_bytes_read(block.nbytes)  # so that the pages of memory-mapped updates are released in time
        yield span, block if block.dtype == np.float32 else to_float64(block)


def _delta_blocks(reference_weights: base.Arrays, updates: Updates) -> Iterator[Array]:
    """Yield update - reference for the trained tensors, in float64 blocks of shape (updates, coordinates)."""
    for name, tensor in reference_weights.items():
        if name in updates.buffers:
            continue
        for span, block in coordinate_blocks([update.weights[name] for update in updates]):
            yield block - to_float64(tensor.reshape(-1)[span])

"""k-means in which the nodes send only sums and counts.

Each node first divides its examples into groups of similar ones. A group goes to a centre as a whole, so
the sums of two rounds differ only by groups.

The first round finds one centre, the mean. Each round moves the centres to the means of their examples, and the early
rounds also split the centres whose examples lie furthest apart. So no centre ever starts from a node's example.

At first the linear layer standardises the features. Once the centres are roughly in place, it whitens the features with
the covariance around the centres.

It also divides a node's examples into groups of similar ones, which are all that the rounds of `kmeans` see of them.
"""

from __future__ import annotations

from math import ceil
from typing import Final

import numpy as np

from fog_common.disclosure import public
from fog_common.errors import OpError
from fog_learning.array_type import Array
from fog_learning.job.sums import MIN_EXAMPLES
from fog_learning.models.sums import CENTRES, LINEAR_BIAS, LINEAR_WEIGHT
from fog_learning.models.sums_outputs import linear_outputs, squared_distances
from fog_learning.strategies.base import Arrays, Updates
from fog_learning.sums.base import (
    GroupSums,
    Reader,
    SumsModel,
    batches_of,
    symmetric_matrix,
    total_sums,
    upper_triangle,
)
from fog_learning.sums.guard import guarded_sums, without_lone_values

MAX_GROUPS: Final = 64
SAMPLE_VALUES: Final = 1 << 20
"""The cuts are chosen on a sample with about this many values."""
POWER_STEPS: Final = 8


def similar_groups(read: Reader, count: int, width: int) -> Array:
    """Return the group of each example. The group that gains most is cut in two, as long as both parts are large enough."""
    rng = np.random.default_rng(0)
    sample = read(np.sort(rng.permutation(count)[: SAMPLE_VALUES // width]))
    scale = 1 / sample.std(0).clip(1e-6)
    parts = [sample * scale]
    best = [_best_cut(parts[0], rng)]
    cuts: list[tuple[int, Array, float]] = []
    while len(parts) < MAX_GROUPS:
        group = int(np.argmax([gain for gain, _, _ in best]))
        gain, direction, threshold = best[group]
        if gain <= 0:
            break
        is_beyond = parts[group] @ direction > threshold
        parts[group], new_part = parts[group][~is_beyond], parts[group][is_beyond]
        parts.append(new_part)
        best[group] = _best_cut(parts[group], rng)
        best.append(_best_cut(new_part, rng))
        cuts.append((group, direction * scale, threshold))
    groups = np.zeros(count, np.int64)
    for rows in batches_of(count, width):
        features = read(rows)
        for new_group, (group, direction, threshold) in enumerate(cuts, 1):
            groups[rows[(groups[rows] == group) & (features @ direction > threshold)]] = new_group
    return groups


def _best_cut(points: Array, rng: np.random.Generator) -> tuple[float, Array, float]:
    """Return by how much a cut across the points' main direction lowers their error, that direction, and the place."""
    centred, direction = points - points.mean(0), rng.normal(size=points.shape[1])
    for _ in range(POWER_STEPS):
        direction = centred @ direction @ centred
        direction /= max(float(np.linalg.norm(direction)), 1e-30)
    places = np.sort(centred @ direction)
    sizes = np.arange(MIN_EXAMPLES, len(places) - MIN_EXAMPLES + 1)
    sizes = sizes[places[sizes] - places[sizes - 1] > 1e-6]  # rounding must not decide on which side a point lies
    if not len(sizes):
        return 0.0, direction, 0.0
    gains = np.square(places.cumsum()[sizes - 1]) * len(places) / (sizes * (len(places) - sizes))
    size = sizes[gains.argmax()]
    return float(gains.max()), direction, float(places[size - 1 : size + 1].mean() + points.mean(0) @ direction)


SETTLING_ROUNDS: Final = 2
"""The number of rounds at the end that split no centre."""
SPLIT_STEP: Final = 1e-3
"""How far the parts of a centre start from it."""
MIN_VARIANCE: Final = 1e-6
"""The variance that a constant feature is given. It lies well above the rounding of masked sums."""
SHRINKAGE: Final = 0.001
"""The least that is added to the variance around the centres in every direction, in units of standardised features."""
FEW_EXAMPLES_SHRINKAGE: Final = 0.1
"""The share of the mean variance that is added to this, if there are only as many examples as features."""
TOLERANCE: Final = 1e-4
"""The relative error up to which sums that contradict each other are put down to rounding."""


class KMeans(SumsModel):
    """Finds the centres of the normal examples.

    `state` has the `centres` as features, the `counts` of examples that each rests on, and the most `points` that any
    round has had. For each centre that was sent, `origins` says which of these it is a part of.
    """

    def extras(self, weights: Arrays, state: Arrays) -> Arrays:
        """Return the sums of no examples.

        For each centre, they are the `nodes` that send a sum for it, the `counts` of their examples, their groups'
        `distances` from the centre, and the examples' `sums`. For the covariance, `n` counts all examples, `x` adds up
        their features, and `xx` the products of these. `examples` stays 0, and is part of stored checkpoints.
        """
        centre_count = len(weights[CENTRES])
        sums = {name: np.zeros(centre_count) for name in ("nodes", "examples", "counts", "distances")}
        sums["sums"] = np.zeros((centre_count, self.width))
        return sums | {"n": np.zeros(1), "x": np.zeros(self.width), "xx": np.zeros(self.width * (self.width + 1) // 2)}

    def summarise(self, weights: Arrays, read: Reader, targets: Array) -> GroupSums:
        # A few odd examples must not get a group, and with it a centre that calls them normal.
        read, _, _, lost_squares = without_lone_values(read, np.zeros(len(targets), np.int64))
        summary = guarded_sums(read, similar_groups(read, len(targets), self.width), is_published=True)
        # What happens now and then, such as a rare flag, must not outweigh all else. Nor may it blind its column.
        summary.products[np.diag_indices(self.width)] += lost_squares.clip(max=len(targets))
        return summary

    def local_sums(self, weights: Arrays, summary: GroupSums, weight: float = 1.0) -> Arrays:
        centres = weights[CENTRES]
        # Spare centres are copies. Rounding must not divide the groups between a centre and its copies.
        distinct = np.unique(centres, axis=0, return_index=True)[1]
        distances = squared_distances(linear_outputs(weights, summary.means), centres[distinct])
        members = (np.arange(len(centres))[:, None] == distinct[distances.argmin(1)]) * summary.counts.astype(float)
        return {
            "nodes": members.any(1).astype(float),
            "counts": members.sum(1),
            "distances": members @ distances.min(1),
            "sums": members @ summary.means,
            "n": members.sum().reshape(1),
            "x": summary.counts @ summary.means,
            "xx": upper_triangle(summary.products),
        }

    def aggregate(self, weights: Arrays, updates: Updates, state: Arrays) -> Arrays:
        sums = total_sums(updates)
        _check_counts(sums, updates.examples)
        is_used = np.rint(sums["counts"]) >= MIN_EXAMPLES
        is_used[len(state.get("origins", [0])) :] = False  # only a faulty node has points at a copy
        if not is_used.any():
            raise OpError(public(f"kmeans needs at least {MIN_EXAMPLES} training examples on one node; add examples"))
        counts = sums["counts"][is_used]
        means = sums["sums"][is_used] / counts[:, None]
        _record_centres(state, means, counts, is_used)

        covariance = Covariance(sums, means, counts)
        if not covariance.is_possible:
            raise _impossible_sums()
        if updates.round < self.rounds - SETTLING_ROUNDS:
            layer, spread = covariance.standardising_layer(), covariance.matrix
        else:
            layer, spread = covariance.whitening_layer(), None

        centre_count = len(weights[CENTRES])
        parts = np.ones(len(state["centres"]), np.int64)
        # The distances were measured from the old centres, and those from the means are smaller by the move.
        moves = np.square(linear_outputs(weights, means) - weights[CENTRES][is_used]).mean(1)
        parts[: len(means)] = _parts_by_error(
            errors=sums["distances"][is_used] - counts * moves,
            limits=np.rint(counts) // MIN_EXAMPLES,  # the most groups that it can have
            budget=self._new_centre_count(updates.round, spare=centre_count - len(parts)),
        )
        state["origins"] = np.repeat(np.arange(len(parts)), parts)
        rng = np.random.default_rng([self.seed, updates.round])
        centres = _split(linear_outputs(layer, state["centres"]), parts, spread, rng)
        return layer | {CENTRES: np.resize(centres, (centre_count, self.width))}  # the spare ones are copies

    def _new_centre_count(self, round_number: int, spare: int) -> int:
        """Return how many centres a round may add. It saves half for where the next one shows the greatest need."""
        splitting_rounds_left = self.rounds - SETTLING_ROUNDS - round_number
        if splitting_rounds_left < 0:
            return 0
        return ceil(spare / 2) if splitting_rounds_left else spare


def _record_centres(state: Arrays, means: Array, counts: Array, is_used: Array) -> None:
    """Put the round's means into `state`, followed by the earlier centres that stay.

    A centre none of whose parts had examples stays if they may be among those that this round lacks, because a node
    was absent. Otherwise they have gone to other centres, and it would hide anomalies.
    """
    point_count = counts.sum()
    if state:
        origins = state["origins"]
        stays = state["counts"] <= 2 * (state["points"][0] - point_count)
        stays[origins[is_used[: len(origins)]]] = False
        point_count = max(point_count, state["points"][0])
        means = np.vstack([means, state["centres"][stays]])
        counts = np.concatenate([counts, state["counts"][stays]])
    state.update(centres=means, counts=counts, points=np.array([point_count]))


def _parts_by_error(errors: Array, limits: Array, budget: int) -> Array:
    """Return into how many parts each centre is split.

    Each of the `budget` new centres goes to the centre that then has the largest error for each of its parts.
    """
    parts = np.ones(len(errors), np.int64)
    for _ in range(budget):
        can_split = parts < limits
        if not can_split.any():
            break
        parts[np.where(can_split, errors / parts, -np.inf).argmax()] += 1
    return parts


def _split(centres: Array, parts: Array, spread: Array | None, rng: np.random.Generator) -> Array:
    """Return the parts of each centre in turn.

    They lie closely around the centre in random directions, so they divide its points like the slices of a cake.
    With the points' covariance as `spread`, the directions lean towards those in which the points differ most.
    """
    new_centres = []
    for centre, part_count in zip(centres, parts, strict=True):
        if part_count == 1:
            new_centres.append(centre)
            continue
        steps = rng.normal(size=(part_count, len(centre)))
        steps -= steps.mean(0)
        if spread is not None:
            steps = steps @ spread @ spread
        new_centres.extend(centre + SPLIT_STEP * steps / np.linalg.norm(steps, axis=1, keepdims=True))
    return np.array(new_centres)


def _check_counts(sums: Arrays, examples: float) -> None:
    """Raise OpError unless the sums are finite, and their counts could be those of so many examples."""
    slack = 0.5 + TOLERANCE * examples
    ascending = np.stack([np.zeros_like(sums["nodes"]), sums["nodes"], sums["counts"]])
    is_possible = (
        all((abs(total) < 1e100).all() for total in sums.values())
        and (np.diff(np.rint(ascending), axis=0) >= 0).all()
        and ((sums["nodes"] > 0.5) == (sums["counts"] > 0.5)).all()
        and sums["counts"].sum() - slack <= sums["n"][0] <= examples + slack
    )
    if not is_possible:
        raise _impossible_sums()


def _impossible_sums() -> OpError:
    return OpError(
        public("the nodes' sums cannot come from any examples, so a node is faulty; run the job again without it")
    )


class Covariance:
    """The covariance of all examples, less the part that their centres explain.

    Args:
        sums: `n` counts the examples, `x` adds up their features, and `xx` the products of these.
        means: The centres, each the mean of as many examples as `counts` says.
    """

    def __init__(self, sums: Arrays, means: Array, counts: Array) -> None:
        count, width = sums["n"][0], len(sums["x"])
        self._mean = sums["x"] / count
        squares = symmetric_matrix(sums["xx"], width) / count
        total = squares - np.outer(self._mean, self._mean)
        offsets = means - self._mean
        around_centres = total - (offsets.T * counts / count) @ offsets
        self.is_possible = bool((np.diag(around_centres) >= -TOLERANCE * (1 + np.diag(squares))).all())
        self._scale = np.sqrt(np.diag(total).clip(MIN_VARIANCE))
        self.matrix: Array = around_centres / np.outer(self._scale, self._scale)
        """The covariance of the standardised features."""
        # Few examples miss some of the directions in which normal ones vary.
        mean_variance = np.diag(self.matrix).clip(0).mean()
        self.matrix[np.diag_indices(width)] += SHRINKAGE + FEW_EXAMPLES_SHRINKAGE * mean_variance * width / count

    def standardising_layer(self) -> Arrays:
        return self._layer(np.diag(1 / self._scale))

    def whitening_layer(self) -> Arrays:
        """Return the layer after which the examples vary around their centres by about 1 in every direction."""
        variances, directions = np.linalg.eigh(self.matrix)
        return self._layer(np.ascontiguousarray((directions / np.sqrt(variances.clip(SHRINKAGE))).T / self._scale))

    def _layer(self, weight: Array) -> Arrays:
        return {LINEAR_WEIGHT: weight, LINEAR_BIAS: -weight @ self._mean}

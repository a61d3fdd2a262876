"""Adds up a node's examples by group, in such a way that no single example can be read from the sums.

A group is a class, or some similar examples. Plain sums give an example away in three ways, and each has its remedy:

- A column in which it stands alone, such as a rare flag, picks it out of the products. So such values are pulled in.
- So does a combination of columns (`exposure.py`). Such an example enters the products only in a mixture with others.
- The sums of two jobs differ by the example that was added. So each example has a random weight near 1, and all the
  weights change whenever the examples do. Weights cannot hide a new direction, which each example adds while there
  are few for their features. Such sums get noise instead.

The same examples give the same sums, so repeating a job averages nothing out.
"""

from __future__ import annotations

import hashlib
from typing import Final, NamedTuple

import numpy as np

from fog_learning.array_type import Array
from fog_learning.job.sums import MIN_EXAMPLES
from fog_learning.sums.base import GroupSums, Reader, batches_of, read_all
from fog_learning.sums.exposure import TINY, exposed_rows, is_wide

MAX_DEVIATION: Final = 2.5
"""How far a value may lie from its group's median, in multiples of the fifth largest deviation in its column. One
that lies further is put at that deviation.
"""
BLUR: Final = 2.0
"""The weights or the noise move a group's sum by as much as this many examples would."""
BLUR_PER_FEATURE: Final = 0.7
"""The same for the products, in which an example stands out more, the more features it has."""
JITTER: Final = 0.4
"""The variance of the noise on each of few examples, as a share of that within the groups."""
MAX_SAMPLE: Final = 256
GROUPS_AT_ONCE: Final = 128


class PulledIn(NamedTuple):
    read: Reader
    medians: Array
    rng: np.random.Generator
    """Its numbers follow from the examples, so nobody who lacks these can repeat them."""
    lost_squares: Array
    """Roughly what each column's sum of squares has lost. It is a power of 4 or 0, and so shows no value."""


def guarded_sums(read: Reader, groups: Array, targets: int = 0, is_published: bool = False) -> GroupSums:
    """Return the sums, from a few passes over the examples.

    Args:
        groups: The group of each example, numbered from 0.
        targets: How many of the last columns are a regression's targets.
        is_published: Whether the products can be read from the model. Those of few examples then get more noise.
    """
    count, counts = len(groups), np.bincount(groups)
    read, means, rng, _ = without_lone_values(read, groups)
    width, freedom = means.shape[1], count - int(np.count_nonzero(counts))
    variances = 0 if is_wide(freedom, width) else BLUR / counts[groups] + BLUR_PER_FEATURE * width / count
    weights = 1 + np.sqrt(3 * variances).clip(max=1) * rng.uniform(-1, 1, count)
    weights *= counts[groups] / np.bincount(groups, weights)[groups]

    def residuals(rows: Array) -> Array:
        return np.asarray((read(rows) - means[groups[rows]]) * np.sqrt(weights[rows, None]))

    # So far the means are medians. Summing the differences from them loses no digits.
    totals, scatter = np.zeros_like(means), np.zeros((width, width))
    for rows in batches_of(count, width):
        part = residuals(rows)
        for block in np.split(np.arange(len(counts)), range(GROUPS_AT_ONCE, len(counts), GROUPS_AT_ONCE)):
            totals[block] += (block[:, None] == groups[rows]) * np.sqrt(weights[rows]) @ part
        scatter += part.T @ part
    offsets = totals / counts.clip(1)[:, None]
    means = means + offsets
    scatter -= totals.T @ offsets
    scale = 1 / np.sqrt(scatter.diagonal().clip(TINY))
    is_exposed = exposed_rows(residuals, scatter, scale, 1 - weights / counts[groups], freedom)

    read_residuals: Reader = residuals
    if is_wide(freedom, width):
        x = read_all(residuals, count, width)
        spread = np.sqrt(scatter.diagonal().clip(0) / max(1, freedom))
        # Made-up rows vary as the real ones do, and leave their span about as far as a new one would.
        novelty = _novelty(x[:: max(1, count // MAX_SAMPLE)] * scale)
        noise = rng.normal(size=(len(counts) + targets, count)) @ x / np.sqrt(count)
        noise = np.sqrt(BLUR) * (noise + rng.normal(size=noise.shape) * spread * np.sqrt(novelty))
        means = means + noise[targets:] / counts.clip(1)[:, None]
        if targets:
            x[:, :-targets] += x[:, -targets:] * scale[-targets:] @ noise[:targets, :-targets] / np.sqrt(count)
        else:
            jitter = JITTER * (1 if is_published else novelty)
            for rows in batches_of(count, width):
                x[rows] += rng.normal(size=(len(rows), width)) * spread * np.sqrt(jitter * freedom / count)
            x /= np.sqrt(1 + jitter)
        read_residuals = x.__getitem__
        np.matmul(x.T, x, out=scatter)

    # Other examples fill the last mixture up.
    mixed = np.lexsort((rng.random(count), ~is_exposed))[: -(-is_exposed.sum() // MIN_EXAMPLES) * MIN_EXAMPLES]
    mixtures = [
        _mixture(read_residuals(rows), scale)
        for rows in (np.array_split(mixed, len(mixed) // MIN_EXAMPLES) if len(mixed) else ())
    ]
    for rows in batches_of(len(mixed), width):
        part = read_residuals(mixed[rows])
        scatter -= part.T @ part
    if not is_wide(freedom, width) and (is_small := (counts > 0) & (counts < MIN_EXAMPLES)).any():
        # Under a mask a class may have a single example here, which no weight can hide.
        x = residuals(rng.permutation(count)[:MAX_SAMPLE])
        noise = rng.normal(size=(is_small.sum(), len(x))) @ x * np.sqrt(BLUR / len(x))
        means[is_small] += noise / counts[is_small, None]
    factors = np.vstack([means * np.sqrt(counts[:, None]), *mixtures])
    scatter += factors.T @ factors
    return GroupSums(counts, means, scatter, count - max(0, len(mixed) * freedom / count - len(mixtures)))


def without_lone_values(read: Reader, groups: Array) -> PulledIn:
    def median(rows: Array) -> Array:
        return np.asarray(np.median(read(rows[:: max(1, len(rows) // (2 * MIN_EXAMPLES - 1))]), 0))

    overall = median(np.arange(len(groups)))
    members = (np.flatnonzero(groups == group) for group in range(groups.max() + 1))
    # Only under a mask can a group be so small that its median is one of its examples, or lies between two.
    medians = np.array([median(rows) if len(rows) > 2 else overall for rows in members])
    rank = min(MIN_EXAMPLES, (len(groups) + 1) // 2)
    largest, digest = np.zeros((rank, len(overall))), hashlib.sha256(groups.astype(np.int64).tobytes())
    for rows in batches_of(len(groups), len(overall)):
        features = read(rows)
        digest.update(features.astype(np.float32).tobytes())  # without the last digits, in which processors differ
        largest = np.partition(np.vstack([largest, abs(features - medians[groups[rows]])]), -rank, 0)[-rank:]

    def read_pulled_in(rows: Array) -> Array:
        features, usual = read(rows), medians[groups[rows]]
        is_lone = abs(features - usual) > MAX_DEVIATION * largest[0]
        return (
            np.where(is_lone, usual + np.copysign(largest[0], features - usual), features)
            if is_lone.any()
            else features
        )

    lost = np.square(largest * (largest > MAX_DEVIATION * largest[0])).sum(0)
    rounded = (lost > 0) * 4.0 ** np.rint(np.log2(lost.clip(TINY)) / 2)
    return PulledIn(read_pulled_in, medians, np.random.default_rng(list(digest.digest())), rounded)


def _novelty(x: Array) -> float:
    """Estimate which share of a row lies outside the span of the others. It is near 1 for independent columns."""
    variances = np.square(np.linalg.svd(x, compute_uv=False))
    return float(np.median(variances) / max(variances.mean(), TINY))


def _mixture(parts: Array, scale: Array) -> Array:
    """Add the parts up with alternating signs, so that the products of the sum are on average those of the parts."""
    lengths = np.linalg.norm(parts * scale, axis=1).clip(TINY)
    factors = (np.median(lengths) / lengths).clip(max=1)  # no part may outweigh the others
    return np.asarray(np.resize([1, -1], len(parts)) * factors @ parts)

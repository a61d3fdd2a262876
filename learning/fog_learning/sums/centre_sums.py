"""Adds up one node's points around their nearest centres, and holds back the sums of too few examples.

A point is the features of an example, or of one patch of a photo.
"""

from __future__ import annotations

import numpy as np

from fog_learning.models.sums import CENTRES
from fog_learning.models.sums_outputs import linear_outputs, squared_distances
from fog_learning.strategies.base import Arrays
from fog_learning.sums.base import Array


class CentreSums:
    """The sums of one pass over a node's examples. Its memory does not grow with their number."""

    def __init__(self, weights: Arrays, min_examples: int) -> None:
        self._weights = weights
        self._min_examples = min_examples
        centres = weights[CENTRES]
        # Spare centres are copies. Rounding must not divide the points between a centre and its copies.
        self._distinct = np.unique(centres, axis=0, return_index=True)[1]
        self._examples = np.zeros(len(centres))
        self._counts = np.zeros(len(centres))
        self._distances = np.zeros(len(centres))
        self._sums = np.zeros(centres.shape)
        self._rare_examples = np.zeros((0, len(centres)), bool)
        """For each example with a point at a centre of too few examples, the centres at which it has points."""

    def add(self, features: Array) -> None:
        """Add a batch with the shape (examples, features) or (examples, patches, features)."""
        centre_count, width = self._weights[CENTRES].shape
        points = features.reshape(-1, width)
        distances = squared_distances(linear_outputs(self._weights, points), self._weights[CENTRES][self._distinct])
        nearest = self._distinct[distances.argmin(1)]
        self._counts += np.bincount(nearest, minlength=centre_count)
        self._distances += np.bincount(nearest, distances.min(1), centre_count)
        order = nearest.argsort(kind="stable")
        reached, starts = np.unique(nearest[order], return_index=True)
        self._sums[reached] += np.add.reduceat(points[order], starts)

        has_point = np.zeros((len(features), centre_count), bool)
        np.put_along_axis(has_point, nearest.reshape(len(features), -1), True, 1)
        self._examples += has_point.sum(0)
        candidates = np.vstack([self._rare_examples, has_point])
        self._rare_examples = candidates[candidates[:, self._examples < self._min_examples].any(1)]

    def sendable(self) -> Arrays:
        """Return the sums for each centre, which are 0 for a centre of too few examples.

        The server knows the node's total, and can subtract what it is sent. So if all the centres that are left out
        have too few examples even together, their points are added to the nearest centres that are sent.
        """
        is_sent = self._examples >= self._min_examples
        counts = self._counts * is_sent
        sums = self._sums * is_sent[:, None]
        if is_sent.any() and len(self._rare_examples) < self._min_examples:
            sent = np.flatnonzero(is_sent)
            for centre in np.flatnonzero((self._counts > 0) & ~is_sent):
                mean = linear_outputs(self._weights, np.asarray(self._sums[centre] / self._counts[centre]))
                nearest = sent[squared_distances(mean, self._weights[CENTRES][sent]).argmin()]
                counts[nearest] += self._counts[centre]
                sums[nearest] += self._sums[centre]
        return {
            "nodes": is_sent.astype(np.float64),
            "examples": self._examples * is_sent,
            "counts": counts,
            "distances": self._distances * is_sent,
            "sums": sums,
        }

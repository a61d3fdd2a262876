"""A Gaussian with a mean for each place in the picture, and one covariance that all places share.

The means notice what is missing or misplaced. The covariance rests on all patches, so a few dozen photos are enough,
and it learns what changes when a part lies differently. Both follow from sums. A distance is a score before it is
divided by the threshold.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, NamedTuple

import numpy as np

from fog_learning.array_type import Array
from fog_learning.models.photo_baseline import Scene
from fog_learning.sums.baseline.photos.outputs import photo_score

SHRINKAGE: Final = 0.5
"""This share of the mean variance is added to each. Less suits turned parts, but learns more of a misfiled defect."""
MIN_VARIANCE: Final = 0.01
"""Of a patch, whose length is 1. Copies of one photo must not make a camera's noise a defect."""
SPREADS: Final = 1.75
MIN_MARGIN, MAX_MARGIN = 1.12, 1.28
"""A threshold lies SPREADS interquartile ranges above the upper quartile. A few dozen photos give that range only
roughly, so it is kept between these multiples of the quartile, unless that is less than half a range.
"""
BIN_EDGES: Final = np.geomspace(0.1, 100, 2048)
"""The upper edges of a histogram of distances. The last bin also takes all that are larger."""


class PlaceSums(NamedTuple):
    photos: int
    totals: Array
    products: Array

    def without(self, part: PlaceSums) -> PlaceSums:
        return PlaceSums(self.photos - part.photos, self.totals - part.totals, self.products - part.products)


def sums_of(photos: Iterable[Array]) -> PlaceSums:
    """Take the patches of at least one photo."""
    count, totals, products = 0, np.zeros(()), np.zeros(())
    for patches in photos:
        count, totals, products = (
            count + 1,
            totals + patches.astype(float),
            products + (patches.T @ patches).astype(float),
        )
    return PlaceSums(count, totals, products)


class PlaceModel:
    """Raises LinAlgError for sums that no photos have."""

    def __init__(self, sums: PlaceSums) -> None:
        self.photos = sums.photos
        means = sums.totals / sums.photos
        places, width = means.shape
        covariance = (sums.products / sums.photos - means.T @ means) / places
        covariance += SHRINKAGE * max(covariance.trace(), MIN_VARIANCE) / width * np.eye(width)
        self.means = means.astype(np.float32)
        self._whitening = np.linalg.inv(np.linalg.cholesky(covariance)).T.astype(np.float32)

    def distance(self, patches: Array) -> float:
        return photo_score(np.square((patches - self.means) @ self._whitening).mean(1))

    def held_out_distance(self, patches: Array, blurred: Array) -> float:
        """Return the distance of a photo that is in the sums as `blurred`, as if it were not."""
        summed = (blurred - self.means) @ self._whitening
        whitened = (patches - self.means) @ self._whitening + summed / (self.photos - 1)
        places, width = whitened.shape
        others = np.eye(width) - summed.T @ summed / (places * (self.photos - 1))
        distances = np.abs((whitened.T * np.linalg.solve(others, whitened.T)).mean(0))
        return photo_score(distances) * (self.photos - 1) / self.photos

    def scene(self, threshold: float, example: str = "") -> Scene:
        whitening = self._whitening / np.sqrt(threshold * len(self._whitening))
        return Scene(
            self.means.astype("<f2").tobytes(), whitening.astype("<f2").tobytes(), self.photos, threshold, example
        )


def histogram_of(distances: Iterable[float]) -> Array:
    return np.bincount(np.searchsorted(BIN_EDGES[:-1], [*distances]), minlength=len(BIN_EDGES)).astype(float)


def threshold_of(histogram: Array) -> float:
    """It comes from quartiles, which a few odd photos cannot move. It is a bin's edge, so histograms count alarms exactly."""
    low, high = np.interp(np.array([0.25, 0.75]) * (histogram.sum() - 1), *_ranks_and_edges(histogram))
    threshold = max(
        np.clip(high + SPREADS * (high - low), MIN_MARGIN * high, MAX_MARGIN * high), high + (high - low) / 2
    )
    return float(BIN_EDGES[abs(BIN_EDGES[:-1] - threshold).argmin()])


def _ranks_and_edges(histogram: Array) -> tuple[Array, Array]:
    """Return the first and the last rank in each bin that is not empty, each with the bin's edge."""
    counts = histogram[histogram > 0]
    ends = counts.cumsum()
    return np.column_stack([ends - counts, ends - 1]).ravel(), BIN_EDGES[histogram > 0].repeat(2)

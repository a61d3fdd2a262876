"""Fits one camera's own baseline on its node. It reads the photos several times, and holds only one at a time.

It also divides a camera's photos into scenes, such as two products on one line. One baseline for both would hide defects.

The photos are first put into many small groups, which are merged until only clear gaps remain.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Final

import numpy as np

from fog_learning.array_type import Array
from fog_learning.models.photo_baseline import MAX_CAMERA_SCENES, MAX_NAMED_PHOTOS, Scene, Tally, UnusualPhoto
from fog_learning.sums.baseline.photos.blurring import blurring_reader
from fog_learning.sums.baseline.photos.outputs import SceneScorer
from fog_learning.sums.baseline.photos.places import (
    BIN_EDGES,
    PlaceModel,
    PlaceSums,
    histogram_of,
    sums_of,
    threshold_of,
)

FIRST_GROUPS: Final = 32
MIN_GAP, GAP_VARIANCES = 0.05, 3
"""Two groups stay apart if the squared distance of their centres exceeds the first plus so many times their variances."""
MIN_PHOTOS, MIN_SHARE = 10, 0.05
MAX_STRAY_SHARE: Final = 0.25


def scene_rows(points: Array) -> list[Array]:
    """Take each photo's mean patch, and return the rows of each scene. A few photos of something else are in none."""
    groups = _small_groups(points)
    while len(groups) > 1:
        centres = np.array([points[rows].mean(0) for rows in groups])
        variances = np.array([points[rows].var(0).sum() for rows in groups])
        gaps = np.square(centres[:, None] - centres).sum(2) / (
            MIN_GAP + GAP_VARIANCES * (variances[:, None] + variances)
        )
        np.fill_diagonal(gaps, np.inf)
        if gaps.min() > 1:
            break
        first, second = sorted(divmod(int(gaps.argmin()), len(groups)))
        groups[first] = np.union1d(groups[first], groups.pop(second))
    largest = sorted(groups, key=len, reverse=True)[:MAX_CAMERA_SCENES]
    scenes = [rows for rows in largest if len(rows) >= max(MIN_PHOTOS, MIN_SHARE * len(points))]
    return scenes if sum(map(len, scenes)) >= (1 - MAX_STRAY_SHARE) * len(points) else [np.arange(len(points))]


def _small_groups(points: Array) -> list[Array]:
    """Each group forms around the point that lies furthest from all earlier ones."""
    numbers, nearest = np.zeros(len(points), int), np.full(len(points), np.inf)
    for number in range(FIRST_GROUPS):
        distances = np.square(points - points[nearest.argmax()]).sum(1)
        numbers[distances < nearest] = number
        nearest = np.minimum(nearest, distances)
    return [np.flatnonzero(numbers == number) for number in np.unique(numbers)]


OUTLIER_SCORE: Final = 1.5
"""A photo with a higher score is not learned, if there are at least MIN_PHOTOS_FOR_OUTLIERS."""
MIN_PHOTOS_FOR_OUTLIERS: Final = 15
RUNS: Final = 5
RUN_ALLOWANCE: Final = 1.1
"""Leaving out a run of photos raises the distances up to this factor, even if neighbours are no more alike than others."""
ENOUGH_PHOTOS: Final = 30
"""With so many, a camera always has its own baseline."""


@dataclass(frozen=True)
class Photos:
    """Some rows of a data set. Iterating reads the patches of each."""

    read: Callable[[int], Array]
    all_files: Sequence[str]
    rows: Array

    def __len__(self) -> int:
        return len(self.rows)

    def __iter__(self) -> Iterator[Array]:
        return map(self.read, self.rows.tolist())

    def __getitem__(self, index: Array | slice) -> Photos:
        return Photos(self.read, self.all_files, self.rows[index])

    def file(self, index: int) -> str:
        return self.all_files[int(self.rows[index])]

    def blurred(self) -> Photos:
        return replace(self, read=blurring_reader(self.read, self.rows.tolist()))


class CameraFit:
    """`scores` has one for each photo, from a baseline without it. `blurred` has the learned ones as they were summed."""

    def __init__(self, photos: Photos) -> None:
        self._photos = photos
        self.is_learned = np.zeros(len(photos), bool)
        self.scores = np.zeros(len(photos))
        self._readers: dict[int, Callable[[int], Array]] = {}
        self.scenes = tuple(map(self._fit, scene_rows(np.array([patches.mean(0) for patches in photos]))))
        self.blurred = replace(photos[self.is_learned], read=lambda row: self._readers[row](row))
        self.scorer = SceneScorer(self.scenes)
        self.scores[~self.is_learned] = [*map(self.scorer.score, photos[~self.is_learned])]

    def _fit(self, rows: Array, may_leave_out: bool = True) -> Scene:
        photos = self._photos[rows]
        sums = sums_of(photos)
        model = PlaceModel(sums)
        distances = np.array([*map(model.held_out_distance, photos, photos)])
        threshold = threshold_of(histogram_of(distances))
        if (from_runs := _threshold_from_runs(photos, sums)) > RUN_ALLOWANCE * threshold:
            threshold = from_runs
        is_usual = distances <= OUTLIER_SCORE * threshold
        if may_leave_out and len(rows) >= MIN_PHOTOS_FOR_OUTLIERS and not is_usual.all():
            return self._fit(rows[is_usual], may_leave_out=False)
        self.is_learned[rows], self.scores[rows] = True, distances / threshold
        # The threshold is carried over to the blurred photos' model, so that their noise does not move its quartiles.
        blurred = photos.blurred()
        model = PlaceModel(sums_of(blurred))
        new, old = np.maximum([[*map(model.held_out_distance, photos, blurred)], distances], BIN_EDGES[0])
        threshold *= float(np.median(new / old))
        self._readers |= dict.fromkeys(photos.rows.tolist(), blurred.read)
        return model.scene(threshold, photos.file(int(distances.argmin())))

    def is_better_than(self, pooled: PlaceModel) -> bool:
        """With few photos, it is so only if the camera's own means predict them better than those of the fleet."""
        photos = self._photos[self.is_learned]
        if len(photos) >= min(ENOUGH_PHOTOS, pooled.photos) or len(self.scenes) > 1:
            return True
        own_error, pooled_error = (
            sum(np.square(patches - means).sum() for patches in photos) * (count / (count - 1)) ** 2
            for means, count in ((self.scorer.means[0], len(photos)), (pooled.means, pooled.photos))
        )
        return bool(own_error < pooled_error)


def _threshold_from_runs(photos: Photos, sums: PlaceSums) -> float:
    """A video has many frames of each part, so only a whole run of consecutive photos is new to the others."""
    distances: list[float] = []
    for rows in np.array_split(np.arange(len(photos)), RUNS):
        distances += map(PlaceModel(sums.without(sums_of(photos[rows]))).distance, photos[rows])
    return threshold_of(histogram_of(distances))


def tally_of(scores: Iterable[float]) -> Tally:
    values = np.array([*scores])
    return Tally(len(values), int((values > 1).sum()), float(values.sum()))


def most_unusual(photos: Photos, scores: Array) -> tuple[UnusualPhoto, ...]:
    return tuple(UnusualPhoto(photos.file(row), float(scores[row])) for row in np.argsort(-scores)[:MAX_NAMED_PHOTOS])

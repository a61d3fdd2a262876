"""Divides a camera's photos into scenes, such as two products on one line. One baseline for both would hide defects.

The photos are first put into many small groups, which are merged until only clear gaps remain.
"""

from __future__ import annotations

from typing import Final

import numpy as np

from fog_learning.array_type import Array
from fog_learning.models.photo_baseline import MAX_CAMERA_SCENES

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

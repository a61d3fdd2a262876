"""Turns the photos of an alarm that was normal into a further scene of a camera.

A few photos cannot give a baseline. So the new scene is a known one, moved towards them, and widened only in the
directions in which they differ from each other, and only as far as they need. Fewer than MIN_EXAMPLES
different photos only give one shift and one widening for all places, which hold no picture.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import numpy as np

from fog_learning.array_type import Array
from fog_learning.job.sums import MIN_EXAMPLES
from fog_learning.models.photo_baseline import SCORED_PATCHES, Scene
from fog_learning.sums.baseline.photos.blurring import blurring_reader
from fog_learning.sums.baseline.photos.outputs import SceneScorer, photo_score

MAX_SCORE, STILL_SCORE = 0.95, 0.85
"""Of a taught photo, so that it stays normal with a camera's noise. That counts for more in a still scene."""
STILL_PEAK: Final = 2.0
"""Only a still scene is so narrow that a new light scores this much after the shift."""
UNSEEN_QUANTILE, UNSEEN_SCORE = 0.75, 0.9
"""Photos like the taught ones are to score like those of a trained baseline."""
WIDENINGS: Final = np.append(0, np.geomspace(1, 1e6, 121))
STILL_DISTANCE, MOMENT_S = 0.5, 60.0
"""Frames count as one photo if their worst patches are this near, by squared distance, and so are their times. With
DINOv2, a camera's noise gives up to 0.4, and another part 0.7 or more.
"""
MAX_PEAK: Final = 8.0
"""In a new light, a photo scores up to 7 times as much as its median patch. More is a thing, and as much widening at all
places would hide defects.
"""


def moved_scene(
    known: Scene, photos: Array, threshold: float, known_photos: int = 1, times: Sequence[float] = ()
) -> Scene:
    """Take patches with the shape (photos, places, features). The known means count as `known_photos` photos."""
    scorer = SceneScorer([known])
    offsets, whitening = photos - scorer.means[0], scorer.whitenings[0].astype(np.float32)
    rows = _different_rows(photos, times or [0.0] * len(photos))
    if len(rows) < MIN_EXAMPLES:
        shift = offsets.mean((0, 1)) / known_photos
        scores = np.square((offsets - shift) @ whitening).sum(2) / threshold
        peak = min(max(map(photo_score, scores)), MAX_PEAK * np.median(scores))
        is_still = len(rows) < len(photos) or peak > STILL_PEAK
        whitening = whitening / np.sqrt(max(1, peak / (STILL_SCORE if is_still else MAX_SCORE)))
    else:
        shift, whitening = _moved_by_place(offsets[rows], whitening, threshold, known_photos)
    means = (scorer.means[0] + shift).astype("<f2")
    return Scene(means.tobytes(), whitening.astype("<f2").tobytes(), len(rows) + known_photos - 1, known.threshold)


def _different_rows(photos: Array, times: Sequence[float]) -> list[int]:
    rows: list[int] = []
    for row, patches in enumerate(photos):
        recent = (photos[other] for other in rows if abs(times[other] - times[row]) < MOMENT_S)
        if all(photo_score(np.square(patches - other).sum(1)) > STILL_DISTANCE for other in recent):
            rows.append(row)
    return rows


def _moved_by_place(offsets: Array, whitening: Array, threshold: float, known_photos: int) -> tuple[Array, Array]:
    count = len(offsets)
    blurred = np.array([*map(blurring_reader(offsets.__getitem__, range(count)), range(count))])
    # A change of light moves all places alike.
    common = blurred.mean((0, 1)) * (known_photos == 1)
    totals = (blurred - common).sum(0)
    shift = common + totals / (count + known_photos)
    seen = (blurred - shift) @ whitening
    variances, axes = np.linalg.eigh(np.einsum("npi,npj->ij", seen, seen, optimize=True) / seen[..., 0].size)
    factors = 1 / (1 + np.outer(variances.clip(0), WIDENINGS)).astype(np.float32)
    scores = np.square((offsets - shift) @ whitening @ axes) @ factors
    scores = np.sort(scores, 1)[:, -SCORED_PATCHES:].mean(1) / threshold
    scores = scores[scores[:, 0] <= 2 * np.median(scores[:, 0])]  # what was blurred away stays unusual
    # Without a photo in the means, it would lie so much further from them.
    unseen = np.quantile(scores, UNSEEN_QUANTILE, 0) * ((count + known_photos) / (count + known_photos - 1)) ** 2
    is_too_narrow = (scores.max(0) > MAX_SCORE) | (unseen > UNSEEN_SCORE)
    return shift, whitening @ (axes * np.sqrt(factors[:, is_too_narrow[:-1].sum()])) @ axes.T

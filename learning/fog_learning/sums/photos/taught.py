"""Turns the photos of an alarm that was normal into a further scene of a camera.

A few photos cannot give a baseline. So the new scene is a known one, moved towards them, and widened only in the
directions in which they differ from each other, and only as far as they need.
"""

from __future__ import annotations

from typing import Final

import numpy as np

from fog_learning.models.photo_baseline import SCORED_PATCHES, Scene
from fog_learning.models.photo_baseline_outputs import SceneScorer
from fog_learning.sums.base import Array

MAX_SCORE: Final = 0.8
"""Of a taught photo, so that it stays normal with a camera's noise."""
UNSEEN_QUANTILE, UNSEEN_SCORE = 0.75, 0.9
"""Photos like the taught ones are to score like those of a trained baseline."""
WIDENINGS: Final = np.append(0, np.geomspace(1, 1e6, 121))


def moved_scene(known: Scene, photos: Array, threshold: float, known_photos: int = 1) -> Scene:
    """Take patches with the shape (photos, places, features). The known means count as `known_photos` photos."""
    scorer, count = SceneScorer([known]), len(photos)
    offsets, whitening = photos - scorer.means[0], scorer.whitenings[0].astype(np.float32)
    # A change of light moves all places alike, and even one photo shows that well.
    common = offsets.mean((0, 1)) * (known_photos == 1)
    totals = (offsets - common).sum(0)
    shift = common + totals / (count + known_photos)
    seen = (offsets - shift) @ whitening
    variances, axes = np.linalg.eigh(np.einsum("npi,npj->ij", seen, seen, optimize=True) / seen[..., 0].size)
    factors = 1 / (1 + np.outer(variances.clip(0), WIDENINGS)).astype(np.float32)
    scores = np.sort(np.square(seen @ axes) @ factors, 1)[:, -SCORED_PATCHES:].mean(1) / threshold
    # Without a photo in the means, it would lie so much further from them.
    unseen = np.quantile(scores, UNSEEN_QUANTILE, 0) * ((count + known_photos) / (count + known_photos - 1)) ** 2
    is_too_narrow = (scores.max(0) > MAX_SCORE) | ((unseen > UNSEEN_SCORE) & (count > 1))
    whitening = whitening @ (axes * np.sqrt(factors[:, is_too_narrow[:-1].sum()])) @ axes.T
    means = (scorer.means[0] + shift).astype("<f2")
    return Scene(means.tobytes(), whitening.astype("<f2").tobytes(), count + known_photos - 1, known.threshold)

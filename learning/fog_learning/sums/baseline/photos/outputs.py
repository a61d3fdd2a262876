"""The forward pass of the model `baseline` for photos, with numpy. `patches` are one photo's (places, features)."""

from __future__ import annotations

from collections.abc import Sequence
from math import isqrt

import numpy as np

from fog_learning.array_type import Array
from fog_learning.models.photo_baseline import SCORED_PATCHES, Scene


def patches_of(features: Array) -> Array:
    """Take a base's (features, rows, columns) for one photo."""
    return np.asarray(features.reshape(len(features), -1).T, np.float32)


def photo_score(patch_scores: Array) -> float:
    return float(np.sort(patch_scores)[-SCORED_PATCHES:].mean())


class SceneScorer:
    def __init__(self, scenes: Sequence[Scene]) -> None:
        width = isqrt(len(scenes[0].whitening) // 2)
        self.means = np.array([np.frombuffer(each.means, "<f2").reshape(-1, width) for each in scenes], np.float32)
        self.whitenings = np.array([np.frombuffer(each.whitening, "<f2").reshape(-1, width) for each in scenes])

    def nearest(self, patches: Array) -> int:
        return int(np.argmin([np.square(patches - means).sum() for means in self.means]))

    def patch_scores(self, patches: Array) -> Array:
        nearest = self.nearest(patches)
        return np.asarray(
            np.square((patches - self.means[nearest]) @ self.whitenings[nearest].astype(np.float32)).sum(1)
        )

    def score(self, patches: Array) -> float:
        return photo_score(self.patch_scores(patches))

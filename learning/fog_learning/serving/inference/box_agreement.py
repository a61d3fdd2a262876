"""Measures how far two versions of a detector agree on a photo, for the shadow comparison of a rollout."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import numpy as np

from fog_learning.models.boxes import overlaps
from fog_learning.serving.inference.photo_answers import Box

MIN_OVERLAP: Final = 0.5
"""Two boxes of one class with at least this intersection over union show the same object, as for mAP50."""


def box_agreement(old: Sequence[Box], new: Sequence[Box]) -> float:
    """Return the fraction of both versions' boxes that have a partner in the other. It is 1 if neither has a box."""
    if not (old and new):
        return float(not old and not new)
    overlap = overlaps(np.array([box.edges for box in old]), np.array([box.edges for box in new]))
    overlap *= np.array([[first.name == second.name for second in new] for first in old])
    pairs = 0
    for candidates in overlap:
        partner = candidates.argmax()
        if candidates[partner] >= MIN_OVERLAP:
            overlap[:, partner] = 0
            pairs += 1
    return 2 * pairs / (len(old) + len(new))

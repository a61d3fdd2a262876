"""Sums without the guard, as a reference for the models from sums."""

from __future__ import annotations

import numpy as np

from fog_learning.sums.base import GroupSums


def plain_sums(x: np.ndarray, y: np.ndarray) -> GroupSums:
    """`y` holds classes, or the targets of a regression as (examples, outputs)."""
    if y.dtype.kind == "f":
        x, y = np.hstack([x, y]), np.zeros(len(y), int)
    counts = np.bincount(y)
    return GroupSums(counts, np.eye(len(counts))[y].T @ x / counts.clip(1)[:, None], x.T @ x, len(x))

"""Hold out whole recordings, because the clips of one recording sound alike and would make a test too easy."""

from __future__ import annotations

import numpy as np

from fog_learning.array_type import Array
from fog_learning.data.base import Dataset
from fog_learning.data.random_streams import stream


def split_by_recording(dataset: Dataset, rows: Array, fraction: float) -> tuple[Array, Array] | None:
    """Divide these training rows, and return the sorted rows that train and those that are held out.

    About `fraction` of each class is held out. Returns None if the rows are not clips of longer recordings, or if they
    are too few to divide.
    """
    if dataset.sound is None or dataset.groups is None:
        return None
    rows = np.sort(rows)
    classes = dataset.train_y[rows] if dataset.train_y.dtype.kind == "i" else np.zeros(len(rows))
    recordings = dataset.groups[rows]
    rng = stream("split", dataset.name)
    is_held_out = np.zeros(len(rows), bool)
    for label in np.unique(classes):
        is_held_out[classes == label] = _choose_clips(recordings[classes == label], fraction, rng)
    return (rows[~is_held_out], rows[is_held_out]) if is_held_out.any() else None


def _choose_clips(recordings: Array, fraction: float, rng: np.random.RandomState) -> Array:
    """Return which clips of one class are held out, given the recording of each. At least one is left for training."""
    clip_count = len(recordings)
    wanted = fraction * clip_count
    numbers, sizes = np.unique(recordings, return_counts=True)
    if len(numbers) == 1:  # the only recording must train, so its end is held out
        return np.arange(clip_count) >= max(1, clip_count - max(1, round(wanted)))
    chosen: list[int] = []
    chosen_clips = 0
    for index in rng.permutation(len(numbers)):
        comes_closer = chosen_clips + sizes[index] / 2 < wanted
        if comes_closer and len(chosen) < len(numbers) - 1:
            chosen.append(numbers[index])
            chosen_clips += sizes[index]
    return np.isin(recordings, chosen or numbers[sizes.argmin()])

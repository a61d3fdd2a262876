"""Hold out the latest windows of a time series, so that no row is in both parts. Pure."""

from __future__ import annotations

from collections import defaultdict
from typing import Any

import numpy as np

from fog_learning.data.base import DataError, Dataset

Array = np.ndarray[Any, Any]


def split_by_time(spans: Array, y: Array, fraction: float) -> tuple[Array, Array]:
    """Divide windows into those that train and those that are held out. Windows that share a row with a held-out one are in neither part.

    The latest windows of each class in each group are held out, since a recording often has one class after another. Where these are too few to
    be divided, as with one short recording per group, the last groups of the class are held out whole.

    Args:
        spans: As `Dataset.train_spans`.
        y: The class of each window, or numbers to be learned.
        fraction: Of the windows that are held out.

    Returns:
        Sorted (training windows, held-out windows). At least one trains, and one is held out unless all overlap.
    """
    groups, first, end = spans.T
    classes = y if y.dtype.kind == "i" else np.zeros(len(y), np.int64)
    order = np.lexsort((first, groups, classes))
    held, short = np.zeros(len(y), bool), defaultdict(list)
    for alike in np.split(order, np.flatnonzero((np.diff(groups[order]) != 0) | (np.diff(classes[order]) != 0)) + 1):
        count = round(fraction * len(alike))
        if count and end[alike[0]] <= first[alike[-count]]:
            held[alike[-count:]] = True
        else:
            short[classes[alike[0]]].append(alike)
    for several in short.values():
        for alike in several[len(several) - min(len(several) - 1, round(fraction * len(several))) :]:
            held[alike] = True
    for chosen in (held, first == first.max()):
        if chosen.any() and len(train := _apart(first, end, chosen)):
            return train, np.flatnonzero(chosen)
    return np.arange(len(y)), np.arange(0)


def slot_by_time(dataset: Dataset, own: Array, fraction: float) -> tuple[Array, Array]:
    """Divide a slot's part of the training windows. The cut is that of the whole set, so that no slot trains on rows that another holds out.

    Raises:
        DataError: None of the slot's windows trains.
    """
    assert dataset.train_spans is not None
    train, held = (np.intersect1d(own, part, assume_unique=True) for part in split_by_time(dataset.train_spans, dataset.train_y, fraction))
    if not len(train):
        raise DataError(
            f"data set {dataset.name}: all {len(own)} windows of a node are held out or overlap one that is; use fewer nodes, another "
            "data.partition, or a lower evaluation.holdout",
            "all windows of a node are held out or overlap one that is; use fewer nodes, or a lower evaluation.holdout",
        )
    return train, held


def _apart(first: Array, end: Array, held: Array) -> Array:
    """Find the windows that share no row with a held-out one."""
    begun, ended = np.searchsorted(np.sort(first[held]), end), np.searchsorted(np.sort(end[held]), first, "right")
    return np.flatnonzero(begun == ended)

"""Hold out the latest windows of a time series, so that no row is used for both training and testing."""

from __future__ import annotations

from collections import defaultdict

import numpy as np

from fog_learning.array_type import Array
from fog_learning.data.base import DataError, Dataset


def split_by_time(spans: Array, y: Array, fraction: float) -> tuple[Array, Array]:
    """Split windows into training and held-out ones. Windows that overlap a held-out one are in neither part.

    The latest windows of each class in each group are held out, since a recording often has one class after another. If
    there are too few to divide, as with one short recording per group, the last groups of the class are held out
    entirely.

    Args:
        spans: The group, first row and exclusive end row of each window, with shape (windows, 3). Rows are numbered
            across all groups, so windows of different groups never overlap.
        y: The class or the regression targets of each window.
        fraction: The share of the windows to hold out.

    Returns:
        The sorted indices of the training and of the held-out windows. There is at least one training window, and at
            least one held-out window unless all overlap.
    """
    groups, first, end = spans.T
    classes = y if y.dtype.kind == "i" else np.zeros(len(y), np.int64)
    order = np.lexsort((first, groups, classes))
    held_out = np.zeros(len(y), bool)
    short_groups_by_class = defaultdict(list)
    group_or_class_changes = (np.diff(groups[order]) != 0) | (np.diff(classes[order]) != 0)
    for group_windows in np.split(order, np.flatnonzero(group_or_class_changes) + 1):
        count = round(fraction * len(group_windows))
        if count and end[group_windows[0]] <= first[group_windows[-count]]:
            held_out[group_windows[-count:]] = True
        else:
            short_groups_by_class[classes[group_windows[0]]].append(group_windows)
    for short_groups in short_groups_by_class.values():
        held_out_count = min(len(short_groups) - 1, round(fraction * len(short_groups)))
        for group_windows in short_groups[len(short_groups) - held_out_count :]:
            held_out[group_windows] = True
    # If that holds out nothing, or leaves nothing to train on, hold out only the very last window.
    for candidate_mask in (held_out, first == first.max()):
        if not candidate_mask.any():
            continue
        train = _non_overlapping_windows(first, end, candidate_mask)
        if len(train):
            return train, np.flatnonzero(candidate_mask)
    return np.arange(len(y)), np.arange(0)


def split_slot_by_time(dataset: Dataset, slot_windows: Array, fraction: float) -> tuple[Array, Array]:
    """Split the windows of one slot (one node's part of the training data) into training and held-out ones.

    The split is that of the full data set, so that no slot trains on rows that another holds out.

    Raises:
        DataError: None of the slot's windows is left for training.
    """
    assert dataset.train_spans is not None
    train, held_out = (
        np.intersect1d(slot_windows, part, assume_unique=True)
        for part in split_by_time(dataset.train_spans, dataset.train_y, fraction)
    )
    if not len(train):
        raise DataError(
            f"data set {dataset.name}: all {len(slot_windows)} windows of a node are held out or overlap one that is; "
            "use fewer nodes, another data.partition, or a lower evaluation.holdout",
            "all windows of a node are held out or overlap one that is; use fewer nodes, or a lower evaluation.holdout",
        )
    return train, held_out


def _non_overlapping_windows(first: Array, end: Array, held_out: Array) -> Array:
    """Find the windows that share no row with a held-out one.

    That is so if all held-out windows that start before a window's end have also ended by its first row.
    """
    started_count = np.searchsorted(np.sort(first[held_out]), end)
    ended_count = np.searchsorted(np.sort(end[held_out]), first, "right")
    return np.flatnonzero(started_count == ended_count)

"""Holds a node's rows as numpy arrays, and scales them batch by batch. Needs no torch."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from math import prod
from typing import Final

import numpy as np

from fog_common.wire.data.inputs import Inputs, Scale
from fog_learning.core.arrays import Array
from fog_learning.data import Dataset
from fog_learning.data.box_targets import are_boxes, renumbered_labels
from fog_learning.data.lazy import LazyRows
from fog_learning.data.merged_classes import needs_renumbering
from fog_learning.job.sums import MIN_EXAMPLES
from fog_learning.training.backends.file_rows import FileRows

BATCH_VALUES: Final = 1 << 18
"""The number of input values that are scaled at a time."""


@dataclass(slots=True)
class ArrayExamples:
    """Rows in their stored form, either in memory or read lazily, together with their scaling."""

    x: Array | LazyRows
    y: Array
    scale: Scale
    target_scale: Scale
    raw_rows: Array | None = None

    def __len__(self) -> int:
        return len(self.y)

    def stored(self) -> tuple[Array | LazyRows, Array]:
        return self.x, self.y

    def batch_indices(self, rows: Array | None = None) -> Iterator[Array]:
        """Divide these row numbers, or all, into batches that take little memory."""
        rows = np.arange(len(self)) if rows is None else rows
        size = max(1, BATCH_VALUES // prod(self.x.shape[1:]))
        return (rows[start : start + size] for start in range(0, len(rows), size))

    def scaled_inputs(self, rows: Array) -> Array:
        per_channel = (-1, *(1,) * (self.x.ndim - 2))
        x = np.asarray(self.x[rows], np.float64)
        return np.asarray((x - np.reshape(self.scale.shift, per_channel)) / np.reshape(self.scale.divide, per_channel))

    def scaled_targets(self, rows: Array) -> Array:
        """Return class numbers as they are, and a regression's targets standardised, as (rows, outputs)."""
        if self.y.dtype.kind != "f":
            return np.asarray(self.y[rows])
        return np.asarray((self.y[rows].reshape(len(rows), -1) - self.target_scale.shift) / self.target_scale.divide)


class ArrayRows(FileRows[ArrayExamples]):
    """The rows of this node's files as numpy arrays. The job's inputs may name classes that the files lack."""

    _class_names: tuple[str, ...] = ()
    """The names by which the labels of the stored rows are numbered."""

    def dataset(self) -> Dataset:
        dataset = super().dataset()
        self._class_names = dataset.class_names
        return dataset

    def apply_inputs(self, inputs: Inputs) -> None:
        if (new_labels := _job_labels(self._class_names, inputs.classes)) is not None:
            for rows in self._rows.values():
                rows.y = renumbered_labels(rows.y, new_labels)
            self._class_names = inputs.classes
            self._dataset = None
        super().apply_inputs(inputs)

    def _split_train_holdout(self, slot: int, dataset: Dataset) -> tuple[Array, Array]:
        """Hold out no row of a class that would then be too small for a sum."""
        train, held_out = super()._split_train_holdout(slot, dataset)
        if not self._job.fits_from_sums or self._job.loss != "cross_entropy":
            return train, held_out
        y = dataset.train_y
        is_needed = np.bincount(y[train], minlength=dataset.classes)[y[held_out]] < MIN_EXAMPLES
        return np.sort(np.concatenate([train, held_out[is_needed]])), held_out[~is_needed]

    def _attach_scale(self, x: Array | LazyRows, y: Array, slot: int) -> ArrayExamples:
        return ArrayExamples(x, y, *self._scales_in_use())


def with_job_classes(dataset: Dataset, inputs: Inputs | None) -> Dataset:
    """Number the labels by the job's classes, if the data set has only some of them."""
    if inputs is not None and inputs.classes and are_boxes(dataset.train_y) and not dataset.class_names:
        return replace(dataset, classes=len(inputs.classes), class_names=inputs.classes)  # no photo has a box
    if inputs is None or (new_labels := _job_labels(dataset.class_names, inputs.classes)) is None:
        return dataset
    train_y, test_y = (renumbered_labels(y, new_labels) for y in (dataset.train_y, dataset.test_y))
    return replace(dataset, train_y=train_y, test_y=test_y, classes=len(inputs.classes), class_names=inputs.classes)


def _job_labels(names: Sequence[str], job_names: Sequence[str]) -> Array | None:
    """Return the job's number for each of these classes, or None if the labels stay as they are."""
    if not needs_renumbering(names, job_names):
        return None
    return np.array([job_names.index(name) for name in names], np.int64)

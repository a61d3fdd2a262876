"""Presents a folder, photos, sound or arrays as columns. A single table needs none of these loaders."""

from __future__ import annotations

from dataclasses import replace
from itertools import chain
from pathlib import Path
from typing import Final

import numpy as np

from fog_common.wire.types import MAX_ITEMS
from fog_learning.data.base import AmbiguousDataError, DataError, Dataset, LoadOptions
from fog_learning.data.box_targets import label_classes, photos_by_class
from fog_learning.data.contents import load_if_boxes, load_without_job, with_default_image_size
from fog_learning.data.lazy import iter_row_blocks
from fog_learning.data.loading import innermost_folder, load_dataset
from fog_learning.data.sounds.folders import holds_mostly_recordings, holds_recordings
from fog_learning.data.stats.source import DatasetColumns, limit_columns, read_table_columns
from fog_learning.data.tables.files import find_table_files
from fog_learning.data.tables.reader import Column
from fog_learning.data.train_test import list_visible
from fog_learning.job.images import ImageSection
from fog_learning.job.table_format import TableFormat

THUMBNAIL_SIDE: Final = 16
"""Photos with boxes are decoded at this size, which suffices for their brightness."""
SILENT_POWER: Final = 1e-12
"""Silence counts as this power, which is -120 dB."""


def read_columns(name: str, path: Path, label: str, format: TableFormat, may_sample: bool) -> DatasetColumns:
    thumbnails = LoadOptions(read_mode="lazy", image=ImageSection(size=THUMBNAIL_SIDE))
    if (photos := load_if_boxes(name, str(path), thumbnails)) is not None:
        return _box_columns(photos)
    try:
        root = innermost_folder(path)
        # "ubyte" is part of the names of idx files, the format of MNIST.
        has_arrays = root.is_dir() and any(
            file.suffix.lower() == ".npz" or "ubyte" in file.name for file in list_visible(root)
        )
        if not has_arrays and (parts := find_table_files(root, LoadOptions(label or None, format=format))) is not None:
            table = read_table_columns(parts.train, parts.test, label, format, may_sample)
            return replace(table, notes=(*parts.notes, *table.notes))
    except DataError:
        if not holds_mostly_recordings(path):
            raise
    except OSError as error:
        raise DataError(f"{error.filename or path} cannot be read: {error.strerror or error}") from None
    return _read_array_columns(name, path, label)


def _read_array_columns(name: str, path: Path, label: str) -> DatasetColumns:
    options = LoadOptions(label or None, label_maps=True, read_mode="lazy" if holds_recordings(path) else "whole")
    try:
        dataset = load_without_job(name, str(path), with_default_image_size(name, str(path), options))
    except AmbiguousDataError:  # try the labels as regression targets instead of classes
        dataset = load_dataset(name, {name: str(path)}, {}, LoadOptions(label or None, regression=True))
    y = np.concatenate([dataset.train_y, dataset.test_y])
    columns = _loudness_column(dataset) if dataset.sound else _channel_columns(dataset)
    has_no_classes = bool(dataset.sound or dataset.image) and dataset.classes == 1 and not dataset.class_names
    label = (label or "label") if y.ndim == 1 and not has_no_classes else ""
    if label and y.dtype.kind == "f":
        columns[label] = Column("number", y)
    elif label:
        columns[label] = Column("word", y, dataset.class_names or tuple(map(str, range(dataset.classes))))
    kept_names, notes = limit_columns(list(columns), label)
    return DatasetColumns(len(y), {name: columns[name] for name in kept_names}, label, dataset.input_shape, notes)


def _box_columns(dataset: Dataset) -> DatasetColumns:
    y = np.concatenate([dataset.train_y, dataset.test_y])
    blocks = chain(iter_row_blocks(dataset.train_x), iter_row_blocks(dataset.test_x))
    columns = {
        "boxes per photo": Column("number", np.array([len(boxes) for boxes in y], np.float64)),
        "brightness": Column("number", np.concatenate([block.mean(axis=(1, 2, 3)) for block in blocks])),
    }
    photos = photos_by_class(y, dataset.classes).tolist()
    boxes = np.bincount(label_classes(y), minlength=dataset.classes).tolist()
    objects = {name: (photos[index], boxes[index]) for index, name in enumerate(dataset.class_names)}
    return DatasetColumns(len(y), columns, "", objects=objects)


def _channel_columns(dataset: Dataset) -> dict[str, Column]:
    x = np.concatenate([dataset.train_x, dataset.test_x])
    return {
        f"{'column' if x.ndim == 2 else 'channel'} {index + 1}": Column("number", x[:, index])
        for index in range(min(x.shape[1], MAX_ITEMS + 1))  # one too many, so that `limit_columns` adds its note
    }


def _loudness_column(dataset: Dataset) -> dict[str, Column]:
    """Return the level of each clip in decibels of full scale, which shows a dead or a differently set microphone."""
    blocks = chain(iter_row_blocks(dataset.train_x), iter_row_blocks(dataset.test_x))
    power = np.concatenate([block.var(axis=(1, 2), dtype=np.float64) for block in blocks])
    return {"loudness (dB)": Column("number", 10 * np.log10(power.clip(SILENT_POWER)))}

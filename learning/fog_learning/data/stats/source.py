"""Present a node's data set as columns, whatever its format, so that `fogctl data stats` can measure them.

Tables need no label and may have missing values. A column of kind `word` is categorical. Column names are sent to the
operator, so care is taken that a row of data is never reported as a header. `MAX_ITEMS` is the limit on the number of
columns in the answer to that command.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, replace
from itertools import chain
from pathlib import Path
from typing import Final

import numpy as np

from fog_common.wire.data.recorded_tables import SERIES_COLUMN, is_recorded_table
from fog_common.wire.types import MAX_ITEMS
from fog_learning.data.base import AmbiguousDataError, DataError, Dataset, LoadOptions
from fog_learning.data.box_targets import label_classes, photos_by_class
from fog_learning.data.contents import load_if_boxes, load_without_job, with_default_image_size
from fog_learning.data.lazy import iter_row_blocks
from fog_learning.data.loading import innermost_folder, load_dataset
from fog_learning.data.series.layout import read_any_layout
from fog_learning.data.sounds.folders import holds_mostly_recordings, holds_recordings
from fog_learning.data.tables.column_roles import LABEL_COLUMNS
from fog_learning.data.tables.files import TrainTestFiles, find_table_files
from fog_learning.data.tables.reader import Column, open_table
from fog_learning.data.train_test import list_visible
from fog_learning.job.images import ImageSection
from fog_learning.job.table_format import TableFormat

MAX_NAME_CHARS: Final = 100
"""Column names and words are truncated to this length before they are reported."""
THUMBNAIL_SIDE: Final = 16
"""Photos with boxes are decoded at this size, which suffices for their brightness."""
SILENT_POWER: Final = 1e-12
"""Silence counts as this power, which is -120 dB."""


@dataclass(frozen=True, slots=True)
class DatasetColumns:
    """All rows of a data set, by column. `shape` is that of one example, and is empty for a table."""

    rows: int
    columns: dict[str, Column]
    """The columns by name. A channel of an array counts as a column, with values of shape (rows, …)."""
    label: str
    """The name of the label column, or an empty string if there is none."""
    shape: tuple[int, ...] = ()
    notes: tuple[str, ...] = ()
    objects: dict[str, tuple[int, int]] | None = None
    """For photos with boxes: the number of photos that show each class, and the number of its boxes."""
    all_rows: int = 0
    """The rows of the whole table, if these are only a sample."""


def read_dataset_columns(
    name: str, path: Path, label: str, format: TableFormat, may_sample: bool = False
) -> DatasetColumns:
    """Read all rows of a data set, those for testing too, or with `may_sample` some of a large table without a label.

    Raises:
        DataError: The files cannot be read.
    """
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
            return _read_table_columns(parts, label, format, may_sample)
    except DataError:
        if not holds_mostly_recordings(path):
            raise
    except OSError as error:
        raise DataError(f"{error.filename or path} cannot be read: {error.strerror or error}") from None
    return _read_array_columns(name, path, label)


def _read_table_columns(parts: TrainTestFiles, label: str, format: TableFormat, may_sample: bool) -> DatasetColumns:
    # The label is not passed as a hint for finding the header. An operator could name a data value as the label, and
    # so make the row that holds it count as the header.
    table_source = open_table(parts.train, format)
    notes = parts.notes
    if parts.test and {*open_table(parts.test, format).names} == {*table_source.names}:
        table_source = open_table((*parts.train, *parts.test), format)
    elif parts.test:
        notes = (*notes, "the test files are left out, because they have other columns than the training files")
    positions: dict[str, int] = {}
    for index, raw_name in enumerate(table_source.names):
        name = raw_name[:MAX_NAME_CHARS] or f"column {index + 1}"
        positions[f"{name} (column {index + 1})" if name in positions else name] = index
    y_may_be_coordinate = "x" in positions or "X" in positions
    label_candidates = [
        name
        for name in positions
        if name.lower() in LABEL_COLUMNS and not (name.lower() == "y" and y_may_be_coordinate)
    ]
    label_name = label or (label_candidates[0] if len(label_candidates) == 1 else "")
    kept_names, truncation_notes = _limit_columns(list(positions), label_name)
    all_rows = 0
    if may_sample and not label_name and table_source.is_large():
        table_source, all_rows = table_source.sample()
    table = read_any_layout(table_source, {name: positions[name] for name in kept_names})
    columns = {name: table.columns[positions[name]] for name in kept_names}
    if is_recorded_table(kept_names):  # the id of a machine is a part of its messages, so it stays on the node
        series = columns[SERIES_COLUMN]
        columns[SERIES_COLUMN] = replace(
            series, words=tuple(re.sub(r"^(r\d+-\d+) .*", r"\1", word) for word in series.words)
        )
    if _header_may_be_data(columns, format):
        columns = {f"column {positions[name] + 1}": column for name, column in columns.items()}
        label_name = label
        notes = (*notes, "the columns are numbered, because the line that is taken as the header may be a row")
    return DatasetColumns(
        table.rows, columns, label_name, (), (*notes, *truncation_notes, *table.notes), all_rows=all_rows
    )


def _header_may_be_data(columns: dict[str, Column], format: TableFormat) -> bool:
    """Whether the header looks like a data row, which must not leave the node as column names.

    With `skip_rows` any row could be taken as the header, and so could the first row of a table of words.
    `format.header` is true if the user has said that there is a header. A categorical column's `words` are its values.
    """
    typed_names = [name for name, column in columns.items() if column.kind in ("number", "time")]
    has_numeric_name = any(
        not name.lstrip("+-.,$€£ ")[:1].isalpha() and any(map(str.isdigit, name)) for name in typed_names
    )
    if typed_names:
        return bool(format.skip_rows or format.header) and has_numeric_name
    if format.skip_rows:
        return True
    return not format.header and any(name in column.words for name, column in columns.items())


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
    kept_names, notes = _limit_columns(list(columns), label)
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
        for index in range(min(x.shape[1], MAX_ITEMS + 1))  # one too many, so that `_limit_columns` adds its note
    }


def _loudness_column(dataset: Dataset) -> dict[str, Column]:
    """Return the level of each clip in decibels of full scale, which shows a dead or a differently set microphone."""
    blocks = chain(iter_row_blocks(dataset.train_x), iter_row_blocks(dataset.test_x))
    power = np.concatenate([block.var(axis=(1, 2), dtype=np.float64) for block in blocks])
    return {"loudness (dB)": Column("number", 10 * np.log10(power.clip(SILENT_POWER)))}


def _limit_columns(names: list[str], label: str) -> tuple[list[str], tuple[str, ...]]:
    """Return the columns that fit into an answer, and a note if some were dropped."""
    if len(names) <= MAX_ITEMS:
        return names, ()
    kept_names = [name for index, name in enumerate(names) if index < MAX_ITEMS - 1 or name == label]
    return kept_names, (f"only the first {MAX_ITEMS - 1} columns and the label are measured",)

"""Print a JSON summary of a data set: `python -m fog_learning.data.contents NAME PATH [headers]`.

A node's agent passes `headers` when it summarises its data sets for the message in which it announces itself to the
coordinator. That message is not encrypted, so the summary then quotes no data values.
"""

from __future__ import annotations

import os
import sys
from contextlib import suppress
from dataclasses import replace
from math import prod
from pathlib import Path
from typing import Final

import msgspec
import numpy as np

from fog_common.disclosure import RUN_CHECK_HINT, problem_of
from fog_common.wire.data.contents import DatasetContents
from fog_learning.data import LoadOptions
from fog_learning.data.base import AmbiguousDataError, DataError, Dataset
from fog_learning.data.box_targets import are_boxes, label_classes
from fog_learning.data.boxes.foreign_labels import foreign_labels_in
from fog_learning.data.boxes.formats import holds_box_labels
from fog_learning.data.errors import NoClassFolders
from fog_learning.data.images.folders import load_image_folders
from fog_learning.data.images.rows import DEFAULT_SIZE, LARGE_IMAGE_PIXELS
from fog_learning.data.loading import innermost_folder, load_dataset
from fog_learning.data.tables.column_roles import format_column_names
from fog_learning.data.tables.files import find_table_files
from fog_learning.data.tables.reader import open_table
from fog_learning.data.train_test import list_visible

MAX_NAMES_SHOWN: Final = 10
"""The maximum number of classes, and of columns, that the summary names."""


def describe_dataset(name: str, path: str, headers_only: bool = False) -> DatasetContents:
    """Summarise the files at `path`, reading them as a job with default settings would.

    With `headers_only`, images and large arrays are not read, and an error is given in its `unsealed` form, which may
    travel unencrypted. If the only error is an ambiguity that a job's settings can resolve, the result has `open` set,
    as in "an open question".
    """
    try:
        if headers_only:
            options = LoadOptions(read_mode="headers")
        else:
            options = with_default_image_size(name, path, LoadOptions(read_mode="lazy"))
        dataset = load_if_boxes(name, path, options) or load_without_job(name, path, options)
    except DataError as error:
        is_ambiguous = isinstance(error, AmbiguousDataError)
        problem = problem_of(error).unsealed if headers_only else str(error)
        if problem != str(error):  # details were withheld, so say how to see them on the node
            problem += f"; {RUN_CHECK_HINT}"
        notes = _describe_table(Path(path).expanduser(), headers_only) if is_ambiguous else ()
        return msgspec.structs.replace(
            _describe_in_spite_of_error(name, path), notes=notes, problem=problem, open=is_ambiguous
        )
    has_boxes = are_boxes(dataset.train_y)
    class_count = len(dataset.class_names) if has_boxes else dataset.classes
    counts = np.bincount(label_classes(np.concatenate([dataset.train_y, dataset.test_y])), minlength=class_count)
    names = dataset.class_names or tuple(map(str, range(class_count)))
    return DatasetContents(
        name,
        len(dataset.train_y),
        len(dataset.test_y),
        dataset.input_shape,
        class_count,
        dict(zip(names[:MAX_NAMES_SHOWN], counts.tolist(), strict=False)),
        dataset.features[:MAX_NAMES_SHOWN],
        dataset.notes,
        has_boxes=has_boxes or msgspec.UNSET,
        kind=_kind_of(dataset),
        labels=msgspec.UNSET if dataset.features else _labels_of(dataset),
    )


def _kind_of(dataset: Dataset) -> str:
    if dataset.image or are_boxes(dataset.train_y):
        return "photos"
    if dataset.sound:
        return "sounds"
    return "table" if dataset.features else "arrays"


def _labels_of(dataset: Dataset) -> str:
    if are_boxes(dataset.train_y):
        return "boxes"
    if dataset.classes == 1 and not dataset.class_names:
        return "none"
    if dataset.image and {name.lower() for name in dataset.class_names} == {"train", "test"}:
        return "none"  # the photos lie directly in the parts
    # Collections for finding defects have only good examples to train on, and the defects among those to test on.
    trains_on_one_class = len(np.unique(dataset.train_y)) == 1
    return "none" if trains_on_one_class and (dataset.test_y != dataset.train_y[0]).any() else "classes"


def _describe_in_spite_of_error(name: str, path: str) -> DatasetContents:
    """Return what can be said of files that a job with default settings cannot read, because it expects classes."""
    with suppress(DataError, OSError):
        folder = innermost_folder(Path(path).expanduser())
        files = list_visible(folder) if folder.is_dir() else [folder]
        if not any(file.suffix.lower() == ".npz" for file in files):
            has_labels = holds_box_labels(folder) or foreign_labels_in(folder)
            is_table = not has_labels and find_table_files(folder) is not None
            return DatasetContents(name, kind="table" if is_table else msgspec.UNSET)
        for labels, options in (("numbers", LoadOptions(regression=True)), ("none", LoadOptions(labelled=False))):
            with suppress(DataError):
                arrays = load_dataset(name, {name: path}, {}, replace(options, read_mode="headers"))
                rows = len(arrays.train_y), len(arrays.test_y)
                return DatasetContents(name, *rows, arrays.input_shape, kind="arrays", labels=labels)
    return DatasetContents(name)


def load_if_boxes(name: str, path: str, options: LoadOptions) -> Dataset | None:
    """Load photos with boxes to describe them. Return None for other data."""
    if not holds_box_labels(Path(path).expanduser()):
        return None
    return load_dataset(name, {name: path}, {}, replace(options, boxes=True))


def load_without_job(name: str, path: str, options: LoadOptions) -> Dataset:
    """Load a data set to describe it. Images or recordings that are not sorted into classes are read as one class."""
    try:
        return load_dataset(name, {name: path}, {}, options)
    except NoClassFolders:
        dataset = load_dataset(name, {name: path}, {}, replace(options, labelled=False))
        files = "recordings" if dataset.sound else "images"
        note = f"the {files} are not in a folder for each class, so they serve only to find anomalies"
        return replace(dataset, notes=(note, *dataset.notes))


def with_default_image_size(name: str, path: str, options: LoadOptions) -> LoadOptions:
    """Return the options with a default input shape if `path` holds large photos. For use where no job sets a size."""
    headers = LoadOptions(read_mode="headers", labelled=False)
    try:
        dataset = load_image_folders(name, innermost_folder(Path(path).expanduser()), headers)
    except (DataError, OSError):  # the data set may be of another kind
        return options
    if dataset is None or prod(dataset.input_shape[1:]) <= LARGE_IMAGE_PIXELS:
        return options
    return replace(options, input_shape=(dataset.input_shape[0], *DEFAULT_SIZE))


def _describe_table(path: Path, for_announcement: bool) -> tuple[str, ...]:
    """Return notes that help the user configure an ambiguous table, or () if `path` is not a readable table."""
    try:
        if (files := find_table_files(path)) is None:
            return ()
        source = open_table(files.train)
        if is_large := source.is_large():
            source = next(source.parts())
        # Read each named column. The value None asks the reader to infer its kind.
        table = source.read(dict.fromkeys(index for index, name in enumerate(source.names) if name))
    except (DataError, OSError):
        return ()
    # Unless the names are certain, the header may really be a row of data, which must not be announced.
    may_show_names = source.names_certain or not for_announcement
    names = source.names if may_show_names else [str(index + 1) for index in range(len(source.names))]
    non_numeric_columns = [
        f"{names[index][:30]} ({column.kind})" for index, column in table.columns.items() if column.kind != "number"
    ]
    summary = f"{'more than ' if is_large else ''}{table.rows} rows"
    if non_numeric_columns:
        summary += f", with numbers in all columns but {format_column_names(non_numeric_columns, MAX_NAMES_SHOWN)}"
    return (*files.notes, *table.notes, summary)


if __name__ == "__main__":
    os.nice(10)  # the node may be busy with a job
    contents = describe_dataset(name=sys.argv[1], path=sys.argv[2], headers_only="headers" in sys.argv[3:])
    sys.stdout.buffer.write(msgspec.json.encode(contents))

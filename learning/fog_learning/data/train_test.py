"""Assemble a data set from its training and test files, holding out test rows if there is no test file.

The loaders of all file formats share this code.
"""

from __future__ import annotations

import os
import re
from collections import Counter
from collections.abc import Collection
from dataclasses import dataclass
from functools import reduce
from math import prod
from operator import and_
from pathlib import Path
from typing import Final

import numpy as np

from fog_common.wire.data.inputs import InputColumn
from fog_learning.array_type import Array
from fog_learning.data.arrays import check_fits_float32, split_rows_in_place
from fog_learning.data.base import DataError, Dataset, LoadOptions, rows_of, shuffled_rows_by_class, stratified_split
from fog_learning.data.box_targets import are_boxes, rarest_classes
from fog_learning.data.ids import splitmix64
from fog_learning.data.labels import Labels, encode_labels
from fog_learning.data.lazy import LazyRows
from fog_learning.data.random_streams import stream
from fog_learning.data.recording_holdout import split_by_recording
from fog_learning.data.system_folders import is_system_name

HOLDOUT_FRACTION: Final = 0.2
UCI_HAR_TEST_SUBJECTS: Final = (2, 4, 9, 10, 12, 13, 18, 20, 24)
"""The persons, out of 30, in the official test part of the UCI Human Activity Recognition (HAR) data set."""
VALIDATION_NAMES: Final = ("val", "valid", "validation", "dev")
"""Names of a validation part, which serves as the test part of a data set that has none."""
_VALIDATION_WORD: Final = re.compile(f"({'|'.join(VALIDATION_NAMES)})(set|data)?")


def list_visible(folder: Path) -> list[Path]:
    """Return a folder's entries sorted by name, without hidden entries and those that operating systems create."""
    names = sorted(name for name in os.listdir(folder) if not is_system_name(name))
    return [folder / name for name in names]


def group_by_train_test(
    entries: list[Path], as_test: Collection[Path] = ()
) -> tuple[list[Path], list[Path], list[Path]]:
    """Sort paths by their names into training data, test data and others. Those in `as_test` are test data.

    A word that appears in every name, such as `test` in `test-rig-1` and `test-rig-2`, is ignored.
    """
    stems = [entry.stem.lower().replace("latest", "") for entry in entries]  # "latest" contains "test"
    if len(entries) == 2:  # also names that run their words together, such as mytrain and mytest
        train, test = (
            [entry for entry, stem in zip(entries, stems, strict=True) if part in stem] for part in ("train", "test")
        )
        if len(train) == len(test) == 1 and train != test:
            return train, test, []
    parts: dict[str, list[Path]] = {"train": [], "test": [], "other": []}
    for entry, words in _distinguishing_words(entries).items():
        matches = (re.fullmatch(r"(train|test)(ing)?(s|set|data)?", word) for word in words)
        named_parts = {match[1] for match in matches if match}
        part_name = named_parts.pop() if len(named_parts) == 1 else "other"
        parts["test" if entry in as_test else part_name].append(entry)
    return parts["train"], parts["test"], parts["other"]


def validation_entries(entries: list[Path]) -> list[Path]:
    """Return the paths that are named as validation data, provided that another is named as training data."""
    train, _, others = group_by_train_test(entries)
    words = _distinguishing_words(entries)
    others = [entry for entry in others if not re.search(r"(?i)dev[-_ ]?\d", entry.stem)]  # dev1 is a device
    return [entry for entry in others if train and any(map(_VALIDATION_WORD.fullmatch, words[entry]))]


def unused_validation_note(location: object, name: str) -> str:
    """Return the note for a data set that has a validation part as well as a test part."""
    return f"{location}: {name} is not used, because there is a test part; add it to the training part to train on it"


def _distinguishing_words(entries: list[Path]) -> dict[Path, Counter[str]]:
    """Return the lower-case words of each path's name, without those that all the names have."""
    words = {
        entry: Counter(map(str.lower, re.findall(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])", entry.stem))) for entry in entries
    }
    common_words = reduce(and_, words.values()) if len(words) > 1 else Counter[str]()
    return {entry: entry_words - common_words for entry, entry_words in words.items()}


def find_train_test_files(path: Path, suffix: str) -> tuple[Path, Path | None] | None:
    """Find the files with this suffix at `path`.

    Returns:
        The training file and the test file, `(file, None)` if there is only one file, or None if there is none. A
            validation file is the test file if there is no other.

    Raises:
        DataError: There are several files, and they are not one training and one test file.
    """
    files = files_with_suffix(path, suffix)
    if not files:
        return None
    if len(files) == 1:
        return files[0], None
    train, test, others = group_by_train_test(files)
    validation = validation_entries(files)
    test = test or validation
    if len(train) == len(test) == 1 and others == validation:
        return train[0], test[0]
    names = ", ".join(file.name for file in files[:5])
    raise DataError(
        f"{path} holds {len(files)} {suffix[1:]} files ({names}{', …' if len(files) > 5 else ''}); needed: "
        f"one, or one *train*{suffix} and one *test*{suffix}",
        f"its folder holds too many {suffix[1:]} files; needed: one, or one *train*{suffix} and one *test*{suffix}",
    )


def files_with_suffix(path: Path, suffix: str) -> list[Path]:
    """Return the files with this suffix in the folder `path`, or `path` itself if it is such a file."""
    candidates = [path] if path.is_file() else list_visible(path)
    return [file for file in candidates if file.suffix.lower() == suffix and file.is_file()]


def refuse_column_options(location: object, options: LoadOptions) -> None:
    """Raise `DataError` if the job names columns. Loaders of formats without named columns call this."""
    for key in ("label", "features", "ignore", "id"):
        if getattr(options, key):
            raise DataError(
                f"{location} has no named columns; remove data.{key} from the job file",
                f"it has no named columns; remove data.{key} from the job file",
            )


@dataclass(frozen=True, slots=True)
class LabelledRows:
    """The rows read from one file or folder, which `location` names in messages."""

    location: object
    x: Array
    y: Labels | Array | None
    """Class labels, label maps, or float64 regression targets (rows,) or (rows, outputs). None for unlabelled rows."""
    groups: Array | None = None
    """The person, such as a subject or a writer, from whom each row comes."""
    ids: Array | None = None
    """Unique int64 row ids. If None, see `no_ids_reason`."""
    no_ids_reason: str | None = None
    columns: tuple[InputColumn, ...] = ()
    """The columns of a table with non-numeric or missing values, as in `Dataset.columns`. Those of a test part also
    list the categorical values of the training part.
    """

    def __post_init__(self) -> None:
        if self.x.ndim < 2 or 0 in self.x.shape[1:]:
            raise DataError(
                f"{self.location} has rows of shape {self.x.shape[1:]}, which hold no features",
                "its rows hold no features",
            )
        # `Labels.index` has each row's class number.
        labels = self.y.index if isinstance(self.y, Labels) else self.y
        if labels is not None and len(self.x) != len(labels):
            raise DataError(
                f"{self.location} has {len(self.x)} rows, but {len(labels)} labels",
                "the numbers of rows and of labels differ",
            )
        if not self.columns and not isinstance(self.x, LazyRows):  # lazy rows have not been read yet
            check_fits_float32(f"{self.location}: x", self.x)


def assemble_dataset(
    name: str,
    path: Path,
    train: LabelledRows,
    test: LabelledRows | None,
    *,
    features: tuple[str, ...] = (),
    notes: tuple[str, ...] = (),
    hold_out_test: bool = True,
    splits_by_id: bool = False,
) -> Dataset:
    """Build a `Dataset` from a training part and an optional test part.

    Without a test part, rows are held out if `hold_out_test` is set. If the rows have groups, entire groups are held
    out, because one person's sliding windows overlap. Otherwise a fifth of each class is held out. It is chosen by id
    where possible, so that nodes with the same examples hold out the same ones. A log with drifting targets is held out
    in stretches, unless it has ids and `splits_by_id` is set.
    """
    part_labels = [part.y for part in (train, test) if part is not None and part.y is not None]
    names: tuple[str, ...] = ()
    if not part_labels:
        labels = [placeholder_labels(len(part.x)) for part in (train, test) if part is not None]
        outputs = 1
    elif len(classes := [y for y in part_labels if isinstance(y, Labels)]) == len(part_labels):
        labels, outputs, names = encode_labels(train.location, classes)
    else:
        labels = [y.index if isinstance(y, Labels) else y for y in part_labels]
        is_regression = labels[0].dtype.kind == "f"
        outputs = prod(labels[0].shape[1:]) if is_regression else 1 + max(int(y.max(initial=0)) for y in labels)
    train_x, train_y = train.x, labels[0]
    ids, groups = train.ids, train.groups
    if test is None:
        if features and (ids is None or not splits_by_id) and train_y.dtype.kind == "f":
            groups = _stretches(train, train_y)
        if hold_out_test:
            rows, held_out = split_train_test(name, train_y, groups, ids)
        else:  # a fraction of 0 leaves all rows for training
            rows, held_out = stratified_split(placeholder_labels(len(train_y)), 0.0, "split")
        train_x, test_x = split_rows_in_place(train_x, rows, held_out)
        train_y, test_y = train_y[rows], train_y[held_out]
        ids, test_ids = rows_of(ids, rows), rows_of(ids, held_out)
        groups = rows_of(groups, rows)
    else:
        test_x, test_y, test_ids = test.x, labels[1], test.ids
    return Dataset(
        name,
        train_x,
        train_y,
        test_x,
        test_y,
        outputs,
        class_names=names,
        ids=ids,
        test_ids=test_ids,
        no_ids_reason=train.no_ids_reason,
        origin=str(path),
        features=features,
        notes=notes,
        columns=(test or train).columns,
        groups=groups,
    )


def _stretches(table: LabelledRows, targets: Array) -> Array | None:
    """Number ten stretches of consecutive rows if the targets drift, as in a log, and otherwise return None.

    A row between two training rows would be too easy a test. Each combination of words is divided by itself, so that a
    table that is sorted by machine trains on every machine.
    """
    steps = np.diff(targets)
    if len(targets) < 100 or (steps**2).mean() >= targets.var() or steps.min() * steps.max() >= 0:  # or sorted
        return None
    words = table.x[:, [index for index, column in enumerate(table.columns) if column.kind == "word"]]
    series = np.unique(np.nan_to_num(words, nan=-1), axis=0, return_inverse=True)[1].ravel()
    stretches = np.empty(len(targets), np.int64)
    for rows in np.split(np.argsort(series, kind="stable"), np.cumsum(np.bincount(series))[:-1]):
        stretches[rows] = 10 * np.arange(len(rows)) // len(rows)
    return stretches


def placeholder_labels(rows: int) -> Array:
    """Return labels for unlabelled rows, all of class 0."""
    return np.zeros(rows, np.int64)


def split_for_evaluation(dataset: Dataset, fraction: float) -> tuple[Array, Array]:
    """Divide the training rows of a data set without a test part, and return the sorted indices of both parts.

    The rows are chosen as `assemble_dataset` chooses a test part, so that an export or a central evaluation tests on
    rows that were not trained on. Here the total is rounded instead of each class, and neither part is left empty
    unless there is only one row.
    """
    if (by_recording := split_by_recording(dataset, np.arange(len(dataset.train_y)), fraction)) is not None:
        return by_recording
    if (by_group := _split_by_group(dataset.name, dataset.groups, fraction)) is not None:
        return by_group
    classes = _classes_of(dataset.train_y)
    order = None if dataset.ids is None else splitmix64(dataset.ids)
    position_in_class = np.empty(len(classes))  # from 0 to 1
    for rows in shuffled_rows_by_class(classes, "split", dataset.name, order=order):
        position_in_class[rows] = (np.arange(len(rows)) + 0.5) / len(rows)
    count = min(len(classes) - 1, max(1, round(fraction * len(classes))))
    rows = np.argsort(position_in_class, kind="stable")
    return np.sort(rows[count:]), np.sort(rows[:count])


def split_slot_by_group(dataset: Dataset, rows: Array, fraction: float) -> tuple[Array, Array] | None:
    """Divide a slot's rows of a regression so that all slots hold out the same groups. None if a part would be empty."""
    if dataset.train_y.dtype.kind != "f" or not (parts := _split_by_group(dataset.name, dataset.groups, fraction)):
        return None
    train, held_out = (np.intersect1d(rows, part) for part in parts)
    return (train, held_out) if len(train) and len(held_out) else None


def split_train_test(name: str, y: Array, groups: Array | None, ids: Array | None) -> tuple[Array, Array]:
    """Return the sorted indices of the training rows and of the test rows."""
    if (by_group := _split_by_group(name, groups, HOLDOUT_FRACTION)) is not None:
        return by_group
    order = None if ids is None else splitmix64(ids)
    return stratified_split(_classes_of(y), HOLDOUT_FRACTION, "split", name, order=order)


def _split_by_group(name: str, groups: Array | None, fraction: float) -> tuple[Array, Array] | None:
    """Hold out entire groups, and return the indices of both parts. Return None without at least two groups."""
    if groups is None or len(group_ids := np.unique(groups)) < 2:
        return None
    is_uci_har = "har" in name and group_ids.tolist() == list(range(1, 31))
    if is_uci_har and fraction == HOLDOUT_FRACTION:
        held_out = np.array(UCI_HAR_TEST_SUBJECTS)
    else:
        count = int(fraction * len(group_ids) + 1e-9)  # 1e-9 keeps a whole number from being rounded down
        # `stream` is a random generator that is seeded by its arguments.
        held_out = stream("split", name).permutation(group_ids)[: min(len(group_ids) - 1, max(1, count))]
    is_test = np.isin(groups, held_out)
    return np.flatnonzero(~is_test), np.flatnonzero(is_test)


def _classes_of(y: Array) -> Array:
    """Return the class of each row. A photo has its rarest, and rows with numbers or label maps all have one."""
    if are_boxes(y):
        return rarest_classes(y)
    return y if y.dtype.kind == "i" and y.ndim == 1 else placeholder_labels(len(y))

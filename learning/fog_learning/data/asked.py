"""Rows about which a finished model is asked: in the forms of data sets, but whole and without need of labels."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from itertools import chain, repeat
from pathlib import Path, PurePath
from typing import TYPE_CHECKING, Any

from fog_learning.data.arrays import for_torch
from fog_learning.data.bare import bare_rows, is_bare
from fog_learning.data.base import Columns, DataError
from fog_learning.data.ids import found_ids
from fog_learning.data.images import IMAGE_SUFFIXES, asked_images
from fog_learning.data.labels import Labels
from fog_learning.data.npz import asked_arrays
from fog_learning.data.tables import asked_table

if TYPE_CHECKING:
    import numpy as np

    Array = np.ndarray[Any, Any]


@dataclass(frozen=True, slots=True)
class Asked:
    """x: (rows, *shape), as stored."""

    x: Array
    names: tuple[str, ...]
    """Of the rows: files of images, or ids; () if they have none."""
    labels: tuple[str, ...] = ()
    """Names of classes, '' for a row without one; () if the file has none."""
    targets: Array | None = None
    """Of a regression: float64 (rows,) or (rows, outputs), NaN for a row without one; None if the file has none."""
    ids: Array | None = None
    """int64 (rows,), each once; None if the rows have none."""


def load_asked(place: Path, columns: Columns, shape: tuple[int, ...]) -> Asked:
    """The rows of a CSV, JSON, npy or npz file, an image or a folder of images. DataError for others.

    columns: features, label and kind of the model. shape: of its rows, as for `bare_rows`.
    """
    try:
        images = place.is_dir() or place.suffix.lower() in IMAGE_SUFFIXES
        if images:
            part, names = asked_images(place, columns)
        elif is_bare(place, columns.features):
            return Asked(for_torch(place, bare_rows(place, columns.features, shape)), ())
        elif place.suffix.lower() == ".npz":
            part, names = asked_arrays(place, columns)
        elif place.suffix.lower() == ".csv":
            part, names = asked_table(place, columns)
        else:
            raise DataError(f"{place} is neither a CSV, JSON, npy or npz file nor an image or a folder of images")
    except OSError as error:
        raise DataError(f"{error.filename or place} cannot be read: {error.strerror or error}") from None
    labels = tuple(part.y.words[at] for at in part.y.index.tolist()) if isinstance(part.y, Labels) else ()
    targets = None if isinstance(part.y, Labels) else part.y
    texts = [PurePath(name).stem if images else name for name in names]
    return Asked(part.x, names, labels, targets, found_ids(place, texts, named=False)[0] if texts else None)


def matched(files: Mapping[str, Asked]) -> tuple[Asked, list[Array]]:
    """(all examples, without x; for each file the row of each example in it, -1 for none). files: what each source sees, by the file's name.

    Examples are matched by their ids, or row by row if a file has none. DataError for files that contradict each other.
    """
    import numpy as np

    known = [each.ids for each in files.values() if each.ids is not None]
    if len(known) < len(files):
        _check_rows(files)
        numbers: list[Iterable[int]] = [range(len(each.x)) for each in files.values()]
    else:
        numbers = [ids.tolist() for ids in known]
    order = {number: at for at, number in enumerate(dict.fromkeys(chain.from_iterable(numbers)))}
    names, labels, targets, found = [""] * len(order), [""] * len(order), None, []
    for (file, each), own in zip(files.items(), numbers, strict=True):
        places = np.array([order[number] for number in own])
        rows = np.full(len(order), -1)
        rows[places] = np.arange(len(places))
        found.append(rows)
        for row, (at, name, label) in enumerate(zip(places.tolist(), each.names or repeat(""), each.labels or repeat(""), strict=False), 1):
            names[at] = names[at] or name or str(row)
            if label and labels[at] and label != labels[at]:
                raise DataError(
                    f"{file}: the label of row {name or row} is {label}, another file says {labels[at]}; the files are about the same examples"
                )
            labels[at] = labels[at] or label
        if each.targets is not None:
            told = each.targets.reshape(len(places), -1)
            targets = np.full((len(order), told.shape[1]), np.nan) if targets is None else targets
            if told.shape[1] != targets.shape[1]:
                raise DataError(f"{file} has {told.shape[1]} numbers to learn per row, another file {targets.shape[1]}")
            targets[places] = told
    return Asked(np.empty(0), tuple(names), tuple(labels), targets), found


def _check_rows(files: Mapping[str, Asked]) -> None:
    """DataError unless the files can hold the same examples, row by row."""
    (first, known), *others = files.items()
    for file, each in others:
        if len(each.x) != len(known.x):
            raise DataError(f"{file} has {len(each.x)} rows, {first} {len(known.x)}; unless every file has ids, rows are matched by their position")
        for row, (mine, other) in enumerate(zip(each.names, known.names, strict=False), 1):
            if mine != other:
                raise DataError(
                    f"row {row} is {mine} in {file}, and {other} in {first}; unless every file has ids, rows are matched by their position"
                )

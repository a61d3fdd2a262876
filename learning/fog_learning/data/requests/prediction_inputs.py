"""Rows about which a finished model is asked: in the forms of data sets, but whole and without need of labels."""

from __future__ import annotations

import json
import tempfile
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from itertools import chain, repeat
from math import prod
from pathlib import Path, PurePath
from typing import Any

import numpy as np

from fog_common.wire.data.inputs import InputColumn
from fog_learning.data.array_files.npz import asked_arrays, channels_first
from fog_learning.data.arrays import check_numbers, for_torch
from fog_learning.data.base import Columns, DataError
from fog_learning.data.ids import found_ids
from fog_learning.data.images.folders import IMAGE_SUFFIXES, asked_images
from fog_learning.data.labels import Labels
from fog_learning.data.requests.served_columns import fits
from fog_learning.data.series.windows import asked_windows, series_files
from fog_learning.data.tables.column_roles import listed
from fog_learning.data.tables.files import table_suffix
from fog_learning.data.tables.prediction import Asked, asked_table
from fog_learning.data.tables.reader import SUFFIXES

Array = np.ndarray[Any, Any]


def npy_rows(file: Path) -> Array:
    """The array of an npy file. DataError, OSError."""
    try:
        return np.array(np.lib.format.open_memmap(file, mode="r"))  # a header cannot claim more than the file holds
    except (ValueError, EOFError) as error:
        raise _no_rows(file, error) from None


def json_rows(file: Path, features: tuple[str, ...]) -> tuple[Any, bool]:
    """(the values of a JSON file, whether it names them). DataError, OSError.

    Named values become rows in the order of `features`. They are an object for each row, an object with a list or an object for each column, or
    `columns` beside `data`: the forms that pandas writes.
    """
    try:
        value = json.loads(file.read_bytes())
    except (ValueError, RecursionError) as error:
        raise _no_rows(file, error) from None
    rows = _records(file, value, features) if isinstance(value, dict) else value
    if not (isinstance(rows, list) and rows and all(isinstance(row, dict) for row in rows)):
        return rows, False
    if not features:
        raise DataError(f"{file}: the model was not trained on named columns; give an array of numbers")
    try:
        return [[row[name] for name in features] for row in rows], True
    except KeyError as error:
        raise DataError(f"{file}: a row has no key {error}, on which the model was trained") from None


def _records(file: Path, value: dict[str, Any], features: tuple[str, ...]) -> list[Any]:
    """An object for each row."""
    own = {name: value[name] for name in features if name in value}
    try:
        if not own and isinstance(value.get("data"), list):
            return [dict(zip(value["columns"], row, strict=True)) for row in value["data"]] if "columns" in value else value["data"]
        if not own and value and all(isinstance(row, dict) for row in value.values()):
            return list(value.values())
        if own and all(isinstance(column, list) for column in own.values()):
            return [dict(zip(own, row, strict=True)) for row in zip(*own.values(), strict=True)]
        if own and all(isinstance(column, dict) for column in own.values()):
            return [{name: column[key] for name, column in own.items()} for key in dict.fromkeys(chain.from_iterable(own.values()))]
    except (ValueError, KeyError, TypeError):
        raise DataError(f"{file}: the columns have different lengths; each needs one value for every row") from None
    return [value]


def _no_rows(file: Path, error: Exception) -> DataError:
    return DataError(f"{file} holds no rows of numbers of equal length: {str(error).partition(';')[0][:200]}")


def shaped(file: Path, values: Any, shape: tuple[int, ...]) -> Array:
    """(rows, *shape) if the values are one row or several, flat or in that shape; otherwise their array as it is. DataError.

    shape: of a row, -1 for an axis of any length.
    """
    try:
        x = np.asarray(values)
    except ValueError as error:
        raise _no_rows(file, error) from None
    if x.dtype == object and None in x.flat:
        raise DataError(
            f"{file}, row {np.argwhere(np.equal(np.atleast_2d(x), np.array(None)))[0][0] + 1}: a value is missing; correct or remove the row"
        )
    check_numbers(file, x.dtype)
    if not x.size:
        raise DataError(f"{file} has no rows")
    x = np.atleast_1d(x)
    for rows in (x, x[None], x[:, None], x[None, None]):
        if fits(rows.shape[1:], shape):
            return rows
    if x.ndim <= 2 and -1 not in shape and x.shape[-1] == prod(shape):
        return x.reshape(-1, *shape)
    return channels_first(x[None] if x.ndim in (1, len(shape)) else x)


__all__ = ["Asked", "asked_values", "load_asked", "matched"]


def load_asked(place: Path, columns: Columns, shape: tuple[int, ...], inputs: Sequence[InputColumn] = ()) -> Asked:
    """The rows of a table, a JSON, npy or npz file, an image or a folder of images. DataError for others.

    columns: features, label and kind of the model. shape: of its rows, as for `shaped`. inputs: its raw columns, if it has any.
    """
    suffix = place.suffix.lower()
    images = place.is_dir() or suffix in IMAGE_SUFFIXES
    try:
        if columns.windows is not None and (files := series_files(place)):
            return asked_windows(files, columns, shape)
        if not images and suffix == ".json":
            return asked_values(place, *json_rows(place, columns.features), columns, shape, inputs)
        if not images and table_suffix(place):
            asked = asked_table(place, columns, inputs)
            asked = asked if inputs else replace(asked, x=shaped(place, asked.x, shape))  # without a vocabulary, words give no numbers
        elif inputs:
            raise DataError(f"{place}: the model takes the columns {listed(columns.features)}, not an array; give a table or JSON")
        else:
            asked = _arrays(place, images, columns, shape)
    except OSError as error:
        raise DataError(f"{error.filename or place} cannot be read: {error.strerror or error}") from None
    texts = [PurePath(name).stem if images else name for name in asked.names]
    return replace(asked, ids=found_ids(place, texts, named=False)[0] if texts else None)


def asked_values(place: Path, rows: Any, named: bool, columns: Columns, shape: tuple[int, ...], inputs: Sequence[InputColumn] = ()) -> Asked:
    """As `load_asked`, for the values of JSON: a row, or a list of rows. named: the file gave the names of the values."""
    order = () if named else columns.features
    if not inputs:
        return Asked(for_torch(place, shaped(place, rows, shape)), (), order=order)
    rows = rows if isinstance(rows, list) and rows and isinstance(rows[0], list) else [rows]
    if not all(isinstance(row, list) and len(row) == len(inputs) for row in rows):
        raise DataError(f"{place}: each row needs {len(inputs)} values ({listed(columns.features)})")
    with tempfile.TemporaryDirectory() as folder:  # the reader of tables knows the spellings of times, booleans and missing values
        file = Path(folder, "rows.jsonl")
        file.write_text("".join(json.dumps(dict(zip(columns.features, row, strict=True))) + "\n" for row in rows))

        def own(text: str) -> str:
            return text.replace(f"{file}, line", f"{place}, row").replace(str(file), str(place))

        try:
            asked = asked_table(file, Columns(features=columns.features, format=columns.format), inputs)
        except DataError as error:
            raise DataError(own(str(error))) from None
    return replace(asked, notes=tuple(map(own, asked.notes)), order=order)


def _arrays(place: Path, images: bool, columns: Columns, shape: tuple[int, ...]) -> Asked:
    notes: tuple[str, ...] = ()
    if images:
        part, names, notes = asked_images(place, columns, colour=len(shape) == 3 and shape[0] == 3)
    elif place.suffix.lower() == ".npz":
        part, names = asked_arrays(place, columns)
    elif place.suffix.lower() == ".npy":
        return Asked(for_torch(place, shaped(place, npy_rows(place), shape)), (), order=columns.features)
    else:
        raise DataError(f"{place} is neither a table ({', '.join(SUFFIXES)}), a JSON, npy or npz file nor an image or a folder of images")
    labels = tuple(part.y.words[at] for at in part.y.index.tolist()) if isinstance(part.y, Labels) else ()
    return Asked(part.x, names, labels, None if isinstance(part.y, Labels) else part.y, notes=notes, order=columns.features)


def matched(files: Mapping[str, Asked]) -> tuple[Asked, list[Array]]:
    """(all examples, without x; for each file the row of each example in it, -1 for none). files: what each source sees, by the file's name.

    Examples are matched by their ids, or row by row if a file has none. DataError for files that contradict each other.
    """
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
    notes = tuple(note for each in files.values() for note in each.notes)
    taken = tuple(column for each in files.values() for column in each.order)
    return Asked(np.empty(0), tuple(names), tuple(labels), targets, notes=notes, order=taken), found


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

"""Data sets from numpy's npz files."""

from __future__ import annotations

import zipfile
from collections.abc import Callable, Sequence
from dataclasses import replace
from math import prod
from pathlib import Path
from typing import Any, Final

import numpy as np

from fog_learning.data.arrays import check_numbers, check_room, for_torch, turned
from fog_learning.data.base import Columns, DataError, Dataset
from fog_learning.data.ids import ID, id_texts, ids_of
from fog_learning.data.labels import of_array
from fog_learning.data.lazy import LARGE_BYTES, LazyRows, lazy_rows
from fog_learning.data.train_test import LabelledRows, assembled, chosen, refuse_columns

Array = np.ndarray[Any, Any]

GROUP_KEYS: Final = ("subject", "group", "writer")


def load_npz(name: str, place: Path, columns: Columns) -> Dataset | None:
    """A data set from an npz file with x_train, y_train[, x_test, y_test] or x, y[, subject], or a folder with one such file or with
    *train*.npz and *test*.npz; None without npz files. columns.label: an array in place of y. DataError for other contents."""
    files = chosen(place, ".npz")
    if files is None:
        return None
    refuse_columns(place, replace(columns, label=None, id=None))
    train, test = _part(files[0], "train", columns), None
    if train is None:
        y = columns.label or "y"
        needed = f"the arrays x and {y}, or x_train and {y}_train" if columns.labelled else "the array x or x_train"
        raise DataError(f"{files[0]} needs {needed}; it has {', '.join(_names(files[0])[:8]) or 'none'}", f"the npz file needs {needed}")
    if files[1] is None:
        test = _part(files[0], "test", columns)
    elif (test := _part(files[1], "test", columns) or _part(files[1], "", columns)) is None:
        needed = f"the arrays x and {columns.label or 'y'}" if columns.labelled else "the array x"
        raise DataError(
            f"{files[1]} needs {needed}; it has {', '.join(_names(files[1])[:8]) or 'none'}", f"the npz file of the test part needs {needed}"
        )
    return assembled(name, place, train, test, holds_out=columns.holds_out)


def asked_arrays(file: Path, columns: Columns) -> tuple[LabelledRows, tuple[str, ...]]:
    """(rows about which a finished model is asked, with their labels if the file has any: x and y, or those of its test part, or its only array;
    ids or ())."""
    names = _names(file)
    for kind in ("", "test", "train"):
        if (part := _part(file, kind, columns)) is not None:
            return part, _texts(file, names, f"id_{kind}" if kind else ID, len(part.x))
    x = next((name for name in names if name.lower() in ("x", "x_test")), names[0] if len(names) == 1 else None)
    if x is None:
        raise DataError(f"{file} needs the array x; it has {', '.join(names[:8]) or 'none'}", "the npz file needs the array x")
    part = LabelledRows(file, channels_first(for_torch(f"{file}, array {x}", _array(file, x, number=True))), None)
    return part, _texts(file, names, ID + x.lower().removeprefix("x"), len(part.x))


def _texts(file: Path, names: Sequence[str], wanted: str, rows: int) -> tuple[str, ...]:
    """Ids of the rows as they stand in the array `wanted`; () without one that fits."""
    try:
        texts = next((id_texts(file, _array(file, name)) for name in names if name.lower() == wanted), [])
    except DataError:  # it holds something else
        return ()
    return tuple(texts) if len(texts) == rows else ()


def _part(file: Path, kind: str, columns: Columns) -> LabelledRows | None:
    """The arrays x_{kind} and y_{kind}, or x and y where a file has only one part; None without them."""
    label, names = columns.label or "y", _names(file)
    exact = {name.lower(): name for name in names} | {name: name for name in names}
    for suffix in (f"_{kind}", "") if kind == "train" else (f"_{kind}" if kind else "",):
        x, y = exact.get(f"x{suffix}"), exact.get(f"{label}{suffix}") if columns.labelled else None
        if x is not None and (y is not None or not columns.labelled):
            inputs, labels = _array(file, x, number=True, reading=columns.reading), None if y is None else _array(file, y)
            if labels is None and not inputs.shape:
                raise DataError(
                    f"{file}: {x} is a single number; it needs a row for each example", "an array is a single number; it needs a row for each example"
                )
            if labels is not None and (not inputs.shape or labels.shape[:1] != inputs.shape[:1]):
                raise DataError(
                    f"{file}: {x} has shape {inputs.shape} and {y} {labels.shape}; they need the same number of rows",
                    "the inputs and the labels need the same number of rows",
                )
            groups = next((_array(file, key) for key in GROUP_KEYS if key in names), None) if kind == "train" else None
            if groups is not None and groups.shape != inputs.shape[:1]:
                groups = None
            inputs = inputs if isinstance(inputs, LazyRows) else channels_first(for_torch(f"{file}, array {x}", inputs))
            ids, no_ids = _ids(file, exact.get(f"{columns.id or ID}{suffix}"), len(inputs), columns) if columns.with_ids else (None, None)
            targets = None if labels is None else of_array(f"{file}, array {y}", labels, columns.numbers)
            return LabelledRows(file, inputs, targets, groups, ids, no_ids)
    return None


def _ids(file: Path, name: str | None, rows: int, columns: Columns) -> tuple[Array | None, str | None]:
    """(ids, None), or (None, why there are none); DataError in place of the latter if the job names their array. name: its name in the file."""
    try:
        if name is None:
            raise DataError(
                f"{file} has no array {columns.id or ID} beside x; name it with data.id (found: {', '.join(_names(file)[:8])})",
                "the npz file has no array of ids; name it with data.id",
            )
        ids = ids_of(f"{file}, array {name}", _array(file, name))
        if len(ids) != rows:
            raise DataError(
                f"{file}: x has {rows} rows and {name} {len(ids)}; they need the same number of rows",
                "the inputs and the ids need the same number of rows",
            )
        return ids, None
    except DataError as error:
        if columns.id is not None:
            raise
        return None, str(error)


def _names(file: Path) -> list[str]:
    """Names of the arrays."""
    return _opened(file, lambda archive: [name.removesuffix(".npy") for name in archive.namelist()])


def _opened(file: Path, read: Callable[[zipfile.ZipFile], Any]) -> Any:
    try:
        with zipfile.ZipFile(file) as archive:
            return read(archive)
    except DataError:
        raise
    except Exception as error:  # zipfile, lzma, zlib and numpy each raise their own
        raise DataError(f"{file} cannot be read as npz: {error or type(error).__name__}", "a file cannot be read as npz") from None


def _array(file: Path, name: str, number: bool = False, reading: str = "whole") -> Array:
    """An array, whose header is judged before anything is unpacked. number: it must hold numbers. reading: as in Columns."""
    where = f"{file}, array {name}"

    def read(archive: zipfile.ZipFile) -> Array:
        member = archive.getinfo(f"{name}.npy")
        with archive.open(member) as content:
            version = np.lib.format.read_magic(content)
            header = np.lib.format.read_array_header_1_0 if version == (1, 0) else np.lib.format.read_array_header_2_0
            (shape, by_column, dtype), start = header(content), content.tell()
        if number or dtype.hasobject:
            check_numbers(where, dtype)
        size = prod(shape) * dtype.itemsize
        lazy = reading != "whole" and size > LARGE_BYTES and (not by_column or reading == "headers")
        check_room(where, size // shape[0] if lazy else size)
        if not 0 <= size <= member.file_size or min(shape, default=0) < 0:
            raise DataError(
                f"{where} declares shape {shape} = {size} B but holds {member.file_size} B; write it again",
                "an array has another size than it declares; write it again",
            )
        if lazy:
            from fog_learning.data.array_files.disk_rows import DiskRows

            reader = DiskRows(where, shape, dtype, lambda rows: channels_first(for_torch(where, rows)))
            check_room(where, 8 * shape[0])
            if reading == "lazy":
                reader.open(archive, member, start)
            return lazy_rows(reader, shape[0])
        with archive.open(member) as content:
            return np.lib.format.read_array(content, allow_pickle=False)

    return _opened(file, read)


def channels_first(x: Array) -> Array:
    """(N,) gets a column; uint8 (N,H,W) gets a channel axis; (N,H,W,1|3) becomes (N,1|3,H,W); other shapes stay."""
    if x.ndim == 1:
        return x[:, None]
    if x.dtype.name == "uint8" and x.ndim == 3:
        return x[:, None]
    if x.ndim == 4 and x.shape[-1] in (1, 3) and x.shape[1] not in (1, 3):
        return turned(x, (0, 3, 1, 2))
    return x

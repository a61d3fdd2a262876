"""Load a data set, or the rows to predict, from numpy's npz files."""

from __future__ import annotations

import sys
import zipfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from math import prod
from pathlib import Path
from typing import Any, Final

import numpy as np

from fog_learning.array_type import Array
from fog_learning.data.arrays import (
    ROW_BYTES,
    TORCH_DTYPE_PROMOTIONS,
    check_fits_in_memory,
    check_numeric_dtype,
    to_torch_compatible,
    transpose_in_place,
)
from fog_learning.data.base import DataError, Dataset, LoadOptions, rows_of
from fog_learning.data.ids import DEFAULT_ID_COLUMN, id_texts, parse_ids
from fog_learning.data.labels import Labels, labels_from_array
from fog_learning.data.lazy import LARGE_BYTES, LazyRows, lazy_rows
from fog_learning.data.tables.error_codes import error_code_notes, find_error_codes
from fog_learning.data.tables.reader import Column
from fog_learning.data.train_test import (
    VALIDATION_NAMES,
    LabelledRows,
    assemble_dataset,
    files_with_suffix,
    find_train_test_files,
    refuse_column_options,
    unused_validation_note,
)

GROUP_KEYS: Final = ("subject", "group", "writer")
"""The names of an array that says from which person each row comes. Test rows are then held out by person."""
_MAX_TABLE_COLUMNS: Final = 60


def load_npz(name: str, path: Path, options: LoadOptions) -> Dataset | None:
    """Load a data set from npz files, or return None if `path` holds none.

    `path` is an npz file, a folder with one, or a folder with `*train*.npz` and `*test*.npz`. A file holds `x_train`
    and `y_train`, optionally with `x_test` and `y_test`, or it holds `x` and `y`, optionally with `subject`.
    `options.label` names an array to use in place of `y`. A validation file, or arrays such as `x_val`, are the test
    part if there is no other.

    Raises:
        DataError: A file lacks these arrays or is malformed.
    """
    files = find_train_test_files(path, ".npz")
    if files is None:
        return None
    # An npz file has no columns to select, but `label` and `id` are allowed, because here they name arrays.
    refuse_column_options(path, replace(options, label=None, id=None))
    train_file, test_file = files
    train = _read_part(train_file, "train", options)
    if train is None:
        label = options.label or "y"
        required_arrays = (
            f"the arrays x and {label}, or x_train and {label}_train" if options.labelled else "the array x or x_train"
        )
        raise DataError(
            f"{train_file} needs {required_arrays}; it has {', '.join(_array_names(train_file)[:8]) or 'none'}",
            f"the npz file needs {required_arrays}",
        )
    if test_file is None:
        test_name, test = _read_first_part(train_file, ("test", *VALIDATION_NAMES), options)
    else:
        test_name, test = _read_first_part(test_file, ("test", "", *VALIDATION_NAMES), options)
        if test is None:
            required_arrays = f"the arrays x and {options.label or 'y'}" if options.labelled else "the array x"
            raise DataError(
                f"{test_file} needs {required_arrays}; it has {', '.join(_array_names(test_file)[:8]) or 'none'}",
                f"the npz file of the test part needs {required_arrays}",
            )
    unused = [file.name for file in files_with_suffix(path, ".npz") if file not in files]
    if test_file is not None or test_name == "test":
        validation_arrays = {f"x_{part_name}" for part_name in VALIDATION_NAMES}
        unused += [array for array in _array_names(train_file) if array.lower() in validation_arrays]
    notes: tuple[str, ...] = (unused_validation_note(path, ", ".join(unused)),) if unused else ()
    if not options.private:
        train, notes = _without_error_codes(train, notes)
        test, notes = (None, notes) if test is None else _without_error_codes(test, notes)
    return assemble_dataset(name, path, train, test, notes=notes, hold_out_test=options.hold_out_test)


def _without_error_codes(part: LabelledRows, notes: tuple[str, ...]) -> tuple[LabelledRows, tuple[str, ...]]:
    """Drop the rows with an error code from an array that resembles a table, unlike pixels, tokens or spectra."""
    x, y = part.x, part.y
    if isinstance(x, LazyRows) or x.ndim != 2 or x.dtype.kind != "f" or x.shape[1] > _MAX_TABLE_COLUMNS:
        return part, notes
    columns = {f"column {index}": Column("number", values) for index, values in enumerate(x.T)}
    if isinstance(y, Labels):
        columns["y"] = Column("word", y.index, y.names)
    elif y is not None and y.ndim == 1:
        columns["y"] = Column("number", y)
    masks = find_error_codes(columns, "y")
    if not masks or not (kept := ~np.logical_or.reduce([*masks.values()])).any():
        return part, notes
    y = replace(y, index=y.index[kept]) if isinstance(y, Labels) else rows_of(y, kept)
    notes += tuple(error_code_notes(part.location, columns, masks))
    return replace(part, x=x[kept], y=y, groups=rows_of(part.groups, kept), ids=rows_of(part.ids, kept)), notes


def _read_first_part(file: Path, part_names: Sequence[str], options: LoadOptions) -> tuple[str, LabelledRows | None]:
    """Return the name and the rows of the first of these parts that the file has. The rows are None if it has none."""
    for part_name in part_names:
        if (part := _read_part(file, part_name, options)) is not None:
            return part_name, part
    return "", None


def read_prediction_arrays(file: Path, options: LoadOptions) -> tuple[LabelledRows, tuple[str, ...]]:
    """Read the rows to predict from an npz file, preferring `x`, then the test part, then the training part.

    A file with a single array may give it any name.

    Returns:
        The rows, with their labels if the file has any, and their ids as strings (empty without ids).
    """
    names = _array_names(file)
    part_name, part = _read_first_part(file, ("", "test", "train"), options)
    if part is not None:
        return part, _read_id_texts(file, names, f"id_{part_name}" if part_name else DEFAULT_ID_COLUMN, len(part.x))
    only_name = names[0] if len(names) == 1 else None
    x_name = next((name for name in names if name.lower() in ("x", "x_test")), only_name)
    if x_name is None:
        raise DataError(
            f"{file} needs the array x; it has {', '.join(names[:8]) or 'none'}", "the npz file needs the array x"
        )
    x = to_torch_compatible(f"{file}, array {x_name}", _read_array(file, x_name, require_numeric=True))
    part = LabelledRows(file, channels_first(x), None)
    ids_name = DEFAULT_ID_COLUMN + x_name.lower().removeprefix("x")
    return part, _read_id_texts(file, names, ids_name, len(part.x))


def _read_id_texts(file: Path, names: Sequence[str], array_name: str, rows: int) -> tuple[str, ...]:
    """Return the row ids in `array_name` as strings, or () if that array is missing or does not match the rows."""
    try:
        texts = next((id_texts(file, _read_array(file, name)) for name in names if name.lower() == array_name), [])
    except DataError:  # it holds something else
        return ()
    return tuple(texts) if len(texts) == rows else ()


def _read_part(file: Path, part_name: str, options: LoadOptions) -> LabelledRows | None:
    """Read `x_{part_name}` and `y_{part_name}`, or return None.

    An empty `part_name` means plain `x` and `y`, to which the training part also falls back. `y` is read and required
    only if `options.labelled` is set.
    """
    label = options.label or "y"
    names = _array_names(file)
    stored_names = {name.lower(): name for name in names} | {name: name for name in names}
    suffixes = [f"_{part_name}" if part_name else ""]
    if part_name == "train":
        suffixes.append("")
    for suffix in suffixes:
        x_name = stored_names.get(f"x{suffix}")
        y_name = stored_names.get(f"{label}{suffix}") if options.labelled else None
        if x_name is None or (y_name is None and options.labelled):
            continue
        inputs = _read_array(file, x_name, require_numeric=True, read_mode=options.read_mode)
        labels = None if y_name is None else _read_array(file, y_name)
        if labels is None and not inputs.shape:
            raise DataError(
                f"{file}: {x_name} is a single number; it needs a row for each example",
                "an array is a single number; it needs a row for each example",
            )
        if labels is not None and (not inputs.shape or labels.shape[:1] != inputs.shape[:1]):
            raise DataError(
                f"{file}: {x_name} has shape {inputs.shape} and {y_name} {labels.shape}; "
                "they need the same number of rows",
                "the inputs and the labels need the same number of rows",
            )
        groups = next((_read_array(file, key) for key in GROUP_KEYS if key in names and part_name == "train"), None)
        if groups is not None and groups.shape != inputs.shape[:1]:
            groups = None
        if not isinstance(inputs, LazyRows):
            inputs = channels_first(to_torch_compatible(f"{file}, array {x_name}", inputs))
        ids, no_ids_reason = None, None
        if options.with_ids:
            ids_name = stored_names.get(f"{options.id or DEFAULT_ID_COLUMN}{suffix}")
            ids, no_ids_reason = _read_ids(file, ids_name, len(inputs), options)
        targets = None
        if labels is not None:
            targets = labels_from_array(f"{file}, array {y_name}", labels, options.regression, options.label_maps)
        return LabelledRows(file, inputs, targets, groups, ids, no_ids_reason)
    return None


def _read_ids(file: Path, name: str | None, rows: int, options: LoadOptions) -> tuple[Array | None, str | None]:
    """Read the id array `name`, and return `(ids, None)` or `(None, reason)`.

    If the job names the id array, raise `DataError` instead of returning a reason.
    """
    try:
        if name is None:
            raise DataError(
                f"{file} has no array {options.id or DEFAULT_ID_COLUMN} beside x; name it with data.id (found: "
                f"{', '.join(_array_names(file)[:8])})",
                "the npz file has no array of ids; name it with data.id",
            )
        ids = parse_ids(f"{file}, array {name}", _read_array(file, name))
        if len(ids) != rows:
            raise DataError(
                f"{file}: x has {rows} rows and {name} {len(ids)}; they need the same number of rows",
                "the inputs and the ids need the same number of rows",
            )
        return ids, None
    except DataError as error:
        if options.id is not None:
            raise
        return None, str(error)


def _array_names(file: Path) -> list[str]:
    with _open_archive(file) as archive:
        return [name.removesuffix(".npy") for name in archive.namelist()]


@contextmanager
def _open_archive(file: Path) -> Iterator[zipfile.ZipFile]:
    try:
        with zipfile.ZipFile(file) as archive:
            yield archive
    except DataError:
        raise
    except Exception as error:  # zipfile, lzma, zlib and numpy each raise their own
        raise DataError(
            f"{file} cannot be read as npz: {error or type(error).__name__}", "a file cannot be read as npz"
        ) from None


def _read_array(file: Path, name: str, require_numeric: bool = False, read_mode: str = "whole") -> Array:
    """Read one array, validating its header before anything is unpacked.

    With `read_mode` "whole", it is loaded into memory. With "lazy", a large array comes as `LazyRows`, which stay on
    disk until they are needed. "headers" is like "lazy", but only the shape of those rows is usable.
    """
    location = f"{file}, array {name}"
    with _open_archive(file) as archive:
        member = archive.getinfo(f"{name}.npy")
        with archive.open(member) as content:
            version = np.lib.format.read_magic(content)
            read_header = (
                np.lib.format.read_array_header_1_0 if version == (1, 0) else np.lib.format.read_array_header_2_0
            )
            shape, fortran_order, dtype = read_header(content)
            header_bytes = content.tell()
        if require_numeric or dtype.hasobject:
            check_numeric_dtype(location, dtype)
        size = prod(shape) * dtype.itemsize
        lazy = read_mode != "whole" and size > LARGE_BYTES and (not fortran_order or read_mode == "headers")
        check_fits_in_memory(location, _needed_bytes(shape, dtype, lazy))
        if not 0 <= size <= member.file_size or min(shape, default=0) < 0:
            raise DataError(
                f"{location} declares shape {shape} = {size} B but holds {member.file_size} B; write it again",
                "an array has another size than it declares; write it again",
            )
        if lazy:
            from fog_learning.data.array_files.disk_rows import DiskRowReader

            reader = DiskRowReader(
                location, shape, dtype, lambda rows: channels_first(to_torch_compatible(location, rows))
            )
            if read_mode == "lazy":
                reader.open(archive, member, header_bytes)
            return lazy_rows(reader, shape[0])
        with archive.open(member) as content:
            array = np.lib.format.read_array(content, allow_pickle=False)
        if dtype.kind == "U" and size:
            _check_code_points(location, array)
        return array


def _check_code_points(location: str, texts: Array) -> None:
    """Refuse characters beyond Unicode, from which numpy would make strings that Python cannot handle."""
    code_points = texts.ravel(order="K").view(f"{texts.dtype.byteorder}u4")
    if code_points.max() > sys.maxunicode:
        raise DataError(f"{location} holds damaged text; write it again", "an array holds damaged text; write it again")


def _needed_bytes(shape: tuple[int, ...], dtype: np.dtype[Any], lazy: bool) -> int:
    """Return the memory that an array takes until it is part of a data set. Of a lazy one, one row at a time is read."""
    rows = shape[0] if shape else 1
    value_bytes = dtype.itemsize
    promoted_name = TORCH_DTYPE_PROMOTIONS.get(dtype.name)
    if promoted_name or not dtype.isnative:  # `to_torch_compatible` makes a copy
        value_bytes += np.dtype(promoted_name or dtype).itemsize
    if lazy:
        return prod(shape[1:]) * value_bytes + rows * ROW_BYTES
    size = prod(shape) * value_bytes
    return size + size // 5 + rows * ROW_BYTES  # a fifth is copied when it is held out


def channels_first(x: Array) -> Array:
    """Bring an array into the layout that models expect.

    Shape (N,) becomes (N, 1), and uint8 (N, H, W) becomes (N, 1, H, W). Shape (N, H, W, C) with 1 or 3 channels is
    transposed in place to (N, C, H, W). Other shapes are unchanged.
    """
    if x.ndim == 1:
        return x[:, None]
    if x.dtype.name == "uint8" and x.ndim == 3:
        return x[:, None]
    if x.ndim == 4 and x.shape[-1] in (1, 3) and x.shape[1] not in (1, 3):
        return transpose_in_place(x, (0, 3, 1, 2))
    return x

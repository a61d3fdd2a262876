"""Load the rows for which a trained model makes predictions.

The files have the same formats as data sets, but they need no labels and are not split into training and test rows.
Throughout, `shape` is the shape of one example. `inputs` describes the model's columns if its training table had
categorical, time or missing values, and is empty if the model takes plain numbers.
"""

from __future__ import annotations

import json
import tempfile
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import chain, repeat
from math import prod
from pathlib import Path, PurePath
from typing import Any

import numpy as np

from fog_common.wire.data.conventions import TableConventions
from fog_common.wire.data.inputs import InputColumn
from fog_learning.array_type import Array
from fog_learning.data.array_files.npz import channels_first, read_prediction_arrays
from fog_learning.data.arrays import check_numeric_dtype, to_torch_compatible
from fog_learning.data.base import DataError, LoadOptions
from fog_learning.data.ids import try_parse_ids
from fog_learning.data.images.folders import IMAGE_SUFFIXES, read_prediction_images
from fog_learning.data.labels import Labels
from fog_learning.data.requests.served_columns import shape_matches
from fog_learning.data.tables.column_roles import format_column_names
from fog_learning.data.tables.files import table_suffix
from fog_learning.data.tables.prediction import PredictionInputs, read_prediction_table
from fog_learning.data.tables.reader.files import TABLE_SUFFIXES_HINT


def read_npy_rows(file: Path) -> Array:
    """Read the array of an npy file. Raise `DataError` if it is malformed, and `OSError` if it cannot be opened."""
    try:
        return np.array(np.lib.format.open_memmap(file, mode="r"))  # mapping fails if the header overstates the size
    except (ValueError, EOFError) as error:
        raise _no_rows_error(file, error) from None


def read_json_rows(file: Path, features: tuple[str, ...]) -> tuple[Any, bool]:
    """Read the rows of a JSON file.

    Named values are put into the order of `features`. They may come in the forms that pandas writes: an object per row,
    a list or an object per column, or `columns` beside `data`.

    Returns:
        The values, and whether the file names them.

    Raises:
        DataError: The file is not JSON, or its names do not match the model's.
        OSError: The file cannot be read.
    """
    try:
        value = json.loads(file.read_bytes())
    except (ValueError, RecursionError) as error:
        raise _no_rows_error(file, error) from None
    rows = _to_records(file, value, features) if isinstance(value, dict) else value
    if not (isinstance(rows, list) and rows and all(isinstance(row, dict) for row in rows)):
        return rows, False
    if not features:
        raise DataError(f"{file}: the model was not trained on named columns; give an array of numbers")
    try:
        return [[row[name] for name in features] for row in rows], True
    except KeyError as error:
        raise DataError(f"{file}: a row has no key {error}, on which the model was trained") from None


def _to_records(file: Path, value: dict[str, Any], features: tuple[str, ...]) -> list[Any]:
    """Convert a JSON object in one of pandas' layouts to a list with one entry per row."""
    feature_columns = {name: value[name] for name in features if name in value}
    try:
        if not feature_columns:
            if isinstance(rows := value.get("data"), list):
                return [dict(zip(value["columns"], row, strict=True)) for row in rows] if "columns" in value else rows
            if value and all(isinstance(row, dict) for row in value.values()):
                return list(value.values())
        elif all(isinstance(column, list) for column in feature_columns.values()):
            return [dict(zip(feature_columns, row, strict=True)) for row in zip(*feature_columns.values(), strict=True)]
        elif all(isinstance(column, dict) for column in feature_columns.values()):
            return [
                {name: column[key] for name, column in feature_columns.items()}
                for key in dict.fromkeys(chain.from_iterable(feature_columns.values()))
            ]
    except (ValueError, KeyError, TypeError):
        raise DataError(f"{file}: the columns have different lengths; each needs one value for every row") from None
    return [value]


def _no_rows_error(file: Path, error: Exception) -> DataError:
    return DataError(f"{file} holds no rows of numbers of equal length: {str(error).partition(';')[0][:200]}")


def reshape_to_rows(file: Path, values: Any, shape: tuple[int, ...]) -> Array:
    """Reshape one or more rows, which may be flat, to (rows, *shape). An axis of -1 in `shape` may have any length.

    Values that do not match are returned with channels first, for the caller to check.

    Raises:
        DataError: The values are empty, ragged, incomplete or not numeric.
    """
    try:
        # One long word would make numpy widen every value to its length, so only that word is converted, and refused.
        items = np.asarray(values, object).flat if isinstance(values, list) else ()
        word = next((item for item in items if isinstance(item, str)), None)
        x = np.asarray(values if word is None else word)
    except ValueError as error:
        raise _no_rows_error(file, error) from None
    if x.dtype == object and None in x.flat:
        first_incomplete_row = np.argwhere(np.equal(np.atleast_2d(x), np.array(None)))[0][0]
        raise DataError(f"{file}, row {first_incomplete_row + 1}: a value is missing; correct or remove the row")
    check_numeric_dtype(file, x.dtype)
    if not x.size:
        raise DataError(f"{file} has no rows")
    x = np.atleast_1d(x)
    for rows in (x, x[None], x[:, None], x[None, None]):  # the row axis, the channel axis or both may be absent
        if shape_matches(rows.shape[1:], shape):
            return rows
    if x.ndim <= 2 and -1 not in shape and x.shape[-1] == prod(shape):
        return x.reshape(-1, *shape)
    return channels_first(x[None] if x.ndim in (1, len(shape)) else x)


def load_prediction_inputs(
    path: Path, options: LoadOptions, shape: tuple[int, ...], inputs: Sequence[InputColumn] = ()
) -> PredictionInputs:
    """Return all rows of `read_prediction_inputs` at once."""
    return next(read_prediction_inputs(path, options, shape, inputs))


def read_prediction_inputs(
    path: Path, options: LoadOptions, shape: tuple[int, ...], inputs: Sequence[InputColumn] = (), in_parts: bool = False
) -> Iterator[PredictionInputs]:
    """Yield the rows of a table, a JSON, npy or npz file, an image, or a folder of images.

    Args:
        options: The model's features and label, and how the files are read.
        shape: The shape of one row, as for `reshape_to_rows`.
        inputs: The model's columns if they need encoding, or () for plain numbers.
        in_parts: As for `read_prediction_table`.

    Raises:
        DataError: The path cannot be read, or its content does not suit the model.
    """
    suffix = path.suffix.lower()
    is_image_input = path.is_dir() or suffix in IMAGE_SUFFIXES
    try:
        if options.windows is not None:
            from fog_learning.data.series.windows import read_prediction_windows, series_files

            if files := series_files(path, options.format):
                yield read_prediction_windows(files, options, shape)
                return
        parts: Iterable[PredictionInputs]
        if not is_image_input and suffix == ".json":
            parts = [_inputs_from_values(path, *read_json_rows(path, options.features), options, shape, inputs)]
        elif not is_image_input and table_suffix(path):
            parts = read_prediction_table(path, options, inputs, in_parts)
            parts = parts if inputs else (replace(part, x=reshape_to_rows(path, part.x, shape)) for part in parts)
        elif inputs:
            raise DataError(
                f"{path}: the model takes the columns {format_column_names(options.features)}, not an array; "
                "give a table or JSON"
            )
        else:
            parts = [_read_array_inputs(path, is_image_input, options, shape)]
        for part in parts:
            # A row's name is its id or its image's file name. Only whole files are matched by their ids.
            names = () if in_parts else [PurePath(name).stem if is_image_input else name for name in part.names]
            yield replace(part, ids=try_parse_ids(path, names, required=False)[0] if names else None)
    except OSError as error:
        raise DataError(f"{error.filename or path} cannot be read: {error.strerror or error}") from None


def _inputs_from_values(
    path: Path,
    rows: Any,
    has_names: bool,
    options: LoadOptions,
    shape: tuple[int, ...],
    inputs: Sequence[InputColumn] = (),
) -> PredictionInputs:
    """Convert a row or a list of rows from JSON, as `load_prediction_inputs` does.

    `has_names` says whether the file named the values, so that their order is not a guess.
    """
    order = () if has_names else options.features
    if not inputs:
        return PredictionInputs(
            to_torch_compatible(path, reshape_to_rows(path, rows, shape)), (), assumed_column_order=order
        )
    if not (isinstance(rows, list) and rows and isinstance(rows[0], list)):  # it is a single row
        rows = [rows]
    if not all(isinstance(row, list) and len(row) == len(inputs) for row in rows):
        raise DataError(f"{path}: each row needs {len(inputs)} values ({format_column_names(options.features)})")
    # Go through a temporary file, since the table reader knows the spellings of times, booleans and missing values.
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder, "rows.jsonl")
        file.write_text("".join(json.dumps(dict(zip(options.features, row, strict=True))) + "\n" for row in rows))

        def rewrite_location(text: str) -> str:
            return text.replace(f"{file}, line", f"{path}, row").replace(str(file), str(path))

        table_options = LoadOptions(
            features=options.features, format=options.format, conventions=options.conventions or TableConventions()
        )
        try:
            (loaded,) = read_prediction_table(file, table_options, inputs)
        except DataError as error:
            raise DataError(rewrite_location(str(error))) from None
    return replace(loaded, notes=tuple(map(rewrite_location, loaded.notes)), assumed_column_order=order)


def _read_array_inputs(
    path: Path, is_image_input: bool, options: LoadOptions, shape: tuple[int, ...]
) -> PredictionInputs:
    notes: tuple[str, ...] = ()
    if is_image_input:
        examples, row_names, notes = read_prediction_images(path, options, colour=len(shape) == 3 and shape[0] == 3)
    elif path.suffix.lower() == ".npz":
        examples, row_names = read_prediction_arrays(path, options)
    elif path.suffix.lower() == ".npy":
        return _inputs_from_values(path, read_npy_rows(path), False, options, shape)
    else:
        raise DataError(
            f"{path} is neither a table, a JSON, npy or npz file nor an image or a folder of images; "
            f"{TABLE_SUFFIXES_HINT}"
        )
    # `y` holds either classes, as each row's `index` into their `names`, or the targets of a regression.
    inputs = PredictionInputs(examples.x, row_names, notes=notes, assumed_column_order=options.features)
    if isinstance(y := examples.y, Labels):
        return replace(inputs, labels=tuple(y.names[index] for index in y.index.tolist()))
    return replace(inputs, targets=y)


def align_sources(files: Mapping[str, PredictionInputs]) -> tuple[PredictionInputs, list[Array]]:
    """Match the rows of several files that hold different features of the same examples.

    This is for a model that combines several data sources, with one file for each. Rows are matched by id, or by
    position if any file has no ids.

    Returns:
        The names and labels of all examples, without x, and for each file the row that holds each example, or -1.

    Raises:
        DataError: The files contradict each other.
    """
    known_ids = [file_inputs.ids for file_inputs in files.values() if file_inputs.ids is not None]
    if len(known_ids) < len(files):
        _check_rows_align(files)
        ids_by_file: list[Iterable[int]] = [range(len(file_inputs.x)) for file_inputs in files.values()]
    else:
        ids_by_file = [ids.tolist() for ids in known_ids]
    position_by_id = {
        example_id: index for index, example_id in enumerate(dict.fromkeys(chain.from_iterable(ids_by_file)))
    }
    names = [""] * len(position_by_id)
    labels = [""] * len(position_by_id)
    targets = None
    rows_by_file = []
    for (file, file_inputs), file_ids in zip(files.items(), ids_by_file, strict=True):
        positions = np.array([position_by_id[example_id] for example_id in file_ids])
        rows = np.full(len(position_by_id), -1)
        rows[positions] = np.arange(len(positions))
        rows_by_file.append(rows)
        examples = zip(
            positions.tolist(), file_inputs.names or repeat(""), file_inputs.labels or repeat(""), strict=False
        )
        for row, (index, name, label) in enumerate(examples, 1):
            names[index] = names[index] or name or str(row)
            if label and labels[index] and label != labels[index]:
                raise DataError(
                    f"{file}: the label of row {name or row} is {label}, another file says {labels[index]}; "
                    "the files are about the same examples"
                )
            labels[index] = labels[index] or label
        if file_inputs.targets is not None:
            file_targets = file_inputs.targets.reshape(len(positions), -1)
            if targets is None:
                targets = np.full((len(position_by_id), file_targets.shape[1]), np.nan)
            if file_targets.shape[1] != targets.shape[1]:
                raise DataError(
                    f"{file} has {file_targets.shape[1]} numbers to learn per row, another file {targets.shape[1]}"
                )
            targets[positions] = file_targets
    notes = tuple(note for file_inputs in files.values() for note in file_inputs.notes)
    column_order = tuple(column for file_inputs in files.values() for column in file_inputs.assumed_column_order)
    merged = PredictionInputs(
        np.empty(0), tuple(names), tuple(labels), targets, notes=notes, assumed_column_order=column_order
    )
    return merged, rows_by_file


def _check_rows_align(files: Mapping[str, PredictionInputs]) -> None:
    """Raise `DataError` unless the files can hold the same examples, row by row."""
    (first, first_inputs), *others = files.items()
    for file, file_inputs in others:
        if len(file_inputs.x) != len(first_inputs.x):
            raise DataError(
                f"{file} has {len(file_inputs.x)} rows, {first} {len(first_inputs.x)}; "
                "unless every file has ids, rows are matched by their position"
            )
        for row, (name, other) in enumerate(zip(file_inputs.names, first_inputs.names, strict=False), 1):
            if name != other:
                raise DataError(
                    f"row {row} is {name} in {file}, and {other} in {first}; "
                    "unless every file has ids, rows are matched by their position"
                )

"""Converts between tables, request bodies and model inputs when a model's columns are not all numeric.

`fogctl predict` and `fogctl infer` use this. A "raw" row holds the values as they are in the table, before they are
encoded as numbers. A column of kind "word" is categorical. A model's signature describes its input tensors, with the
datatypes of the Open Inference Protocol (BYTES for strings) and -1 for an axis of any length. Its `features` are the
names of the table's columns, and its `columns` add their kinds, unless all are plain numbers.
`column_inputs` pairs each input tensor with the columns that it holds.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from math import isnan
from pathlib import Path
from typing import Any

import numpy as np
from msgspec.structs import replace as replace_struct

from fog_common.errors import ConfigError
from fog_common.wire.data.conventions import TableConventions
from fog_common.wire.data.inputs import InputColumn
from fog_common.wire.serving.deployment import Signature, TensorSpec
from fog_learning.core.arrays import Array
from fog_learning.data import LoadOptions
from fog_learning.data.requests.prediction_inputs import PredictionInputs, inputs_from_values, load_prediction_inputs
from fog_learning.data.requests.served_columns import column_inputs, served_columns
from fog_learning.data.tables.dataset import column_texts
from fog_learning.serving.inference.arrays import tensor_array
from fog_learning.serving.inference.messages import InferTensors
from foglearn.prediction import input_arrays


def takes_raw_rows(signature: Signature) -> bool:
    """Whether a served model takes unencoded rows of a table, with words, booleans, times or missing values."""
    has_raw_columns = bool(signature.columns) or (bool(signature.features) and signature.inputs[0].datatype == "BYTES")
    return (
        has_raw_columns
        and len(column_inputs(signature)) == len(signature.inputs)
        and all(len(spec.shape) == 2 for spec in signature.inputs)
    )


def load_raw_rows(file: Path, load_options: LoadOptions, signature: Signature) -> tuple[PredictionInputs, list[Array]]:
    """Return the rows of a file, and an array for each input of the model.

    The values are not encoded, because only the ONNX graph knows the vocabulary and how to fill in missing values.
    """
    if signature.columns:
        signature_columns = signature.columns
    else:
        _, signature_columns = column_inputs(signature)[0]
    # The reader accepts missing values only in a column that has a fill value. Any number will do, because the
    # values that are sent come from `raw_columns`, which are not filled in.
    input_columns = [
        InputColumn(column.name, column.kind, fill=0.0 if column.optional else None) for column in signature_columns
    ]
    loaded_rows = load_prediction_inputs(file, load_options, (-1,), input_columns)  # (-1,): each row is a flat vector
    if signature.columns:
        # A marker of missing values, such as NA, may be a word of the model's vocabulary, so read it again as a word.
        missing_markers = [marker for column in loaded_rows.raw_columns for marker in column.missing_markers]
        if missing_markers:
            not_missing = (*load_options.format.not_missing, *missing_markers)
            table_format = replace_struct(load_options.format, not_missing=not_missing)
            reloaded = load_prediction_inputs(file, replace(load_options, format=table_format), (-1,), input_columns)
            loaded_rows = replace(loaded_rows, raw_columns=reloaded.raw_columns, notes=reloaded.notes)
    values = {
        declared.name: column_texts(column) if declared.kind == "word" else column.values
        for declared, column in zip(signature_columns, loaded_rows.raw_columns, strict=True)
    }
    return loaded_rows, input_arrays(values, signature)


def load_rows_by_input(
    file: Path, load_options: LoadOptions, signature: Signature
) -> tuple[PredictionInputs, list[Array]]:
    """Do the same as `load_raw_rows` for a model that has a separate input for each column."""
    input_columns = [
        InputColumn(spec.name, "word" if spec.datatype == "BYTES" else "number") for spec in signature.inputs
    ]
    column_names = tuple(column.name for column in input_columns)
    loaded_rows = load_prediction_inputs(file, replace(load_options, features=column_names), (-1,), input_columns)
    values = (
        np.array(column_texts(column), object) if column.kind == "word" else column.values
        for column in loaded_rows.raw_columns
    )
    return loaded_rows, input_arrays(
        {name: x[:, None] for name, x in zip(column_names, values, strict=True)}, signature
    )


def served_signature(
    features: tuple[str, ...],
    shape: tuple[int, ...],
    inputs: Sequence[InputColumn],
    conventions: TableConventions = TableConventions(),
) -> Signature:
    """Return the signature that a trained model would have if it were served, in enough detail to parse a request.

    `inputs` describes its raw columns, and is empty if it takes only numbers.
    """
    if not inputs:
        return Signature(
            (TensorSpec("input", "FP64", (-1, *shape)),), outputs=(), features=features, conventions=conventions
        )
    word_column_count = sum(column.kind == "word" for column in inputs)
    specs = (
        TensorSpec("input", "FP64", (-1, len(inputs) - word_column_count)),
        TensorSpec("words", "BYTES", (-1, word_column_count)),
    )
    nonempty_specs = tuple(spec for spec in specs if spec.shape[1])
    return Signature(
        nonempty_specs, outputs=(), features=features, columns=served_columns(inputs), conventions=conventions
    )


def rows_from_request(
    file: Path, tensors: InferTensors, by_name: bool, signature: Signature, inputs: Sequence[InputColumn]
) -> PredictionInputs:
    """Encode the rows of a request to a model with raw columns. Raises ConfigError if they do not fit the model.

    `by_name` says whether the request named its columns. If not, the order that was assumed is recorded for the user.
    """
    tensors_by_name = {tensor.name: tensor for tensor in tensors}
    values: dict[str, list[Any]] = {}
    for spec, columns in column_inputs(signature):
        if spec.name not in tensors_by_name or tensors_by_name[spec.name].shape != (tensors[0].shape[0], len(columns)):
            raise ConfigError(
                f"{file}: the request needs an input {spec.name!r} of shape [rows, {len(columns)}], "
                "or an input for each column"
            )
        column_values = tensor_array(tensors_by_name[spec.name]).T.tolist()
        values.update(zip((column.name for column in columns), column_values, strict=True))
    missing_numbers = signature.missing_numbers
    rows = [
        [None if isinstance(value, float) and (isnan(value) or value in missing_numbers) else value for value in row]
        for row in zip(*(values[name] for name in signature.features), strict=True)
    ]
    options = LoadOptions(features=signature.features, conventions=signature.conventions or TableConventions())
    loaded_rows = inputs_from_values(file, rows, has_names=True, options=options, shape=(-1,), inputs=inputs)
    return loaded_rows if by_name else replace(loaded_rows, assumed_column_order=tuple(values))

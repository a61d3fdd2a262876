"""Rows of a model whose columns are not all numbers: between a table, the inputs of its served form, and the body of a request."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from math import isnan
from pathlib import Path
from typing import Any

import numpy as np
from msgspec.structs import replace as changed

from fog_common.errors import ConfigError
from fog_common.wire.data.inputs import InputColumn
from fog_common.wire.serving.deployment import Signature, TensorSpec
from fog_learning.core.arrays import Array
from fog_learning.data import Columns
from fog_learning.data.requests.prediction_inputs import Asked, asked_values, load_asked
from fog_learning.data.requests.served_columns import column_inputs, served_columns
from fog_learning.data.tables.dataset import texts_of
from fog_learning.serving.inference.arrays import tensor_array
from fog_learning.serving.inference.messages import InferTensors
from foglearn.prediction import input_arrays


def takes_raw_rows(signature: Signature) -> bool:
    """Whether a served model takes one row of a table at a time, with words, booleans, times or missing values."""
    raw = bool(signature.columns) or (bool(signature.features) and signature.inputs[0].datatype == "BYTES")
    return raw and len(column_inputs(signature)) == len(signature.inputs) and all(len(spec.shape) == 2 for spec in signature.inputs)


def served_rows(file: Path, columns: Columns, signature: Signature) -> tuple[Asked, list[Array]]:
    """(the rows of a file, the array of each input). The vocabulary and the values for missing ones are known only to the graph."""
    served = signature.columns or column_inputs(signature)[0][1]
    inputs = [InputColumn(each.name, each.kind, fill=0.0 if each.optional else None) for each in served]
    asked = load_asked(file, columns, (-1,), inputs)
    if signature.columns and (marks := [mark for column in asked.raw for mark in column.marks]):  # NA may be a word of the vocabulary
        kept = load_asked(file, replace(columns, format=changed(columns.format, not_missing=(*columns.format.not_missing, *marks))), (-1,), inputs)
        asked = replace(asked, raw=kept.raw, notes=kept.notes)
    values = {each.name: texts_of(column) if each.kind == "word" else column.values for each, column in zip(served, asked.raw, strict=True)}
    return asked, input_arrays(values, signature)


def rows_by_input(file: Path, columns: Columns, signature: Signature) -> tuple[Asked, list[Array]]:
    """As `served_rows`, for a model that has an input for each column."""
    inputs = [InputColumn(spec.name, "word" if spec.datatype == "BYTES" else "number") for spec in signature.inputs]
    asked = load_asked(file, replace(columns, features=tuple(each.name for each in inputs)), (-1,), inputs)
    values = (np.array(texts_of(column), object) if column.kind == "word" else column.values for column in asked.raw)
    return asked, input_arrays({each.name: x[:, None] for each, x in zip(inputs, values, strict=True)}, signature)


def served_form(features: tuple[str, ...], shape: tuple[int, ...], inputs: Sequence[InputColumn]) -> Signature:
    """The inputs that a result has when it is served, as far as reading a request needs them."""
    if not inputs:
        return Signature((TensorSpec("input", "FP64", (-1, *shape)),), (), features=features)
    words = sum(each.kind == "word" for each in inputs)
    specs = (TensorSpec("input", "FP64", (-1, len(inputs) - words)), TensorSpec("words", "BYTES", (-1, words)))
    return Signature(tuple(spec for spec in specs if spec.shape[1]), (), features=features, columns=served_columns(inputs))


def posted_rows(file: Path, tensors: InferTensors, by_name: bool, signature: Signature, inputs: Sequence[InputColumn]) -> Asked:
    """The encoded rows of a request to a model with raw columns. ConfigError if they do not fit."""
    given = {tensor.name: tensor for tensor in tensors}
    values: dict[str, list[Any]] = {}
    for spec, columns in column_inputs(signature):
        if spec.name not in given or given[spec.name].shape != (tensors[0].shape[0], len(columns)):
            raise ConfigError(f"{file}: the request needs an input {spec.name!r} of shape [rows, {len(columns)}], or an input for each column")
        values |= zip((column.name for column in columns), tensor_array(given[spec.name]).T.tolist(), strict=True)
    rows = [
        [None if isinstance(value, float) and isnan(value) else value for value in row]
        for row in zip(*(values[name] for name in signature.features), strict=True)
    ]
    asked = asked_values(file, rows, True, Columns(features=signature.features), (-1,), inputs)
    return asked if by_name else replace(asked, order=tuple(values))

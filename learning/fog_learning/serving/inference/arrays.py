"""Converts the tensors of inference requests and answers to and from numpy arrays, and validates their values.

A BYTES tensor becomes an array of `str` objects. The model's `Signature` says which values it takes. It has `columns`
if the input is a table with categories, times or optional values, and a `declared_input` if the model's author has
given the range of its pixels or audio samples.
"""

from __future__ import annotations

from math import isfinite, prod
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from fog_common.wire.serving.deployment import ServedColumn, Signature, TensorSpec
from fog_common.wire.text import printable
from fog_learning.data.requests.served_columns import column_inputs
from fog_learning.serving.inference.checks import DTYPES
from fog_learning.serving.inference.messages import InferTensor, pack_bytes, pack_texts, unpack_bytes, unpack_texts

MAX_TIMESTAMP_S: Final = 1e11
"""A larger timestamp would be after the year 5138, so it must be in a smaller unit than seconds."""

NUMPY_DTYPES: Final = {name: np.dtype(dtype) for name, dtype in DTYPES.items()}
DATATYPES: Final[dict[np.dtype[Any], Any]] = {dtype: name for name, dtype in NUMPY_DTYPES.items()}


def tensor_array(tensor: InferTensor) -> NDArray[Any]:
    """Return a validated tensor as an array, which is a view of its data unless it holds strings."""
    if tensor.datatype == "BYTES":
        return np.array(unpack_texts(tensor.data, prod(tensor.shape)), object).reshape(tensor.shape)
    return np.ndarray(tensor.shape, NUMPY_DTYPES[tensor.datatype], tensor.data)


def array_tensor(spec: TensorSpec, array: NDArray[Any]) -> InferTensor:
    """Return an array as a tensor. The array must already have the datatype of `spec`."""
    return InferTensor(
        spec.name, spec.datatype, array.shape, pack_texts(array.flat) if spec.datatype == "BYTES" else array.tobytes()
    )


def first_row(tensor: InferTensor) -> InferTensor:
    shape, data = (1, *tensor.shape[1:]), tensor.data[: len(tensor.data) // tensor.shape[0]]
    if tensor.datatype == "BYTES":
        data = pack_bytes(unpack_bytes(tensor.data, prod(tensor.shape))[: prod(shape)])
    return InferTensor(tensor.name, tensor.datatype, shape, data)


def has_nan(array: NDArray[Any]) -> bool:
    return array.dtype.kind == "f" and not _is_few_and_finite(array) and bool(np.isnan(array).any())


def _is_few_and_finite(array: NDArray[Any]) -> bool:
    """Settle the usual case of a single row in Python, which is faster than a call of numpy."""
    return array.size <= 100 and isfinite(sum(array.ravel().tolist()))


def values_problem(signature: Signature, name: str, array: NDArray[Any]) -> str | None:
    """Return why the model rejects the values of this input, or None.

    The message quotes no value. The array must already have the input's shape.
    """
    if signature.baselines and signature.windows:
        if name != signature.inputs[0].name:
            return None
        if optional := signature.baselines.optional:  # a machine may lack these, but not all its quantities
            is_absent = np.isnan(array).all(2) & np.isin(range(array.shape[1]), optional)
            array = np.where((is_absent & ~is_absent.all(1, keepdims=True))[:, :, None], 0.0, array)
        return _missing_or_invalid_problem(signature, name, array)
    declared = signature.declared_input
    # A detector may have been recognised without any declaration, and then takes the tensors that it always took.
    if declared and not signature.detector and _has_unscaled_row(array, *declared.value_range):
        low, high = declared.value_range
        return (
            f"input {name!r} holds unscaled whole numbers, but the model takes values from {low:.3g} to {high:.3g}; "
            f"scale them as training did, or send the {signature.media_noun}'s file"
        )
    missing_numbers = signature.missing_numbers
    if missing_numbers and array.dtype.kind == "f" and (is_marked := np.isin(array, missing_numbers)).any():
        problem = _missing_or_invalid_problem(signature, name, np.where(is_marked, np.nan, array))
        return problem and f"{problem} (the job's marks of a missing value count as NaN)"
    return _missing_or_invalid_problem(signature, name, array)


def _missing_or_invalid_problem(signature: Signature, name: str, array: NDArray[Any]) -> str | None:
    if not signature.columns:
        must_be_finite = signature.finite and array.dtype.kind == "f"
        if not must_be_finite or _is_few_and_finite(array) or np.isfinite(array).all():
            return None
    # A plain numeric input may have column names too, although `signature.columns` is empty.
    columns = next((columns for spec, columns in column_inputs(signature) if spec.name == name), ())
    if signature.columns:
        return _columns_problem(columns, array)
    # What remains is a plain numeric input with a value that is not finite.
    column_hint = ""
    if array.shape[1:2] == (len(columns),):
        first_bad_column = columns[np.argwhere(~np.isfinite(array))[0, 1]]
        column_hint = f"; column {printable(first_bad_column.name, 128)!r} needs a number in every row"
    return f"input {name!r} holds NaN or infinity, the model takes finite values only{column_hint}"


def _has_unscaled_row(array: NDArray[Any], low: float, high: float) -> bool:
    """Whether a row holds only integers and goes well beyond the range, as raw pixels or audio samples do.

    Random test inputs are not integers, so they are accepted even outside the range.
    """
    rows = array.reshape(len(array), -1)
    peaks = rows.max(1)
    out_of_range_rows = rows[np.isfinite(peaks) & (peaks > high + (high - low))]
    return bool((out_of_range_rows == out_of_range_rows.round()).all(1).any())


def _columns_problem(columns: tuple[ServedColumn, ...], array: NDArray[Any]) -> str | None:
    values = np.moveaxis(array, 1, -1)
    kinds = np.array([column.kind for column in columns])
    required = np.array([not column.optional for column in columns])
    missing = values == "" if array.dtype == object else np.isnan(values)
    masks_by_problem = {
        "the value is missing, and the model was trained without missing values there": missing & required
    }
    if array.dtype != object:
        masks_by_problem["expected a finite number"] = np.isinf(values)
        invalid_booleans = (kinds == "boolean") & ~missing & (values != 0) & (values != 1)
        invalid_times = (kinds == "time") & (np.abs(values) > MAX_TIMESTAMP_S)
        masks_by_problem["expected true or false, or 1 or 0"] = invalid_booleans
        masks_by_problem["expected seconds since 1970, not a smaller unit such as milliseconds"] = invalid_times
    for reason, mask in masks_by_problem.items():
        if mask.any():
            position = np.unravel_index(mask.argmax(), mask.shape)
            return f"column {printable(columns[position[-1]].name, 128)!r}, row {position[0] + 1}: {reason}"
    return None

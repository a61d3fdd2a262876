"""Writes the pre- and postprocessing at the two ends of an ONNX graph, so that a served model takes raw data.

The start encodes the columns of each row, and applies the scale of the training: `(x - shift) / divide`. The
end converts regression outputs back to their original unit. Both compute in float64, as training and
`fog_learning.load` do, because a shift rounded to float32 would move every row.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import nan, tau
from typing import Final

import numpy as np
from onnx import ModelProto, TensorProto, helper, numpy_helper

from fog_common.errors import ConfigError
from fog_common.wire.data.inputs import TIME_PERIODS_S, InputColumn, Inputs, Scale
from fog_learning.core.model_card import needs_float64
from fog_learning.data.requests.served_columns import served_columns
from fog_learning.serving.export.graph import OUTPUT, GraphWriter, batched_value_info, lengths_of, model_bytes

STRING_INPUT: Final = "words"
"""The name of the input that takes the categorical (string) columns."""
ML_DOMAIN: Final = "ai.onnx.ml"
ML_OPSET: Final = 2


def write_columns(
    writer: GraphWriter, name: str, columns: Sequence[InputColumn], missing_numbers: Sequence[float] = ()
) -> str:
    """Add inputs for a table's numeric and string columns, and return the name of the encoded float64 rows.

    `name` is the name of the numeric input, in which `missing_numbers` count as NaN.
    """
    writer.describe({"columns": served_columns(columns)})
    numeric_columns = [index for index, column in enumerate(columns) if column.kind != "word"]
    time_columns = [index for index, column in enumerate(columns) if column.kind == "time"]
    word_columns = [index for index, column in enumerate(columns) if column.kind == "word"]
    # `parts` are the encoded tensors, and `origins` gives the raw column behind each of their columns.
    # An origin of -1 marks the raw seconds of a time, which are dropped.
    parts = []
    origins = []
    if numeric_columns:
        filled = _write_filled_input(writer, name, [columns[index] for index in numeric_columns], missing_numbers)
        parts.append(filled)
        origins += [-1 if columns[index].kind == "time" else index for index in numeric_columns]
        if time_columns:
            parts.append(_write_time_phases(writer, filled, np.searchsorted(numeric_columns, time_columns).tolist()))
    if word_columns:
        writer.proto.opset_import.append(helper.make_opsetid(ML_DOMAIN, ML_OPSET))
        writer.graph.input.append(batched_value_info(STRING_INPUT, TensorProto.STRING, (len(word_columns),)))
        parts += [_write_one_hot(writer, position, columns[index].words) for position, index in enumerate(word_columns)]
    # A raw column's `width` is the number of columns into which it is encoded.
    origins += [index for index in (*time_columns, *word_columns) for _ in range(columns[index].width)]
    # Restore the order of the raw columns. Those with origin -1 sort first, and are skipped.
    order = np.argsort(origins, kind="stable")[len(time_columns) :]
    return writer.add("Gather", writer.add("Concat", *parts, axis=1), order, axis=1)


def _write_filled_input(
    writer: GraphWriter, name: str, columns: Sequence[InputColumn], missing_numbers: Sequence[float]
) -> str:
    """Add the numeric input, and return its name after missing values have been replaced by each column's `fill`."""
    writer.graph.input.append(batched_value_info(name, TensorProto.DOUBLE, (len(columns),)))
    if all(column.fill is None for column in columns):
        return name
    fills = [nan if column.fill is None else float(column.fill) for column in columns]
    is_missing = writer.add("IsNaN", name)
    for number in missing_numbers:
        is_missing = writer.add("Or", is_missing, writer.add("Equal", name, float(number)))
    return writer.add("Where", is_missing, fills, name)


def _write_time_phases(writer: GraphWriter, numeric_input: str, positions: Sequence[int]) -> str:
    """Encode times as sines and cosines. A cosine is a shifted sine, as older onnxruntime has no Cos in float64."""
    periods = np.tile(np.repeat(TIME_PERIODS_S, 2), len(positions))
    seconds = writer.add("Gather", numeric_input, np.repeat(positions, 2 * len(TIME_PERIODS_S)), axis=1)
    angles = writer.add("Mul", writer.add("Mod", seconds, periods, fmod=1), tau / periods)
    return writer.add("Sin", writer.add("Add", angles, np.resize([0, tau / 4], len(periods))))


def _write_one_hot(writer: GraphWriter, position: int, vocabulary: Sequence[str]) -> str:
    codes = np.arange(len(vocabulary))
    code = writer.add(
        "LabelEncoder",
        writer.add("Gather", STRING_INPUT, [position], axis=1),
        domain=ML_DOMAIN,
        keys_strings=list(vocabulary),
        values_int64s=codes.tolist(),
        default_int64=-1,
    )
    return writer.add("Cast", writer.add("Equal", code, codes), to=TensorProto.DOUBLE)


SCALE_INPUTS: Final = ("shift", "divide")
"""The extra inputs through which a graph takes the scale, if each serving node has a different one."""


def write_scaled_input(writer: GraphWriter, name: str, scales: Sequence[Inputs], per_node_scale: bool = False) -> str:
    """Add an input of raw rows, and return the name of the scaled float32 rows.

    `scales` has one entry or, with `per_node_scale`, one for each machine that has scaled its data in its own way.
    """
    inputs = scales[0]
    if inputs.columns:
        missing_numbers = inputs.conventions.missing_numbers if inputs.conventions else ()
        value = write_columns(writer, name, inputs.columns, missing_numbers)
    else:
        is_float64 = any(map(needs_float64, scales))
        writer.graph.input.append(
            batched_value_info(name, TensorProto.DOUBLE if is_float64 else TensorProto.FLOAT, inputs.shape)
        )
        value = name if is_float64 else writer.add("Cast", name, to=TensorProto.DOUBLE)
    broadcast_shape = (-1, *(1,) * (len(inputs.shape) - 1))
    for op, key in zip(("Sub", "Div"), SCALE_INPUTS, strict=True):
        if per_node_scale:
            writer.graph.input.append(helper.make_tensor_value_info(key, TensorProto.DOUBLE, [f"{key}_columns"]))
            value = writer.add(op, value, writer.add("Reshape", key, broadcast_shape))
        else:
            value = writer.add(op, value, np.array(getattr(inputs, key), float).reshape(broadcast_shape))
    return writer.node("Cast", [value], f"{name}.scaled", to=TensorProto.FLOAT)


def write_output(writer: GraphWriter, value: str, inputs: Inputs, outputs: int) -> None:
    """End the graph with (batch, outputs) float32 scores, or float64 targets in their original unit.

    Raises ConfigError if the targets' scale does not match the number of outputs.
    """
    element_type = TensorProto.FLOAT
    if inputs.target_shift or inputs.target_divide:
        if {len(inputs.target_shift), len(inputs.target_divide)} != {outputs}:
            raise ConfigError(f"the scale of the model's targets is not that of its {outputs} outputs")
        element_type = TensorProto.DOUBLE
        value = writer.add("Mul", writer.add("Cast", value, to=element_type), np.array(inputs.target_divide, float))
        value = writer.add("Add", value, np.array(inputs.target_shift, float))
    # The inputs of a model with several data sources are named by the user, so the usual name may be taken.
    name = f"{OUTPUT}_" if any(info.name == OUTPUT for info in writer.graph.input) else OUTPUT
    # `cut_points` holds the output of each block of layers, and the last block now ends here.
    block, scores = next(reversed(writer.cut_points.items()))
    shape = tuple(lengths_of(scores)[1:]) if inputs.label_shape else (outputs,)
    writer.cut_points[block] = batched_value_info(writer.node("Identity", [value], name), element_type, shape)
    writer.graph.output.append(writer.cut_points[block])


def embed_scale(content: bytes, scale: Scale) -> bytes:
    """Return an ONNX file with one node's scale built in, in place of its extra scale inputs.

    Raises ConfigError if the file has no such inputs, or if the scale does not fit its rows.
    """
    model = ModelProto.FromString(content)
    if tuple(info.name for info in model.graph.input[1:]) != SCALE_INPUTS:
        raise ConfigError("the model has its scale inside and takes no node's numbers")
    columns = lengths_of(model.graph.input[0])[1]
    if {len(scale.shift), len(scale.divide)} - {1, columns}:
        raise ConfigError(f"the node's scale is not that of the model's {columns} columns or channels")
    del model.graph.input[1:]
    model.graph.initializer.extend(
        numpy_helper.from_array(np.array(getattr(scale, key), np.float64), key) for key in SCALE_INPUTS
    )
    return model_bytes(model)

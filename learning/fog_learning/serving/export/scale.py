"""The two ends of an exported graph: raw rows become a model's inputs, and its outputs become targets in their own unit.

Both compute in float64, as training and `fog_learning.load` do: a shift that is rounded to float32 moves every row.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import nan, tau
from typing import Final

import msgspec
import numpy as np
from onnx import ModelProto, TensorProto, helper, numpy_helper

from fog_common.errors import ConfigError
from fog_common.wire.data.inputs import PERIODS_S, InputColumn, Inputs, Scale
from fog_learning.core.model_card import needs_float64
from fog_learning.data.requests.served_columns import served_columns
from fog_learning.serving.export.graph import OUTPUT, GraphWriter, rows_info

WORDS: Final = "words"
"""The input of strings."""
ML_DOMAIN, ML_OPSET = "ai.onnx.ml", 2


def write_columns(writer: GraphWriter, name: str, columns: Sequence[InputColumn]) -> str:
    """Add the inputs that `Signature.columns` describes; the name of the encoded rows, in float64. name: of the input of numbers."""
    writer.proto.metadata_props.add(key="columns", value=msgspec.json.encode(served_columns(columns)).decode())
    numbers = [at for at, column in enumerate(columns) if column.kind != "word"]
    times, words = ([at for at, column in enumerate(columns) if column.kind == kind] for kind in ("time", "word"))
    parts, origins = [], []  # tensors, and for each of their columns the raw one that it encodes; -1: the seconds of a time, which are dropped
    if numbers:
        parts.append(filled := _filled(writer, name, [columns[at] for at in numbers]))
        origins += [-1 if columns[at].kind == "time" else at for at in numbers]
        if times:
            parts.append(_phases(writer, filled, np.searchsorted(numbers, times).tolist()))
    if words:
        writer.proto.opset_import.append(helper.make_opsetid(ML_DOMAIN, ML_OPSET))
        writer.graph.input.append(rows_info(WORDS, TensorProto.STRING, (len(words),)))
        parts += [_one_hot(writer, place, columns[at].words) for place, at in enumerate(words)]
    origins += [at for at in (*times, *words) for _ in range(columns[at].width)]
    order = np.argsort(origins, kind="stable")[len(times) :]
    joined = writer.node("Concat", parts, f"{name}.parts", axis=1)
    return writer.node("Gather", [joined, writer.constant(f"{name}.order", order, np.int64)], f"{name}.encoded", axis=1)


def _filled(writer: GraphWriter, name: str, columns: Sequence[InputColumn]) -> str:
    writer.graph.input.append(rows_info(name, TensorProto.DOUBLE, (len(columns),)))
    if all(column.fill is None for column in columns):
        return name
    fills = writer.constant(f"{name}.fills", [nan if column.fill is None else column.fill for column in columns], np.float64)
    return writer.node("Where", [writer.node("IsNaN", [name], f"{name}.missing"), fills, name], f"{name}.filled")


def _phases(writer: GraphWriter, numbers: str, places: Sequence[int]) -> str:
    """The cosine is a shifted sine, because older releases of onnxruntime have no Cos in float64."""
    periods = np.tile(np.repeat(PERIODS_S, 2), len(places))
    value = writer.node(
        "Gather", [numbers, writer.constant("_time.places", np.repeat(places, 2 * len(PERIODS_S)), np.int64)], "_time.seconds", axis=1
    )
    value = writer.node("Mod", [value, writer.constant("_time.periods", periods, np.float64)], "_time.within", fmod=1)
    value = writer.node("Mul", [value, writer.constant("_time.speeds", tau / periods, np.float64)], "_time.angles")
    value = writer.node("Add", [value, writer.constant("_time.ahead", np.resize([0, tau / 4], len(periods)), np.float64)], "_time.shifted")
    return writer.node("Sin", [value], "_time.phases")


def _one_hot(writer: GraphWriter, place: int, words: Sequence[str]) -> str:
    name, codes = f"_word{place}", list(range(len(words)))
    value = writer.node("Gather", [WORDS, writer.constant(f"{name}.place", [place], np.int64)], f"{name}.text", axis=1)
    value = writer.node("LabelEncoder", [value], f"{name}.code", domain=ML_DOMAIN, keys_strings=list(words), values_int64s=codes, default_int64=-1)
    value = writer.node("Equal", [value, writer.constant(f"{name}.codes", codes, np.int64)], f"{name}.equal")
    return writer.node("Cast", [value], f"{name}.hot", to=TensorProto.DOUBLE)


SCALE_INPUTS: Final = ("shift", "divide")
"""The further inputs of a graph with `Signature.own_scale`."""


def write_input(writer: GraphWriter, name: str, scales: Sequence[Inputs], own_scale: bool = False) -> str:
    """Add an input of raw rows; the name of the scaled rows, in float32. scales: one, or with `own_scale` that of each node."""
    inputs = scales[0]
    if inputs.columns:
        value = write_columns(writer, name, inputs.columns)
    else:
        wide = any(map(needs_float64, scales))
        writer.graph.input.append(rows_info(name, TensorProto.DOUBLE if wide else TensorProto.FLOAT, inputs.shape))
        value = name if wide else writer.node("Cast", [name], f"{name}.wide", to=TensorProto.DOUBLE)
    columns = (-1, *(1,) * (len(inputs.shape) - 1))
    for op, key in zip(("Sub", "Div"), SCALE_INPUTS, strict=True):
        if own_scale:
            writer.graph.input.append(helper.make_tensor_value_info(key, TensorProto.DOUBLE, [f"{key}_columns"]))
            numbers = writer.node("Reshape", [key, writer.constant(f"{name}.{key}.shape", columns, np.int64)], f"{name}.{key}")
        else:
            numbers = writer.constant(f"{name}.{key}", np.reshape(getattr(inputs, key), columns), np.float64)
        value = writer.node(op, [value, numbers], f"{name}.{op.lower()}")
    return writer.node("Cast", [value], f"{name}.scaled", to=TensorProto.FLOAT)


def write_output(writer: GraphWriter, value: str, inputs: Inputs, outputs: int) -> None:
    """End the graph and its last block: (B, outputs) scores in float32, or scaled targets in float64. ConfigError if their scale does not fit."""
    element = TensorProto.FLOAT
    if inputs.target_shift or inputs.target_divide:
        if {len(inputs.target_shift), len(inputs.target_divide)} != {outputs}:
            raise ConfigError(f"the scale of the model's targets is not that of its {outputs} outputs")
        element = TensorProto.DOUBLE
        value = writer.node("Cast", [value], "_target.wide", to=element)
        value = writer.node("Mul", [value, writer.constant("_target.divide", inputs.target_divide, np.float64)], "_target.mul")
        value = writer.node("Add", [value, writer.constant("_target.shift", inputs.target_shift, np.float64)], "_target.add")
    name = f"{OUTPUT}_" if any(info.name == OUTPUT for info in writer.graph.input) else OUTPUT  # a source may have this name
    output = rows_info(writer.node("Identity", [value], name), element, (outputs,))
    writer.graph.output.append(output)
    writer.borders[next(reversed(writer.borders))] = output


def bake_scale(content: bytes, scale: Scale) -> bytes:
    """The file of an export with `Signature.own_scale`, with one node's numbers in place of its further inputs.

    ConfigError for another file, or numbers that do not fit its rows.
    """
    model = ModelProto.FromString(content)
    if tuple(info.name for info in model.graph.input[1:]) != SCALE_INPUTS:
        raise ConfigError("the model has its scale inside and takes no node's numbers")
    columns = model.graph.input[0].type.tensor_type.shape.dim[1].dim_value
    if {len(scale.shift), len(scale.divide)} - {1, columns}:
        raise ConfigError(f"the node's scale is not that of the model's {columns} columns or channels")
    del model.graph.input[1:]
    model.graph.initializer.extend(numpy_helper.from_array(np.array(getattr(scale, key), np.float64), key) for key in SCALE_INPUTS)
    return bytes(model.SerializeToString(deterministic=True))

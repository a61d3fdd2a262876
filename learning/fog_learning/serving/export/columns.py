"""The start of an exported graph whose rows hold more than plain numbers. It computes what `fog_learning.data.encoding` does."""

from __future__ import annotations

from collections.abc import Sequence
from math import nan, tau
from typing import Final

import msgspec
import numpy as np
from onnx import TensorProto, helper

from fog_common.wire.inputs import PERIODS_S, InputColumn
from fog_learning.data.served_columns import served_columns
from fog_learning.serving.export.graph import GraphWriter, rows_info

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

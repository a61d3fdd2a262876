"""The end of an autoencoder's graph: each example's score, and whether it is an anomaly. As fog_learning.models.anomalies, without torch."""

from __future__ import annotations

from math import prod

import numpy as np
from onnx import TensorProto

from fog_common.wire.anomalies import ANOMALY, SCORE
from fog_learning.models.layers import Shape
from fog_learning.serving.export.graph import GraphWriter, rows_info


def write_scores(writer: GraphWriter, scaled: str, reconstructed: str, shape: Shape, threshold: float) -> None:
    """End the graph with the outputs SCORE and ANOMALY. scaled: the model's inputs, (B, *shape). reconstructed: its outputs.

    The graph keeps no borders, because its end needs the inputs, which would have to cross every cut.
    """
    columns = (shape[0], prod(shape[1:]))
    pair = [writer.reshape(reconstructed, columns, "_score.reconstructed"), writer.reshape(scaled, columns, "_score.given")]
    value = writer.node("Cast", [writer.node("Sub", pair, "_score.errors")], "_score.wide", to=TensorProto.DOUBLE)
    value = writer.node("Mul", [value, value], "_score.squares")
    value = writer.node("ReduceMean", [value, writer.constant("_score.places", [2], np.int64)], "_score.columns", keepdims=0)
    writer.node("ReduceMax", [value, writer.constant("_score.axis", [1], np.int64)], SCORE, keepdims=0)
    normal = writer.node("LessOrEqual", [SCORE, writer.constant("_score.threshold", threshold, np.float64)], "_score.normal")
    writer.node("Not", [normal], ANOMALY)
    writer.graph.output.extend([rows_info(SCORE, TensorProto.DOUBLE, ()), rows_info(ANOMALY, TensorProto.BOOL, ())])
    writer.borders.clear()

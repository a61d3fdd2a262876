"""Writes what follows the features in the model `kmeans` as ONNX operators: distances, the score and its place.

`fog_learning.models.sums_outputs` and `fog_learning.models.worst_region` compute the same with numpy.
"""

from __future__ import annotations

from math import prod

import numpy as np
from onnx import TensorProto

from fog_common.wire.data.anomalies import BOX_OUTPUT, PATCH_SCORES_OUTPUT, PATCHES_BOX_OUTPUT, SCORE_OUTPUT
from fog_learning.core.arrays import Array
from fog_learning.models.layers import Shape
from fog_learning.models.sums import WORST_PATCHES
from fog_learning.models.worst_region import patch_boxes
from fog_learning.serving.export.graph import GraphWriter


def write_nearest_centre(writer: GraphWriter, value: str, shape: Shape, name: str, centres: Array) -> str:
    """Add the mean squared difference to the nearest centre, and return the name of the (batch, patches) result.

    It is computed as |x|² - 2 x·c + |c|². That takes float64, because whitened features can lie far from 0.
    """
    width = shape[0]
    centres = centres.astype(np.float64)
    value = writer.reshape(value, (width, prod(shape[1:])), f"{name}.patches")
    value = writer.node("Transpose", [value], f"{name}.points", perm=[0, 2, 1])
    points = writer.node("Cast", [value], f"{name}.wide", to=TensorProto.DOUBLE)
    last_axis = writer.constant(f"{name}.axis", [2], np.int64)
    directions = writer.constant(f"{name}.directions", -2 * centres.T, np.float64)
    centre_squares = writer.constant(f"{name}.centre_squares", np.square(centres).sum(1), np.float64)
    value = writer.node("MatMul", [points, directions], f"{name}.products")
    value = writer.node("Add", [value, centre_squares], f"{name}.to_each")
    nearest = writer.node("ReduceMin", [value, last_axis], f"{name}.nearest", keepdims=0)
    point_squares = writer.node("ReduceSumSquare", [points, last_axis], f"{name}.point_squares", keepdims=0)
    value = writer.node("Add", [nearest, point_squares], f"{name}.sum")
    value = writer.node("Abs", [value], f"{name}.positive")  # unlike Relu, it keeps NaN on every provider
    value = writer.node("Div", [value, writer.constant(f"{name}.width", width, np.float64)], f"{name}.mean")
    return writer.node("Cast", [value], name, to=TensorProto.FLOAT)


def write_distance_score(writer: GraphWriter, distances: str, patches: int, worst: int = WORST_PATCHES) -> None:
    """Add the float64 score of each row, which is the mean of its largest distances."""
    if patches > worst:
        count = writer.constant("_score.count", [worst], np.int64)
        distances = writer.node("TopK", [distances, count], "_score.worst")
        writer.graph.node[-1].output.append("_score.worst_places")
    value = writer.node("Cast", [distances], "_score.wide", to=TensorProto.DOUBLE)
    writer.node("ReduceMean", [value, writer.constant("_score.axis", [1], np.int64)], SCORE_OUTPUT, keepdims=0)


def write_worst_region(writer: GraphWriter, distances: str, grid: Shape) -> None:
    """Add the outputs that say where an anomaly is. Their boxes are in fractions of the model's input."""
    patch_axis = writer.constant("_box.axis", [1], np.int64)
    peak = writer.node("ReduceMax", [distances, patch_axis], "_box.peak")
    mean = writer.node("ReduceMean", [distances, patch_axis], "_box.mean")
    level = writer.node(
        "Mul", [writer.node("Add", [peak, mean], "_box.sum"), writer.constant("_box.half", 0.5)], "_box.level"
    )
    worst = writer.node("ArgMax", [distances], "_box.worst", axis=1)
    is_worst = writer.node(
        "Equal", [worst, writer.constant("_box.places", range(prod(grid)), np.int64)], "_box.is_worst"
    )
    is_high = writer.node("Or", [writer.node("Greater", [distances, level], "_box.above"), is_worst], "_box.is_high")
    region, high = (
        writer.reshape(writer.node("Cast", [mask], f"{mask}.ones", to=TensorProto.FLOAT), (1, *grid), f"{mask}.grid")
        for mask in (is_worst, is_high)
    )
    for step in range(max(grid)):
        grown = writer.node("MaxPool", [region], f"_box.grown{step}", kernel_shape=[3, 3], pads=[1, 1, 1, 1])
        region = writer.node("Mul", [grown, high], f"_box.region{step}")
    # Measured from the opposite side of the photo, each edge of the box is the largest of its patches' edges.
    origins, directions = np.array([1, 1, 0, 0]), np.array([-1, -1, 1, 1])
    reaches = writer.constant("_box.reaches", (patch_boxes(grid) - origins) * directions)
    value = writer.reshape(region, (prod(grid), 1), "_box.members")
    value = writer.node("Mul", [value, reaches], "_box.member_reaches")
    value = writer.node("ReduceMax", [value, patch_axis], "_box.reach", keepdims=0)
    value = writer.node("Mul", [value, writer.constant("_box.directions", directions)], "_box.signed")
    writer.node("Add", [value, writer.constant("_box.origins", origins)], BOX_OUTPUT)
    writer.reshape(distances, grid, PATCH_SCORES_OUTPUT)
    whole_input = writer.constant("_box.whole_input", [0, 0, 1, 1])
    writer.node("Expand", [whole_input, writer.node("Shape", [BOX_OUTPUT], "_box.shape")], PATCHES_BOX_OUTPUT)
    writer.output(BOX_OUTPUT, TensorProto.FLOAT, (4,))
    writer.output(PATCH_SCORES_OUTPUT, TensorProto.FLOAT, grid)
    writer.output(PATCHES_BOX_OUTPUT, TensorProto.FLOAT, (4,))

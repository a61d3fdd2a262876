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
    add, width = writer.add, shape[0]
    centres = centres.astype(np.float64)
    patches = writer.reshape(value, (width, prod(shape[1:])))
    points = add("Cast", add("Transpose", patches, perm=[0, 2, 1]), to=TensorProto.DOUBLE)
    to_each = add("Add", add("MatMul", points, -2 * centres.T), np.square(centres).sum(1))
    squares = add("Add", add("ReduceMin", to_each, [2], keepdims=0), add("ReduceSumSquare", points, [2], keepdims=0))
    positive = add("Abs", squares)  # unlike Relu, it keeps NaN on every provider
    return add("Cast", add("Div", positive, float(width)), name=name, to=TensorProto.FLOAT)


def write_distance_score(writer: GraphWriter, distances: str, patches: int, worst: int = WORST_PATCHES) -> None:
    """Add the float64 score of each row, which is the mean of its largest distances."""
    if patches > worst:
        distances = writer.add("TopK", distances, [worst])
        writer.graph.node[-1].output.append("_score.worst_places")
    writer.add("ReduceMean", writer.add("Cast", distances, to=TensorProto.DOUBLE), [1], name=SCORE_OUTPUT, keepdims=0)


def write_worst_region(writer: GraphWriter, distances: str, grid: Shape) -> None:
    """Add the outputs that say where an anomaly is. Their boxes are in fractions of the model's input."""
    add = writer.add
    level = add("Mul", add("Add", add("ReduceMax", distances, [1]), add("ReduceMean", distances, [1])), np.float32(0.5))
    is_worst = add("Equal", add("ArgMax", distances, axis=1), range(prod(grid)))
    is_high = add("Or", add("Greater", distances, level), is_worst)
    region, high = (writer.reshape(add("Cast", mask, to=TensorProto.FLOAT), (1, *grid)) for mask in (is_worst, is_high))
    for _ in range(max(grid)):
        region = add("Mul", add("MaxPool", region, kernel_shape=[3, 3], pads=[1, 1, 1, 1]), high)
    # Measured from the opposite side of the photo, each edge of the box is the largest of its patches' edges.
    origins, directions = np.array([[1, 1, 0, 0], [-1, -1, 1, 1]], np.float32)
    reaches = ((patch_boxes(grid) - origins) * directions).astype(np.float32)
    reach = add("ReduceMax", add("Mul", writer.reshape(region, (prod(grid), 1)), reaches), [1], keepdims=0)
    add("Add", add("Mul", reach, directions), origins, name=BOX_OUTPUT)
    writer.reshape(distances, grid, PATCH_SCORES_OUTPUT)
    add("Expand", np.array([0, 0, 1, 1], np.float32), add("Shape", BOX_OUTPUT), name=PATCHES_BOX_OUTPUT)
    writer.output(BOX_OUTPUT, TensorProto.FLOAT, (4,))
    writer.output(PATCH_SCORES_OUTPUT, TensorProto.FLOAT, grid)
    writer.output(PATCHES_BOX_OUTPUT, TensorProto.FLOAT, (4,))

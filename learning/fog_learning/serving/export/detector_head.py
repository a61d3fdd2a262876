"""Writes the head of the model `detector` as ONNX operators. `detection/head.py` computes the same with numpy."""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np
from onnx import TensorProto

from fog_learning.array_type import Array
from fog_learning.detection.head import cell_centres
from fog_learning.models.detector import FEATURE_SCALE, MAX_LOG_DISTANCE, WEIGHT_PREFIX, head_layer
from fog_learning.models.spec import ModelSpec
from fog_learning.serving.export.graph import OUTPUT, GraphWriter


def write_detector_head(
    writer: GraphWriter, value: str, spec: ModelSpec, weights: Mapping[str, Array], image_size: tuple[int, int]
) -> None:
    """Append the head to the base's features `value`, and declare the graph's one output, in the form `yolo`.

    `image_size` is the height and width of the graph's input.
    """
    _, rows, columns = spec.input_shape
    outputs = _write_convolutions(writer, value, spec, weights)
    shape = (4 + spec.classes, 4 * rows * columns)
    log_distances, logits = _split(writer, writer.reshape(outputs, shape), 4, shape[0])
    centres, sizes = _write_boxes(writer, log_distances, (2 * rows, 2 * columns), image_size)
    writer.add("Concat", centres, sizes, writer.add("Sigmoid", logits), name=OUTPUT, axis=1)
    writer.output(OUTPUT, TensorProto.FLOAT, shape)


def _write_convolutions(writer: GraphWriter, value: str, spec: ModelSpec, weights: Mapping[str, Array]) -> str:
    def convolve(name: str, x: str, dilation: int = 1) -> str:
        kernel, bias = (f"{WEIGHT_PREFIX}{name}.{kind}" for kind in ("weight", "bias"))
        margin = dilation * (weights[kernel].shape[2] // 2)
        inputs = [x, writer.constant(kernel, weights[kernel]), writer.constant(bias, weights[bias])]
        return writer.node("Conv", inputs, f"head/{name}", dilations=[dilation] * 2, pads=[margin] * 4)

    add = writer.add
    layer = head_layer(spec)
    width = spec.input_shape[0]
    features = add("Mul", value, np.float32(1 / FEATURE_SCALE))
    coarse, fine = _split(writer, features, width - 4 * layer.fine_features, width)
    patches = convolve("coarse", coarse)
    for index, dilation in enumerate(layer.dilations):
        patches = add("Add", patches, convolve(f"context{index}", add("Relu", patches), dilation))
    repeated = add("Concat", *[convolve("spread", add("Relu", patches))] * 4, axis=1)
    cells = convolve("fine", add("DepthToSpace", fine, blocksize=2))
    cells = add("Add", cells, add("DepthToSpace", repeated, blocksize=2))
    cells = add("Add", cells, convolve("mix", add("Relu", cells)))
    return convolve("output", add("Relu", cells))


def _write_boxes(
    writer: GraphWriter, log_distances: str, grid: tuple[int, int], image_size: tuple[int, int]
) -> tuple[str, str]:
    """Return the centres and the sizes of the boxes in pixels, each (photos, 2, cells)."""
    add = writer.add
    cell_pixels = np.array([[image_size[1] / grid[1]], [image_size[0] / grid[0]]])
    powers = add("Exp", add("Min", log_distances, np.float32(MAX_LOG_DISTANCE)))
    before, after = _split(writer, add("Sub", powers, np.float32(1)), 2, 4)
    shifts = add("Mul", add("Sub", after, before), (cell_pixels / 2).astype(np.float32))
    sides = add("Relu", add("Add", before, after))
    centres = add("Add", shifts, (cell_centres(*grid).T * cell_pixels).astype(np.float32))
    return centres, add("Mul", sides, cell_pixels.astype(np.float32))


def _split(writer: GraphWriter, value: str, first_count: int, count: int) -> tuple[str, str]:
    """Return the first channels of a value, and the others."""
    return writer.add("Slice", value, [0], [first_count], [1]), writer.add("Slice", value, [first_count], [count], [1])

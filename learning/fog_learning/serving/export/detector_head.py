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
    log_distances, logits = _split(writer, writer.reshape(outputs, shape, "head/candidates"), 4, shape[0])
    centres, sizes = _write_boxes(writer, log_distances, (2 * rows, 2 * columns), image_size)
    writer.node("Concat", [centres, sizes, writer.node("Sigmoid", [logits], "head/scores")], OUTPUT, axis=1)
    writer.output(OUTPUT, TensorProto.FLOAT, shape)


def _write_convolutions(writer: GraphWriter, value: str, spec: ModelSpec, weights: Mapping[str, Array]) -> str:
    def convolve(name: str, x: str, dilation: int = 1) -> str:
        kernel, bias = (f"{WEIGHT_PREFIX}{name}.{kind}" for kind in ("weight", "bias"))
        margin = dilation * (weights[kernel].shape[2] // 2)
        inputs = [x, writer.constant(kernel, weights[kernel]), writer.constant(bias, weights[bias])]
        return writer.node("Conv", inputs, f"head/{name}", dilations=[dilation] * 2, pads=[margin] * 4)

    def relu(x: str) -> str:
        return writer.node("Relu", [x], f"{x}.relu")

    def add(x: str, addend: str) -> str:
        return writer.node("Add", [x, addend], f"{addend}.sum")

    def to_cells(x: str) -> str:
        return writer.node("DepthToSpace", [x], f"{x}.cells", blocksize=2)

    layer = head_layer(spec)
    width = spec.input_shape[0]
    features = writer.node("Mul", [value, writer.constant("head/scale", 1 / FEATURE_SCALE)], "head/features")
    coarse, fine = _split(writer, features, width - 4 * layer.fine_features, width)
    patches = convolve("coarse", coarse)
    for index, dilation in enumerate(layer.dilations):
        patches = add(patches, convolve(f"context{index}", relu(patches), dilation))
    repeated = writer.node("Concat", [convolve("spread", relu(patches))] * 4, "head/repeated", axis=1)
    cells = add(convolve("fine", to_cells(fine)), to_cells(repeated))
    cells = add(cells, convolve("mix", relu(cells)))
    return convolve("output", relu(cells))


def _write_boxes(
    writer: GraphWriter, log_distances: str, grid: tuple[int, int], image_size: tuple[int, int]
) -> tuple[str, str]:
    """Return the centres and the sizes of the boxes in pixels, each (photos, 2, cells)."""

    def apply(op: str, x: str, constant: object, name: str) -> str:
        return writer.node(op, [x, writer.constant(f"head/{name}.constant", constant)], f"head/{name}")

    cell_pixels = np.array([[image_size[1] / grid[1]], [image_size[0] / grid[0]]])
    powers = writer.node("Exp", [apply("Min", log_distances, MAX_LOG_DISTANCE, "bounded")], "head/powers")
    before, after = _split(writer, apply("Sub", powers, 1, "distances"), 2, 4)
    shifts = apply("Mul", writer.node("Sub", [after, before], "head/difference"), cell_pixels / 2, "shifts")
    sides = writer.node("Relu", [writer.node("Add", [before, after], "head/sum")], "head/sides")
    centres = apply("Add", shifts, cell_centres(*grid).T * cell_pixels, "centres")
    return centres, apply("Mul", sides, cell_pixels, "sizes")


def _split(writer: GraphWriter, value: str, first_count: int, count: int) -> tuple[str, str]:
    """Return the first channels of a value, and the others."""

    def part(name: str, start: int, end: int) -> str:
        bounds = {"start": start, "end": end, "axis": 1}
        inputs = [writer.constant(f"{name}.{kind}", [number], np.int64) for kind, number in bounds.items()]
        return writer.node("Slice", [value, *inputs], name)

    return part(f"{value}.first", 0, first_count), part(f"{value}.rest", first_count, count)

"""Computes the head of a detector, its gradients, and the boxes that its outputs stand for.

For each cell the head gives four numbers for the box, and then a logit for each class. The four are log(1 + distance)
from the cell's centre to the left, top, right and bottom edge, in cells. One layer so covers boxes of every size, even
one that is too small to hold a cell's centre.

Convolutions keep the size of a map, and are matrix products. A map is (photos, rows, columns, channels). A kernel is
(outputs, inputs, side, side), as in ONNX and torch.
"""

from __future__ import annotations

from collections.abc import Mapping
from math import prod, sqrt
from typing import Final

import numpy as np

from fog_learning.array_type import Array
from fog_learning.data.random_streams import stream
from fog_learning.models.boxes import Detections, best_detections
from fog_learning.models.detector import (
    DETECTOR_MAX_OVERLAP,
    FEATURE_SCALE,
    MAX_LOG_DISTANCE,
    WEIGHT_PREFIX,
    head_layer,
)
from fog_learning.models.spec import ModelSpec

INITIAL_LOGIT: Final = -4.0
"""Nearly all cells are background, so an untrained head finds nothing."""
INITIAL_LOG_DISTANCE: Final = 1.2
INITIAL_GAINS: Final = {"coarse": 1.0, "context": 0.5, "spread": 0.7, "fine": 0.7, "mix": 1.0, "output": 0.1}
"""By how much each convolution scales its input at the start."""


def initial_weights(spec: ModelSpec, seed: int) -> dict[str, Array]:
    rng = stream("weights", seed, spec.name)
    weights = {}
    for name, shape in spec.parameter_shapes().items():
        if name.endswith(".bias"):
            weights[name] = np.zeros(shape, np.float32)
        else:
            gain = INITIAL_GAINS[name.split(".")[-2].rstrip("0123456789")]
            weights[name] = rng.normal(0, gain / sqrt(prod(shape[1:])), shape).astype(np.float32)
    weights[f"{WEIGHT_PREFIX}output.bias"][:] = [INITIAL_LOG_DISTANCE] * 4 + [INITIAL_LOGIT] * spec.classes
    return weights


def detect(spec: ModelSpec, weights: Mapping[str, Array], features: Array, min_score: float) -> list[Detections]:
    """Return the objects of each photo, with boxes in fractions of the input. They may reach beyond 0 and 1."""
    found = []
    for photo in np.asarray(features):
        (outputs,) = HeadPass(spec, weights, photo[None]).outputs
        scores = sigmoid(outputs[..., 4:]).reshape(-1, spec.classes)
        found.append(best_detections(_boxes(outputs[..., :4]), scores, min_score, DETECTOR_MAX_OVERLAP))
    return found


def sigmoid(logits: Array) -> Array:
    return np.asarray(1 / (1 + np.exp(-logits.clip(-30, 30))))


def cell_centres(rows: int, columns: int) -> Array:
    """Return the x and y of each cell's centre, in cells, row by row."""
    y, x = np.divmod(np.arange(rows * columns), columns)
    return np.stack([x, y], 1).astype(np.float32) + np.float32(0.5)


def _boxes(log_distances: Array) -> Array:
    rows, columns, _ = log_distances.shape
    distances = np.exp(np.minimum(log_distances.reshape(-1, 4), MAX_LOG_DISTANCE)) - 1
    before, after = distances[:, :2], distances[:, 2:]
    centres = cell_centres(rows, columns) + (after - before) / 2
    halves = np.maximum(before + after, 0) / 2
    return np.asarray(np.hstack([centres - halves, centres + halves]) / np.array([columns, rows] * 2, np.float32))


class HeadPass:
    """Runs the head on the features of some photos, and keeps what the gradients need.

    `outputs` is (photos, rows of cells, columns of cells, 4 + classes).
    """

    def __init__(self, spec: ModelSpec, weights: Mapping[str, Array], features: Array) -> None:
        self._layer = head_layer(spec)
        self._weights = weights
        self._inputs: dict[str, Array] = {}
        self._gradients: dict[str, Array] = {}
        coarse, fine = _split_features(features, self._layer.fine_features)
        patches = self._convolve("coarse", coarse)
        for index, dilation in enumerate(self._layer.dilations):
            patches += self._convolve(f"context{index}", np.maximum(patches, 0), dilation)
        cells = self._convolve("fine", fine)
        cells += self._convolve("spread", np.maximum(patches, 0)).repeat(2, 2).repeat(2, 1)
        cells += self._convolve("mix", np.maximum(cells, 0))
        self.outputs = self._convolve("output", np.maximum(cells, 0))

    def gradients(self, output_gradient: Array) -> dict[str, Array]:
        """Return the gradient of each weight, given that of `outputs`."""
        cells = self._back_through_relu("output", output_gradient)
        cells += self._back_through_relu("mix", cells)
        self._back_to_features("fine", cells)
        row_pairs = cells[:, ::2] + cells[:, 1::2]
        patches = self._back_through_relu("spread", row_pairs[:, :, ::2] + row_pairs[:, :, 1::2])
        for index, dilation in reversed(list(enumerate(self._layer.dilations))):
            patches += self._back_through_relu(f"context{index}", patches, dilation)
        self._back_to_features("coarse", patches)
        return self._gradients

    def _convolve(self, name: str, x: Array, dilation: int = 1) -> Array:
        self._inputs[name] = x
        result = convolve(x, self._weights[f"{WEIGHT_PREFIX}{name}.weight"], dilation)
        result += self._weights[f"{WEIGHT_PREFIX}{name}.bias"]
        return result

    def _back_through_relu(self, name: str, gradient: Array, dilation: int = 1) -> Array:
        """Record the gradients of a convolution, and return that of the input of the ReLU before it."""
        x, kernel = self._inputs[name], self._weights[f"{WEIGHT_PREFIX}{name}.weight"]
        input_gradient, kernel_gradient = convolution_gradients(x, kernel, gradient, dilation)
        self._record(name, kernel_gradient, gradient)
        input_gradient *= x > 0
        return input_gradient

    def _back_to_features(self, name: str, gradient: Array) -> None:
        self._record(name, pointwise_kernel_gradient(self._inputs[name], gradient), gradient)

    def _record(self, name: str, kernel_gradient: Array, gradient: Array) -> None:
        self._gradients[f"{WEIGHT_PREFIX}{name}.weight"] = kernel_gradient
        self._gradients[f"{WEIGHT_PREFIX}{name}.bias"] = gradient.sum((0, 1, 2))


def _split_features(features: Array, fine_count: int) -> tuple[Array, Array]:
    """Return the maps of the patches and of the cells. The order of the fine features is that of DepthToSpace."""
    photos, _, rows, columns = features.shape
    coarse = features[:, : -4 * fine_count].transpose(0, 2, 3, 1)
    quarters = features[:, -4 * fine_count :].reshape(photos, 2, 2, fine_count, rows, columns)
    fine = quarters.transpose(0, 4, 1, 5, 2, 3).reshape(photos, 2 * rows, 2 * columns, fine_count)
    scale = np.float32(1 / FEATURE_SCALE)
    return np.multiply(coarse, scale, dtype=np.float32, order="C"), np.multiply(fine, scale, dtype=np.float32)


def convolve(x: Array, kernel: Array, dilation: int = 1) -> Array:
    matrix = kernel.transpose(0, 2, 3, 1).reshape(len(kernel), -1)
    return np.asarray(_windows(x, kernel.shape[2], dilation) @ matrix.T).reshape(*x.shape[:3], -1)


def convolution_gradients(x: Array, kernel: Array, gradient: Array, dilation: int = 1) -> tuple[Array, Array]:
    """Return the gradients of `x` and of `kernel`, given that of `convolve`'s result."""
    outputs, inputs, side, _ = kernel.shape
    # A window of the result's gradient holds all that one input position has contributed to, in mirrored order.
    windows = _windows(gradient, side, dilation)
    mirrored = kernel[:, :, ::-1, ::-1].transpose(2, 3, 0, 1).reshape(-1, inputs)
    mirrored_gradient = (windows.T @ x.reshape(-1, inputs)).reshape(side, side, outputs, inputs)
    return (windows @ mirrored).reshape(x.shape), mirrored_gradient[::-1, ::-1].transpose(2, 3, 0, 1)


def pointwise_kernel_gradient(x: Array, gradient: Array) -> Array:
    """Return the gradient of a 1x1 kernel alone, which halves the work where `x` needs none."""
    return np.asarray(_windows(gradient, 1, 1).T @ _windows(x, 1, 1))[:, :, None, None]


def _windows(x: Array, side: int, dilation: int) -> Array:
    """Return a row for each position, with the values of the window around it. Beyond the edge they are zero."""
    photos, rows, columns, channels = x.shape
    if side == 1:
        return x.reshape(-1, channels)
    margin = dilation * (side // 2)
    padded = np.zeros((photos, rows + 2 * margin, columns + 2 * margin, channels), x.dtype)
    padded[:, margin:-margin, margin:-margin] = x
    photo, row, column, channel = padded.strides
    strides = (photo, row, column, dilation * row, dilation * column, channel)
    # This view costs a fraction of the time of `sliding_window_view`.
    windows = np.ndarray((photos, rows, columns, side, side, channels), x.dtype, padded, strides=strides)
    return windows.reshape(-1, side * side * channels)

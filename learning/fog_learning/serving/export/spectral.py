"""Writes the spectral features of `models/spectral.py` as ONNX operators.

They are computed in float64, as in training. In float32, the rounding errors of a large offset or of a loud tone would
show in the logarithms of the faint bands. It also keeps the conversions to float16 and int8 away from them.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np
from onnx import TensorProto

from fog_learning.models.layers import Shape
from fog_learning.models.spectral import frame_window
from fog_learning.models.spectral_layout import RANGES, VARIANCE_FLOOR, SpectralLayout, spectral_layout
from fog_learning.serving.export.graph import GraphWriter


class _Steps(NamedTuple):
    """Adds the nodes and constants of one layer, and numbers them."""

    writer: GraphWriter
    name: str

    def node(self, op: str, *inputs: str, **attributes: Any) -> str:
        return self.writer.node(op, inputs, f"{self.name}.{op.lower()}.{len(self.writer.graph.node)}", **attributes)

    def constant(self, values: Any, dtype: Any = np.float64) -> str:
        return self.writer.constant(f"{self.name}.constant.{len(self.writer.graph.initializer)}", values, dtype)

    def integers(self, values: Any) -> str:
        return self.constant(values, np.int64)

    def reshape(self, value: str, *shape: int) -> str:
        return self.node("Reshape", value, self.integers((0, *shape)))

    def reduce(self, op: str, value: str, axis: int, keepdims: bool = True) -> str:
        return self.node(op, value, self.integers([axis]), keepdims=int(keepdims))

    def mean(self, value: str) -> str:
        """Average over axis 2, which holds the samples or the frames."""
        return self.reduce("ReduceMean", value, 2)

    def square(self, value: str) -> str:
        return self.node("Mul", value, value)


def write_spectral(writer: GraphWriter, value: str, shape: Shape, name: str) -> str:
    """Add the features of the float32 (batch, channels, length) tensor `value`, and return `name`, their output."""
    channels, length = shape
    layout = spectral_layout(channels, length)
    steps = _Steps(writer, name)
    x = steps.node("Cast", value, to=TensorProto.DOUBLE)
    mean = steps.mean(x)
    centred = steps.node("Sub", x, mean)
    variance = steps.node("Add", steps.mean(steps.square(centred)), steps.constant(VARIANCE_FLOOR))
    deviation = steps.node("Sqrt", variance)
    standard = steps.node("Div", centred, deviation)
    squares = steps.square(standard)
    skewness = steps.mean(steps.node("Mul", squares, standard))
    power = _band_power(steps, centred, layout)
    parts = [mean, deviation, steps.node("Log", deviation), skewness, steps.node("Log", steps.mean(power))]
    if layout.groups:
        groups = steps.reshape(power, channels, len(layout.frame_starts), layout.groups, RANGES)
        group_power = steps.reduce("ReduceSum", groups, 4, keepdims=False)
        levels = steps.node("Log", steps.node("Div", group_power, steps.mean(group_power)))
        kurtosis = steps.node("Add", steps.mean(steps.square(squares)), steps.constant(1))
        parts += [steps.node("Log", kurtosis), steps.reduce("ReduceMax", levels, 2), steps.mean(levels)]
    if layout.pairs:
        # ONNX Runtime 1.23 would fuse a Transpose and a MatMul into an operator that it lacks for float64.
        products = steps.node("Einsum", standard, standard, equation="bit,bjt->bij")
        positions = steps.integers([first * channels + second for first, second in layout.pairs])
        chosen = steps.node("Gather", steps.node("Flatten", products), positions, axis=1)
        parts.append(steps.node("Div", chosen, steps.constant(length)))
    features = steps.node("Concat", *(steps.node("Flatten", part) for part in parts), axis=1)
    return writer.node("Cast", [features], name, to=TensorProto.FLOAT)


def _band_power(steps: _Steps, centred: str, layout: SpectralLayout) -> str:
    """Add the power with its floor, as (batch, channels, frames, bands)."""
    frame_count = len(layout.frame_starts)
    coefficients = layout.transform_length // 2 + 1
    # The graph computes the positions of the frames' samples, because as a constant they would grow with the signal.
    starts = steps.integers(np.reshape(layout.frame_starts, (-1, 1)))
    positions = steps.node("Add", starts, steps.integers(np.arange(layout.frame_length)))
    frames = steps.node("Mul", steps.node("Gather", centred, positions, axis=2), steps.constant(frame_window(layout)))
    frames = steps.reshape(frames, layout.channels * frame_count, layout.frame_length, 1)
    if padding := layout.transform_length - layout.frame_length:
        frames = steps.node("Pad", frames, steps.integers([0, 0, 0, 0, 0, 0, padding, 0]))
    spectrum = steps.node("DFT", frames, axis=2, onesided=1)  # its last axis holds the real and the imaginary part
    power = steps.reduce("ReduceSum", steps.square(spectrum), 3, keepdims=False)
    band_of_coefficient = np.searchsorted(layout.band_starts, np.arange(coefficients), side="right") - 1
    bands = np.arange(len(layout.band_starts))
    is_in_band = steps.node("Equal", steps.integers(band_of_coefficient[:, None]), steps.integers(bands))
    band_power = steps.node("MatMul", power, steps.node("Cast", is_in_band, to=TensorProto.DOUBLE))
    band_power = steps.node("Add", band_power, steps.constant(layout.power_floor))
    return steps.reshape(band_power, layout.channels, frame_count, len(bands))

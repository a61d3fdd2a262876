"""Writes the built-in models as ONNX operators, directly from their weights, for serving. Does not import torch.

It also writes the spectral features of `models/spectral.py` as ONNX operators.

They are computed in float64, as in training. In float32, the rounding errors of a large offset or of a loud tone would
show in the logarithms of the faint bands. It also keeps the conversions to float16 and int8 away from them.
"""

from __future__ import annotations

from collections.abc import Mapping
from math import prod

import numpy as np
from onnx import TensorProto

from fog_common.compat.backports import assert_never
from fog_learning.core.arrays import Array
from fog_learning.models.layers import (
    BoxHead,
    Conv,
    Flatten,
    GroupNorm,
    Layer,
    Linear,
    MaxPool,
    NearestCentre,
    Relu,
    Shape,
    Spectral,
)
from fog_learning.models.sources import JointSpec
from fog_learning.models.spec import ModelSpec
from fog_learning.models.spectral import frame_window
from fog_learning.models.spectral_layout import RANGES, VARIANCE_FLOOR, SpectralLayout, spectral_layout
from fog_learning.serving.export.centres import write_nearest_centre
from fog_learning.serving.export.graph import GraphWriter


def write_spectral(writer: GraphWriter, value: str, shape: Shape, name: str) -> str:
    """Add the features of the float32 (batch, channels, length) tensor `value`, and return `name`, their output."""
    channels, length = shape
    layout = spectral_layout(channels, length)
    add = writer.add

    def average(values: str) -> str:
        return add("ReduceMean", values, [2])  # over the samples or the frames

    x = add("Cast", value, to=TensorProto.DOUBLE)
    mean = average(x)
    centred = add("Sub", x, mean)
    deviation = add("Sqrt", add("Add", average(add("Mul", centred, centred)), VARIANCE_FLOOR))
    standard = add("Div", centred, deviation)
    squares = add("Mul", standard, standard)
    skewness = average(add("Mul", squares, standard))
    power = _band_power(writer, centred, layout)
    parts = [mean, deviation, add("Log", deviation), skewness, add("Log", average(power))]
    if layout.groups:
        groups = writer.reshape(power, (channels, len(layout.frame_starts), layout.groups, RANGES))
        group_power = add("ReduceSum", groups, [4], keepdims=0)
        levels = add("Log", add("Div", group_power, average(group_power)))
        kurtosis = add("Add", average(add("Mul", squares, squares)), 1.0)
        parts += [add("Log", kurtosis), add("ReduceMax", levels, [2]), average(levels)]
    if layout.pairs:
        # ONNX Runtime 1.23 would fuse a Transpose and a MatMul into an operator that it lacks for float64.
        products = add("Einsum", standard, standard, equation="bit,bjt->bij")
        positions = [first * channels + second for first, second in layout.pairs]
        parts.append(add("Div", add("Gather", add("Flatten", products), positions, axis=1), float(length)))
    features = add("Concat", *(add("Flatten", part) for part in parts), axis=1)
    return add("Cast", features, name=name, to=TensorProto.FLOAT)


def _band_power(writer: GraphWriter, centred: str, layout: SpectralLayout) -> str:
    """Add the power with its floor, as (batch, channels, frames, bands)."""
    add = writer.add
    frame_count = len(layout.frame_starts)
    coefficients = layout.transform_length // 2 + 1
    # The graph computes the positions of the frames' samples, because as a constant they would grow with the signal.
    positions = add("Add", np.reshape(layout.frame_starts, (-1, 1)), np.arange(layout.frame_length))
    frames = add("Mul", add("Gather", centred, positions, axis=2), frame_window(layout))
    frames = writer.reshape(frames, (layout.channels * frame_count, layout.frame_length, 1))
    if padding := layout.transform_length - layout.frame_length:
        frames = add("Pad", frames, [0, 0, 0, 0, 0, 0, padding, 0])
    spectrum = add("DFT", frames, axis=2, onesided=1)  # its last axis holds the real and the imaginary part
    power = add("ReduceSum", add("Mul", spectrum, spectrum), [3], keepdims=0)
    band_of_coefficient = np.searchsorted(layout.band_starts, np.arange(coefficients), side="right") - 1
    bands = np.arange(len(layout.band_starts))
    is_in_band = add("Cast", add("Equal", band_of_coefficient[:, None], bands), to=TensorProto.DOUBLE)
    band_power = add("Add", add("MatMul", power, is_in_band), layout.power_floor)
    return writer.reshape(band_power, (layout.channels, frame_count, len(bands)))


def write_blocks(
    writer: GraphWriter, value: str, spec: ModelSpec, weights: Mapping[str, Array], prefix: str = ""
) -> str:
    """Add all blocks after the (batch, *spec.input_shape) tensor `value`, and return the name of their output.

    `prefix` is put before the names of blocks and weights.
    """
    shape = spec.input_shape
    for block in spec.blocks:
        for layer in block.layers:
            value = _write_layer(writer, value, layer, shape, f"{prefix}{block.name}.{layer.name}", weights)
            shape = layer.output(shape)
        writer.add_cut_point(prefix + block.name, value, shape)
    return value


def write_joint_model(writer: GraphWriter, values: list[str], spec: JointSpec, weights: Mapping[str, Array]) -> str:
    """Add a model with several sources, and return its output's name. `values` names each source's scaled rows."""
    shared = spec.shared
    features = [
        write_blocks(writer, values[source_index], branch, weights, f"branches.{source_index}.")
        for source_index, branch in enumerate(spec.branches)
    ]
    if spec.junction:
        features = [writer.add("Flatten", value) for value in features]
    value = writer.node("Concat", features, "junction.concat", axis=1)
    if spec.junction:
        # The junction's weight matrix is stored in pieces, each with the columns that multiply one source's features.
        weights_by_source = [weights[f"junction.columns.{source_index}"] for source_index in range(len(features))]
        weight = writer.constant("junction.weight", np.hstack(weights_by_source))
        bias = writer.constant("junction.bias", weights["junction.bias"])
        value = writer.node("Gemm", [value, weight, bias], "junction.linear", transB=1)
        value = writer.reshape(value, shared.input_shape, "junction.rows")
    return write_blocks(writer, writer.add_cut_point("junction", value, shared.input_shape), shared, weights)


def joint_flops(spec: JointSpec) -> int:
    """Return the FLOPs of one row through all branches, the junction that joins them, and the shared blocks."""
    junction = 2 * sum(map(prod, spec.feature_shapes)) * prod(spec.shared.input_shape) if spec.junction else 0
    return sum(branch.flops for branch in spec.branches) + junction + spec.shared.flops


def _write_layer(
    writer: GraphWriter, value: str, layer: Layer, shape: Shape, name: str, weights: Mapping[str, Array]
) -> str:
    def parameter(key: str, *axes: int) -> str:
        """Add the layer's "weight" or "bias" as a constant, with `axes` appended to its shape for broadcasting."""
        array = weights[f"{name}.{key}"]
        return writer.constant(f"{name}.{key}", array.reshape(*array.shape, *axes))

    spatial_dims = len(shape) - 1
    match layer:
        case Linear():
            return writer.node("Gemm", [value, parameter("weight"), parameter("bias")], name, transB=1)
        case Conv():
            window = {
                "kernel_shape": [layer.kernel] * spatial_dims,
                "strides": [layer.stride] * spatial_dims,
                "pads": [layer.padding] * 2 * spatial_dims,
            }
            return writer.node("Conv", [value, parameter("weight"), parameter("bias")], name, **window)
        case GroupNorm():
            # Built from InstanceNormalization, since GroupNormalization has per-channel weights only from opset 21.
            groups = writer.reshape(value, (layer.groups, prod(shape) // layer.groups))
            broadcast_axes = (1,) * spatial_dims
            ones, zeros = np.ones(layer.groups, np.float32), np.zeros(layer.groups, np.float32)
            value = writer.reshape(writer.add("InstanceNormalization", groups, ones, zeros, epsilon=1e-5), shape)
            value = writer.add("Mul", value, parameter("weight", *broadcast_axes))
            return writer.node("Add", [value, parameter("bias", *broadcast_axes)], name)
        case MaxPool():
            return writer.node(
                "MaxPool",
                [value],
                name,
                kernel_shape=[layer.kernel] * spatial_dims,
                strides=[layer.kernel] * spatial_dims,
            )
        case Relu():
            return writer.node("Relu", [value], name)
        case Flatten():
            return writer.node("Flatten", [value], name) if len(shape) > 1 else value
        case Spectral():
            return write_spectral(writer, value, shape, name)
        case NearestCentre():
            return write_nearest_centre(writer, value, shape, name, weights[f"{name}.weight"])
        case BoxHead():
            raise AssertionError("`write_detector_head` writes this layer")
        case _:
            assert_never(layer)

"""Writes the built-in models as ONNX operators, directly from their weights, for serving. Does not import torch."""

from __future__ import annotations

from collections.abc import Mapping
from math import prod

import numpy as np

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
from fog_learning.serving.export.centres import write_nearest_centre
from fog_learning.serving.export.graph import GraphWriter
from fog_learning.serving.export.spectral import write_spectral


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
        features = [
            writer.node("Flatten", [value], f"junction.flatten.{source_index}")
            for source_index, value in enumerate(features)
        ]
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
            groups = writer.reshape(value, (layer.groups, prod(shape) // layer.groups), f"{name}.groups")
            broadcast_axes = (1,) * spatial_dims
            ones = writer.constant(f"{name}.ones", np.ones(layer.groups))
            zeros = writer.constant(f"{name}.zeros", np.zeros(layer.groups))
            value = writer.node("InstanceNormalization", [groups, ones, zeros], f"{name}.standard", epsilon=1e-5)
            value = writer.reshape(value, shape, f"{name}.channels")
            value = writer.node("Mul", [value, parameter("weight", *broadcast_axes)], f"{name}.weighted")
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

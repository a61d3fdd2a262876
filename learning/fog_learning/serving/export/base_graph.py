"""Exports a pretrained network as the ONNX graph of a frozen base, which computes the features of a model from sums.

This runs on the machine that submits the job, and imports torch and transformers. `frozen_graph` defines the file.

It also makes a vision transformer cheaper before it is exported as a frozen base. Other networks stay as they are.
"""

from __future__ import annotations

from math import ceil
from typing import Any, Final, Literal

import numpy as np
import torch
from msgspec import UNSET
from msgspec.structs import replace
from onnx import GraphProto, TensorProto, compose, helper, numpy_helper
from torch import Tensor, nn
from torch.utils.flop_counter import FlopCounterMode
from transformers import AttentionInterface
from transformers.activations import GELUActivation

from fog_common.errors import ConfigError
from fog_common.wire.data.media import PADDING_TOKEN
from fog_learning.job.pretrained import MAX_PATCHES_PER_SIDE, PATCHES_OUTPUT, POOLED_OUTPUT
from fog_learning.models.pretrained.base_file import BaseDescription, BaseForm, GraphDescription
from fog_learning.models.pretrained.frozen_graph import GRAPH_INPUT, pack_frozen_base
from fog_learning.models.pretrained.graph_parts import output_ending
from fog_learning.models.pretrained.graph_screening import screen_graph
from fog_learning.models.pretrained.network import Backbone
from fog_learning.serving.export.graph import OPSET, GraphWriter, batched_value_info, model_bytes, strip_source_info
from fog_learning.serving.export.probe import ProbeSession
from fog_learning.serving.export.tracing import export_to_onnx

KEPT_SHARE: Final = 0.75
"""Of the blocks. The later ones say more about what a thing is, and no more about its surface."""
_ATTENTION: Final = "foglearn_lean"
_PLAIN_TRANSFORMERS: Final = ("dinov2", "dinov2_with_registers", "dinov3_vit", "vit", "deit")
"""Their blocks are all alike, and each token attends to all others."""


def drop_last_blocks(backbone: Backbone) -> bool:
    """Return whether any were dropped."""
    blocks = _blocks(backbone)
    depth = len(blocks)
    del blocks[ceil(KEPT_SHARE * depth) :]
    return len(blocks) < depth


def make_lean(backbone: Backbone, needs_patches: bool) -> None:
    """Leave out the work that does not change the features."""
    if not (blocks := _blocks(backbone)):
        return
    AttentionInterface.register(_ATTENTION, _attention)
    backbone.model.set_attn_implementation(_ATTENTION)
    for name, module in [*blocks.named_modules()]:
        if isinstance(module, GELUActivation):
            blocks.set_submodule(name, _Gelu())
        elif not needs_patches and name in (f"{len(blocks) - 1}.mlp", f"{len(blocks) - 1}.attention.o_proj"):
            module.register_forward_pre_hook(lambda _, inputs: inputs[0][:, :1])  # only the class token is read


def _blocks(backbone: Backbone) -> nn.ModuleList:
    """They are the network's first list of modules."""
    if backbone.model.config.model_type not in _PLAIN_TRANSFORMERS:
        return nn.ModuleList()
    return next(each for each in backbone.model.modules() if isinstance(each, nn.ModuleList))


class _Gelu(nn.Module):  # type: ignore[misc]
    """ONNX Runtime fuses these steps in this order, but not in that of torch's exporter."""

    def forward(self, x: Tensor) -> Tensor:
        return x * ((x / 2**0.5).erf() + 1) * 0.5


def _attention(
    module: nn.Module, query: Tensor, key: Tensor, value: Tensor, *_: Any, scaling: float, **__: Any
) -> tuple[Tensor, None]:
    """The usual export adds a mask that hides nothing, and guards against the NaN that a full mask would give."""
    weights = (query @ key.transpose(2, 3) * scaling).softmax(-1)
    return (weights @ value).transpose(1, 2).contiguous(), None


PATCH_STRIDE: Final = 16
"""The patches of a network with stages come from the last stage that has one for every this many pixels."""
MAX_ERROR: Final = {"float32": 1e-3, "int8": 0.2}
"""How far the exported features may lie from those of torch, relative to their length."""
MIN_INT8_VALUES: Final = 256
"""Smaller matrices of weights stay in float32."""
TEST_EXAMPLES: Final = 3


class _Features(nn.Module):  # type: ignore[misc]
    """Gives an example's pooled features and, if the network has them, the unit-length features of its patches."""

    def __init__(self, backbone: Backbone, gives_patches: bool) -> None:
        super().__init__()
        self.backbone = backbone
        self._gives_patches = gives_patches

    def forward(self, x: Tensor) -> tuple[Tensor, ...]:
        if not self._gives_patches:
            return (self.backbone(x),)
        output = self.backbone.encode_images(x, output_hidden_states=True)
        pooled = self.backbone.pool(output)
        patches = self._patches(output, x.shape[2], x.shape[3])
        if patches is None or max(patches.shape[2:]) > MAX_PATCHES_PER_SIDE:
            return (pooled,)
        return pooled, nn.functional.normalize(patches)

    def _patches(self, output: Any, height: int, width: int) -> Tensor | None:
        """Return (batch, features, rows, columns), or None if the outputs do not show where a feature lies."""
        stages = output.get("reshaped_hidden_states") or output.get("hidden_states") or ()
        if maps := [stage for stage in stages if stage.dim() == 4]:
            fine_maps = [stage for stage in maps if stage.shape[2] >= height // PATCH_STRIDE]
            return fine_maps[-1] if fine_maps else maps[0]
        tokens = output.last_hidden_state
        patch_size = getattr(self.backbone.model.config, "patch_size", None)
        if not isinstance(patch_size, int) or tokens.dim() != 3:
            return None
        rows, columns = height // patch_size, width // patch_size
        if tokens.shape[1] < rows * columns:
            return None
        return token_map(tokens, rows, columns)


def token_map(tokens: Tensor, rows: int, columns: int) -> Tensor:
    """Arrange the tokens of the patches as a map. The class token and any registers come before them."""
    return tokens[:, -rows * columns :].transpose(1, 2).unflatten(2, (rows, columns))


def export_frozen_base(
    description: BaseDescription,
    backbone: Backbone,
    shape: tuple[int, ...],
    precision: Literal["float32", "int8"],
    form: BaseForm = "plain",
) -> bytearray:
    """Return the file of a frozen base for examples of this shape. The same arguments always give the same bytes.

    Raises:
        ConfigError: The network does not take the shape or cannot be exported, or the export gives other features.
    """
    takes_images = description.preprocessing is not None
    is_shortened = takes_images and form == "shortened" and drop_last_blocks(backbone)
    network = _Features(backbone, takes_images and form != "lean").eval().requires_grad_(False)
    examples = random_images(shape) if takes_images else random_tokens(shape, backbone.model.config.vocab_size)
    try:
        with FlopCounterMode(display=False) as counter:
            expected = [features.numpy() for features in network(examples)]
    except (ValueError, RuntimeError, IndexError) as error:
        remedy = "remove data.image.size" if takes_images else "lower model.max_tokens"
        raise ConfigError(f"it does not take examples of shape {shape}; {remedy} ({str(error)[:200]})") from None
    output_names = (POOLED_OUTPUT, PATCHES_OUTPUT)[: len(expected)]
    if takes_images and form != "plain":
        make_lean(backbone, needs_patches=form != "lean")
    writer = write_graph(network, examples, output_names)
    graph = checked_graph(writer, examples, dict(zip(output_names, expected, strict=True)), precision)
    patches = expected[1].shape[1:] if len(expected) > 1 else None
    flops = counter.get_total_flops() // len(examples)
    return pack_frozen_base(
        replace(
            description, graph=GraphDescription(shape, precision, flops, patches, is_shortened=is_shortened or UNSET)
        ),
        graph,
    )


def random_images(shape: tuple[int, ...]) -> Tensor:
    """Return random images that, like photos, have large areas of one colour and fainter detail."""
    rng = torch.Generator().manual_seed(0)
    images = torch.full((TEST_EXAMPLES, *shape), 128.0)
    for side in (2, 4, 8, 16, 32, 64):
        noise = torch.randn(TEST_EXAMPLES, shape[0], side, side, generator=rng)
        images += 60 / side**0.5 * nn.functional.interpolate(noise, shape[1:])
    return images.clamp(0, 255).round()


def random_tokens(shape: tuple[int, ...], vocabulary_size: int) -> Tensor:
    """Return random token ids. All texts but the first are padded."""
    tokens = torch.randint(vocabulary_size, (TEST_EXAMPLES, *shape), generator=torch.Generator().manual_seed(0))
    tokens[1:, max(1, shape[0] // 2) :] = PADDING_TOKEN
    return tokens.float()


def write_graph(network: nn.Module, examples: Tensor, output_names: tuple[str, ...]) -> GraphWriter:
    """Export the network to a graph that has tensors of these names, but declares no output."""
    free_batch = ({0: torch.export.Dim.DYNAMIC},)
    exported = strip_source_info(export_to_onnx(network, (examples,), free_batch, "it", OPSET, [GRAPH_INPUT]))
    graph = compose.add_prefix_graph(exported.graph, "base/network/", inplace=True)
    writer = GraphWriter()
    writer.graph.input.append(batched_value_info(GRAPH_INPUT, TensorProto.FLOAT, tuple(examples.shape[1:])))
    writer.node("Identity", [GRAPH_INPUT], graph.input[0].name)
    writer.graph.node.extend(graph.node)
    writer.graph.initializer.extend(graph.initializer)
    for name, output in zip(output_names, graph.output, strict=True):
        writer.node("Identity", [output.name], name)
    return writer


def checked_graph(writer: GraphWriter, examples: Tensor, expected: dict[str, Any], precision: str) -> bytes:
    """Return the graph's bytes in this precision. Raise ConfigError unless its tensors have the `expected` values."""
    if precision == "int8":
        _store_weights_in_int8(writer.graph)
    graph = model_bytes(writer.proto)
    screen_graph(graph)  # as every node will
    for name, features in expected.items():
        _check_features(graph + output_ending(name), examples.numpy(), features, precision)
    return graph


def _store_weights_in_int8(graph: GraphProto) -> None:
    """Round the matrices of weights to int8, with a scale for each output channel.

    The activations stay in float32. Their ranges would otherwise have to come from a node's data or from the batch,
    and an example's features would depend on other examples.
    """
    channel_axes = {}
    for node in graph.node:
        if node.op_type in ("MatMul", "Conv"):
            channel_axes[node.input[1]] = 1 if node.op_type == "MatMul" else 0
        elif node.op_type == "Gemm":
            is_transposed = any(attribute.name == "transB" and attribute.i for attribute in node.attribute)
            channel_axes[node.input[1]] = 0 if is_transposed else 1
        elif node.op_type == "Gather":  # a table of embeddings
            channel_axes[node.input[0]] = 0
    for tensor in list(graph.initializer):
        if tensor.name not in channel_axes or tensor.data_type != TensorProto.FLOAT:
            continue
        name, axis, weights = tensor.name, channel_axes[tensor.name], numpy_helper.to_array(tensor)
        if weights.ndim < 2 or weights.size < MIN_INT8_VALUES:
            continue
        other_axes = tuple(other for other in range(weights.ndim) if other != axis)
        largest = np.abs(weights).max(other_axes, keepdims=True)
        scale = np.where(largest > 0, largest / 127, 1).astype(np.float32)
        tensor.CopyFrom(numpy_helper.from_array(np.round(weights / scale).astype(np.int8), f"{name}.int8"))
        graph.initializer.append(numpy_helper.from_array(scale.ravel(), f"{name}.scale"))
        _write_dequantisation(graph, name, axis)


def _write_dequantisation(graph: GraphProto, name: str, axis: int) -> None:
    """Make the readers of the weights `name` use NAME.int8 and NAME.scale.

    A matrix product is scaled afterwards. ONNX Runtime would fuse DequantizeLinear with it, into a kernel that rounds
    the activations too and is slower on many processors.
    """
    readers = [(index, node) for index, node in enumerate(graph.node) if name in node.input]
    if not all(node.op_type == "MatMul" and node.input[1] == name for _, node in readers):
        graph.node.insert(0, helper.make_node("DequantizeLinear", [f"{name}.int8", f"{name}.scale"], [name], axis=axis))
        return
    for index, node in reversed(readers):
        product = node.output[0]
        node.output[0] = f"{product}.unscaled"
        graph.node.insert(index + 1, helper.make_node("Mul", [node.output[0], f"{name}.scale"], [product]))
    graph.node.insert(0, helper.make_node("Cast", [f"{name}.int8"], [name], to=TensorProto.FLOAT))


def _check_features(model: bytes, examples: Any, expected: Any, precision: str) -> None:
    """Raise ConfigError unless the model gives the features of torch. It runs a batch of another size than traced."""
    actual = ProbeSession(model).run({GRAPH_INPUT: examples[:-1]})[0]
    error = np.linalg.norm(actual - expected[:-1]) / np.linalg.norm(expected[:-1])
    if not error <= MAX_ERROR[precision]:
        remedy = "remove model.precision" if precision == "int8" else "choose another model"
        raise ConfigError(
            f"as ONNX in {precision}, its features differ from the original's by {100 * error:.2g} %, "
            f"and {100 * MAX_ERROR[precision]:g} % are allowed; {remedy}"
        )

"""Converts a user's nn.Module or a pretrained network to ONNX with torch's exporter, for serving. Imports torch.

The `write_*` functions add the module to a graph under construction (`writer`), which already normalises the rows.
`value` names that normalised tensor, `spec` describes the architecture (`classes` is its number of outputs), and
`content` is the job's result, the file with the trained weights. A multi-source module takes one tensor from each of
several data sources.

A module's blocks are its submodules that run one after another. It is exported once, with the inputs of its blocks as
extra outputs. Those are the cut points, at which inference may be split between machines.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, Final

import torch
from onnx import ModelProto, ValueInfoProto, compose
from torch import Tensor, nn
from torch.utils.flop_counter import FlopCounterMode

from fog_common.errors import ConfigError
from fog_common.wire.api.jobs import ModelCard
from fog_common.wire.data.inputs import Inputs
from fog_common.wire.data.media import PADDING_TOKEN
from fog_common.wire.tensors import Buffer
from fog_learning.core.torch_weights import decode
from fog_learning.job.pretrained import Pretrained
from fog_learning.models import module_blocks
from fog_learning.models.layers import Shape
from fog_learning.models.module_costs import measure_as_one_block
from fog_learning.models.pretrained.base_file import find_base, read_description
from fog_learning.models.pretrained.graph_parts import without_weights
from fog_learning.models.pretrained.specs import with_weight_files
from fog_learning.models.spec import ModelSpec
from fog_learning.serving.export.graph import INPUT, OPSET, GraphWriter, restore_weights, serialize, strip_source_info
from fog_learning.serving.export.probe import COMPARISON_BATCH_SIZES, TOLERANCE, ProbeSession, largest_difference
from fog_learning.serving.export.result import ERROR_SUBJECT
from fog_learning.serving.export.tracing import export_to_onnx
from fog_learning.serving.results.loaded import build_checked_module, build_joint_module, with_frozen_base

PRETRAINED_TOLERANCE: Final = 1e-3
"""The tolerance is wider because rounding errors add up over the many layers of a pretrained model."""


class _BlockInputRecorder(nn.Module):  # type: ignore[misc]
    """Wraps a module to return its (batch, *outputs) tensor, followed by the input of each named block."""

    def __init__(self, module: nn.Module, outputs: Shape, blocks: tuple[str, ...]) -> None:
        super().__init__()
        self.module = module
        self.outputs = outputs
        self.blocks = blocks

    def forward(self, rows: Tensor) -> tuple[Tensor, ...]:
        block_inputs: list[Tensor] = []

        def record_input(block: nn.Module, inputs: tuple[Any, ...]) -> None:
            block_inputs.append(inputs[0] if inputs and isinstance(inputs[0], Tensor) else rows)

        hooks = [self.module.get_submodule(name).register_forward_pre_hook(record_input) for name in self.blocks]
        try:
            return self.module(rows).reshape(-1, *self.outputs), *block_inputs
        finally:
            for hook in hooks:
                hook.remove()


class _SourceListAdapter(nn.Module):  # type: ignore[misc]
    """Wraps a multi-source module to take a list with each source's rows, and to return (batch, outputs)."""

    def __init__(self, module: nn.Module, outputs: int) -> None:
        super().__init__()
        self.module = module
        self.outputs = outputs

    def forward(self, rows: list[Tensor]) -> Tensor:
        output: Tensor = self.module(dict(enumerate(rows)))
        return output.reshape(-1, self.outputs)


def write_module(
    card: ModelCard,
    allow_models: Collection[str],
    files: Mapping[str, str],
    writer: GraphWriter,
    value: str,
    spec: ModelSpec,
    content: Buffer,
) -> tuple[str, int]:
    """Add a custom module to the graph, and return the name of its output and its FLOPs per row.

    `card` is the result's description of its model. `allow_models` lists the model code that may run on this node, and
    `files` its files of pretrained weights. The cut points are only candidates, which `cut_into_blocks` tests.

    Raises:
        Refused: The module may not run here.
        ConfigError: It cannot be built or exported, or its export gives different outputs.
    """
    # A result may lack the layers that training never changes. They are added here.
    weights = with_frozen_base(ERROR_SUBJECT, card, spec, decode(bytearray(content)), allow_models, files)
    module = build_checked_module(ERROR_SUBJECT, spec, weights, torch.float32, allow_models)
    module.load_state_dict(weights)
    del weights
    try:  # a module that cannot be cut is a single block, called "all"
        block_names = module_blocks.block_names(module.eval(), spec.input_shape) or ("all",)
    except ConfigError:
        block_names = ("all",)
    examples = module_blocks.probe_examples(module, spec.input_shape, 2)
    outputs = tuple(module(examples).shape[1:]) or (1,)
    recorder = _BlockInputRecorder(module, outputs, block_names[1:]).eval()
    exported = serialize(_export_with_free_batch(recorder, examples, spec.name))
    _check_against_torch(
        lambda rows: module(*rows),
        exported,
        spec,
        lambda size: [module_blocks.probe_examples(module, spec.input_shape, size)],
    )
    output, *block_inputs = _insert_graph(writer, exported, [value])
    # `block_inputs` begins with the second block's, so each name is paired with the tensor that follows its block.
    writer.cut_points |= zip(block_names, block_inputs, strict=False)
    output_name = writer.add_cut_point(block_names[-1], output.name, outputs)
    return output_name, measure_as_one_block(module, spec.input_shape).flops


def write_pretrained(
    section: Pretrained, files: Mapping[str, str], writer: GraphWriter, value: str, spec: ModelSpec, content: Buffer
) -> tuple[str, int]:
    """Add a pretrained model to the graph as one block. Returns and raises as `write_module` does.

    `section` is the job file's choice of the model, and `section.pinned` what was recorded of its inputs.
    """
    weights = decode(bytearray(content))
    rng = torch.Generator().manual_seed(0)
    network = build_checked_module(ERROR_SUBJECT, with_weight_files(spec, files), weights, torch.float32, ()).eval()
    network.load_state_dict(weights)
    del weights
    network.merge_adapters()

    def make_examples(size: int) -> list[Tensor]:
        rows = torch.randint(256, (size, *spec.input_shape), generator=rng).float()
        if section.pinned.image is None:  # a text model, which is also tested with padded rows
            rows[1:, section.max_tokens // 2 :] = PADDING_TOKEN
        return [rows]

    examples = {size: make_examples(size) for size in COMPARISON_BATCH_SIZES[:2]}
    with torch.no_grad():
        expected = {size: network(*rows) for size, rows in examples.items()}
    flops = measure_as_one_block(network, spec.input_shape).flops
    proto = _export_with_free_batch(network, make_examples(2)[0], section.source)
    for tensor in (*network.parameters(), *network.buffers()):  # torch's exporter keeps the network alive
        tensor.data = tensor.new_empty(0)
    exported = serialize(proto)
    del proto
    _check_against_torch(
        lambda rows: expected[len(rows[0])], exported, spec, examples.__getitem__, [*examples], PRETRAINED_TOLERANCE
    )
    # The tokenizer comes from the base file, which holds the pretrained weights that training began with.
    if tokenizer := read_description(find_base(section, files), section.source).tokenizer:
        writer.proto.metadata_props.add(key="tokenizer", value=tokenizer)
    output = _insert_graph(writer, exported, [value])[0]
    return writer.add_cut_point("all", output.name, (spec.classes,)), flops


def write_multi_source_module(
    card: ModelCard,
    allow_models: Collection[str],
    writer: GraphWriter,
    values: list[str],
    spec: ModelSpec,
    sources: Mapping[str, Inputs],
    content: Buffer,
) -> tuple[str, int]:
    """Add a custom module with several sources to the graph as one block. Otherwise like `write_module`."""
    weights = decode(bytearray(content))
    network = build_joint_module(ERROR_SUBJECT, card, sources, weights, torch.float32, allow_models)
    network.load_state_dict(weights)
    module = _SourceListAdapter(network, spec.classes).eval()

    def make_examples(size: int) -> list[Tensor]:
        """Return random rows between 0 and 1, since the module may use its inputs as integers."""
        rng = torch.Generator().manual_seed(size)
        return [torch.rand(size, *source.shape, generator=rng) for source in sources.values()]

    names = [f"{INPUT}_{index}" for index in range(len(values))]
    dynamic_axes = [{0: torch.export.Dim.DYNAMIC} for _ in values]
    proto = export_to_onnx(module, (make_examples(2),), (dynamic_axes,), f"model {spec.name}", OPSET, names)
    exported = serialize(strip_source_info(proto))
    _check_against_torch(module, exported, spec, make_examples)
    with torch.no_grad(), FlopCounterMode(display=False) as counter:
        module(make_examples(2))
    output = _insert_graph(writer, exported, values)[0]
    output_name = writer.add_cut_point("all", output.name, (spec.classes,))
    return output_name, counter.get_total_flops() // 2  # two rows were counted


def _insert_graph(writer: GraphWriter, exported: bytes, values: list[str]) -> list[ValueInfoProto]:
    """Add an exported module that takes these values as its inputs, and return its outputs."""
    outline = ModelProto.FromString(without_weights(memoryview(exported), "", 0))
    graph = compose.add_prefix_graph(outline.graph, "module/")
    for value, graph_input in zip(values, graph.input, strict=True):
        writer.node("Identity", [value], graph_input.name)
    writer.graph.node.extend(graph.node)
    writer.graph.initializer.extend(graph.initializer)
    restore_weights(writer.graph, exported)
    return list(graph.output)


def _export_with_free_batch(module: nn.Module, example: Tensor, name: str) -> ModelProto:
    return strip_source_info(
        export_to_onnx(module, (example,), ({0: torch.export.Dim.DYNAMIC},), f"model {name}", OPSET, [INPUT])
    )


def _check_against_torch(
    module: Callable[[list[Tensor]], Tensor],
    exported: bytes,
    spec: ModelSpec,
    make_examples: Callable[[int], list[Tensor]],
    sizes: Sequence[int] = COMPARISON_BATCH_SIZES,
    tolerance: float = TOLERANCE,
) -> None:
    session = ProbeSession(exported)
    for size in sizes:
        rows = make_examples(size)
        feed = {name: tensor.numpy() for name, tensor in zip(session.dtypes, rows, strict=True)}
        actual = session.run(feed)[0].reshape(size, -1)
        with torch.no_grad():
            expected = module(rows).reshape(size, -1).numpy()
        difference = largest_difference(actual, expected)
        if difference > tolerance:
            raise ConfigError(
                f"the export of model {spec.name} differs from torch by {difference:.2g} in a batch of {size}; "
                f"allowed is {tolerance:g}"
            )

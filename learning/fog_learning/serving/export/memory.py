"""Estimates from an ONNX file how much memory a node needs to serve it with onnxruntime.

`python -m bench.serving.memory` compares the estimate with the memory of real serving processes.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from itertools import accumulate
from math import prod
from typing import Final

from onnx import GraphProto, ModelProto

from fog_common.wire.serving.deployment import SessionMemory, Signature
from fog_learning.models.pretrained.graph_parts import without_weights
from fog_learning.serving.export.graph import all_nodes
from fog_learning.serving.inference.checks import ITEM_BYTES

HELD_COPIES: Final = 1.04
"""Rearranged weights are padded, and leave gaps in the heap."""
LOAD_COPIES: Final = 2.15
"""The copies that a loading session holds of what it parses (read and parsed), and of the weights that it computes or
converts (as stored, and rearranged for the runtime's kernels).
"""
ARENA_FACTOR: Final = 1.9
"""The runtime's memory relative to the live tensors. Operators have workspaces, and buffers are reused only at equal
size.
"""
INPUT_COPIES: Final = 5
"""The copies of a row outside the runtime: in network frames, in the request, for hashing it, and in the batch."""
TOKENIZER_COPIES: Final = 30
"""The memory of a tokenizer's tables, as a multiple of the size of its JSON."""
STREAMED_OPS: Final = ("MatMul", "Gemm", "MatMulInteger", "Gather", "Add")
"""Operators whose weights the runtime takes as they are stored."""
WIDENING_OPS: Final = {"Cast": 1, "DequantizeLinear": 4}
"""Operators that turn stored weights into float32, with the size of the unused form as a multiple of the stored one."""
FUSED_OPS: Final = ("Relu", "Clip", "Add", "BatchNormalization")
"""Operators that write into the output of a convolution before them."""


def estimate_session_memory(content: bytes, constant_bytes: int, row_bytes: int, signature: Signature) -> SessionMemory:
    """Estimate the memory for loading, at rest and per row.

    `constant_bytes` is the size of the tensors that do not depend on the input, and `row_bytes` the peak size of the
    others for one row.

    The runtime reads large weights from the file one by one, and holds each twice only while it rearranges it. But it
    converts all convolutions before it frees any, and so it does with other weights that are computed.
    """
    parsed = without_weights(memoryview(content), "", 0)
    model = ModelProto.FromString(parsed)
    sizes = {
        tensor.name: int(tensor.external_data[-1].value) for tensor in model.graph.initializer if tensor.external_data
    }
    users = {name: node.op_type for node in model.graph.node for name in node.input}
    # `constant_bytes` counts these weights twice, but the runtime keeps only the float32 of a cast, and only the int8.
    widened = {
        node.input[0]: node for node in model.graph.node if node.op_type in WIDENING_OPS and node.input[0] in sizes
    }
    for name, node in widened.items():
        constant_bytes -= sizes[name] * WIDENING_OPS[node.op_type]
        users[name] = users.get(node.output[0], "")
    weight_bytes = max(constant_bytes, len(content))
    halves = {name: sizes[name] for name, node in widened.items() if node.op_type == "Cast"}
    sizes |= {name: 2 * size for name, size in halves.items()}
    streamed_bytes = sum(size for name, size in sizes.items() if users.get(name) in STREAMED_OPS)
    converted_bytes = max(0, weight_bytes - streamed_bytes)
    converted_bytes += sum(size for name, size in halves.items() if users[name] not in STREAMED_OPS)
    largest_bytes = max((size for name, size in sizes.items() if users.get(name) != "Gather"), default=0)
    tokenizer = next((prop.value for prop in model.metadata_props if prop.key == "tokenizer"), "")
    # The size of one row, with every other dynamic axis taken as 1.
    input_bytes = sum(prod(spec.concrete_shape(1, 1)) * ITEM_BYTES[spec.datatype] for spec in signature.inputs)
    resident_bytes = int(HELD_COPIES * weight_bytes) + (TOKENIZER_COPIES * len(tokenizer) if signature.text else 0)
    return SessionMemory(
        load_bytes=resident_bytes
        + largest_bytes
        + int(LOAD_COPIES * len(parsed) + (LOAD_COPIES - 1) * converted_bytes),
        held_bytes=resident_bytes,
        row_bytes=int(ARENA_FACTOR * row_bytes) + INPUT_COPIES * input_bytes,
    )


def peak_live_bytes(graph: GraphProto, sizes: Mapping[str, int]) -> int:
    """Return the peak total size of these tensors, if each lives from its writer to its last reader in the graph.

    A step is the position of an operator in the graph. The operators of a subgraph share the step of their outer one.
    """
    steps = [(step, node) for step, outer in enumerate(graph.node) for node in all_nodes([outer])]
    written_at = {name: step for step, node in steps for name in node.output}
    last_used_at = {name: step for step, node in steps for name in (*node.input, *node.output)}
    last_used_at |= {info.name: len(graph.node) for info in graph.output}
    conv_outputs = {name for _, node in steps if node.op_type == "Conv" for name in node.output}
    for step, node in steps:
        if node.op_type not in FUSED_OPS:
            continue
        reusable_inputs = [
            name for name in dict.fromkeys(node.input) if name in conv_outputs and last_used_at[name] == step
        ]
        if reusable_inputs:
            reused, *fused_inputs = sorted(reusable_inputs, key=written_at.__getitem__)
            # The output takes over the oldest input's buffer. The other inputs never need one, because their
            # convolution adds directly into that buffer, as at a skip connection.
            last_used_at |= {reused: step - 1} | {name: written_at[name] - 1 for name in fused_inputs}
            conv_outputs.update(node.output)
    bytes_delta = Counter[int]()
    for name, size in sizes.items():
        bytes_delta[written_at.get(name, 0)] += size
        bytes_delta[last_used_at.get(name, 0) + 1] -= size
    return max(accumulate(bytes_delta[step] for step in sorted(bytes_delta)), default=0)

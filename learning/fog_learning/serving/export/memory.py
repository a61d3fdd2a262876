"""Estimates from an ONNX file how much memory a node needs to serve it with onnxruntime.

A row is one example of a batch, and the `Signature` describes the model's inputs and outputs. `python -m
bench.serving.memory` compares the estimate with the memory of real serving processes.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from itertools import accumulate
from math import prod
from typing import Final

from onnx import GraphProto

from fog_common.wire.serving.deployment import SessionMemory, Signature
from fog_learning.serving.export.graph import all_nodes
from fog_learning.serving.inference.checks import ITEM_BYTES

LOAD_COPIES: Final = 2.15
"""The copies that a loading session holds of the file (read and parsed) and of the weights (as stored, and rearranged
for the runtime's kernels).
"""
ARENA_FACTOR: Final = 1.9
"""The runtime's memory relative to the live tensors. Operators have workspaces, and buffers are reused only at equal
size.
"""
INPUT_COPIES: Final = 5
"""The copies of a row outside the runtime: in network frames, in the request, for hashing it, and in the batch."""
TOKENIZER_COPIES: Final = 30
"""The memory of a tokenizer's tables, as a multiple of the size of its JSON."""
FUSED_OPS: Final = ("Relu", "Clip", "Add", "BatchNormalization")
"""Operators that write into the output of a convolution before them."""


def estimate_session_memory(
    file_bytes: int, constant_bytes: int, row_bytes: int, signature: Signature, tokenizer: str = ""
) -> SessionMemory:
    """Estimate the memory for loading, at rest and per row.

    `constant_bytes` is the size of the tensors that do not depend on the input, and `row_bytes` the peak size of the
    others for one row. `tokenizer` is the JSON of a text model's tokenizer.
    """
    weight_bytes = max(constant_bytes, file_bytes)
    # The size of one row, with every other dynamic axis taken as 1.
    input_bytes = sum(prod(spec.concrete_shape(1, 1)) * ITEM_BYTES[spec.datatype] for spec in signature.inputs)
    resident_bytes = weight_bytes + TOKENIZER_COPIES * len(tokenizer)
    return SessionMemory(
        load_bytes=int(LOAD_COPIES * (file_bytes + weight_bytes)),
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

"""The estimate of a session's memory. `python -m bench.serving.memory` compares it with live workers."""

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
"""While a session opens it holds so many of the file (read, parsed), and so many of the constants (plain, packed)."""
ARENA_FACTOR: Final = 1.7
"""The runtime takes so much more than the live tensors: its operators have workspaces, and it reuses a buffer only for the same size."""
INPUT_COPIES: Final = 5
"""Of a row outside the runtime: in frames, in the request, for its digest, and in the batch."""
TOKENIZER_COPIES: Final = 30
"""A tokenizer's tables, over the size of its JSON."""
FUSED: Final = ("Relu", "Clip", "Add", "BatchNormalization")
"""Operators that write into the output of a convolution before them."""


def session_memory(file_bytes: int, constant_bytes: int, row_bytes: int, signature: Signature, tokenizer: str = "") -> SessionMemory:
    """constant_bytes, row_bytes: as `screen` gives them."""
    weights = max(constant_bytes, file_bytes)
    inputs = sum(prod(spec.sized(1, 1)) * ITEM_BYTES[spec.datatype] for spec in signature.inputs)
    held = weights + TOKENIZER_COPIES * len(tokenizer)
    return SessionMemory(int(LOAD_COPIES * (file_bytes + weights)), held, int(ARENA_FACTOR * row_bytes) + INPUT_COPIES * inputs)


def live_bytes(graph: GraphProto, sizes: Mapping[str, int]) -> int:
    """The most bytes of these tensors at one time, if each lives from the operator that writes it to the last that reads it."""
    steps = [(step, node) for step, outer in enumerate(graph.node) for node in all_nodes([outer])]
    first = {name: step for step, node in steps for name in node.output}
    last = {name: step for step, node in steps for name in (*node.input, *node.output)}
    last |= {info.name: len(graph.node) for info in graph.output}
    convolved = {name for _, node in steps if node.op_type == "Conv" for name in node.output}
    for step, node in steps:
        if node.op_type in FUSED and (ending := [name for name in dict.fromkeys(node.input) if name in convolved and last[name] == step]):
            reused, *later = sorted(ending, key=first.__getitem__)
            last |= {reused: step - 1} | {name: first[name] - 1 for name in later}  # a convolution adds into a skip connection's buffer
            convolved.update(node.output)
    changes = Counter[int]()
    for name, size in sizes.items():
        changes[first.get(name, 0)] += size
        changes[last.get(name, 0) + 1] -= size
    return max(accumulate(changes[step] for step in sorted(changes)), default=0)

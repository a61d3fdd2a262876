"""Finds where any ONNX graph can be cut, from the order of its operators. It runs nothing.

A *step* is an operator that depends on the inputs, and a *layer* a step that multiplies by weights or looks them up.
Position p lies before step p. Whatever an earlier step has made and a later one reads crosses there, masks and shapes
included. Constants never cross, since each block gets those that it needs.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from itertools import accumulate, pairwise
from math import inf, prod
from typing import Final

from onnx import GraphProto, NodeProto, TensorProto, ValueInfoProto

from fog_common.errors import ConfigError
from fog_common.wire.data.baselines import MACHINE_INPUT
from fog_learning.serving.export.graph import names_read, type_of

MAX_BLOCKS: Final = 32
"""About how many blocks a model gets. More would balance a chain better, but each costs a little time in every run."""
NEIGHBOURS: Final = 3
"""A cut is used only if no fewer activations cross within this many layers. That keeps attention in one piece."""
MAX_STRETCH: Final = 1 / 3
"""Unless that leaves more than this share of the work without a cut, as the skip connections of a U-Net would."""
MAX_CROSSING: Final = 128
"""The most tensors at a cut, and on average at all positions."""
_PRODUCTS: Final = {"Gemm", "MatMul", "MatMulInteger", "QLinearMatMul", "Einsum", "LSTM", "GRU", "RNN"}
_CONVOLUTIONS: Final = {"Conv", "ConvTranspose", "ConvInteger", "QLinearConv"}
_SHAPE_OPS: Final = ("Shape", "Size")
_COMPARISONS: Final = ("Equal", "Less", "LessOrEqual", "Greater", "GreaterOrEqual")

Shapes = Mapping[str, tuple[int, ...]]


def _is_whole(info: ValueInfoProto) -> bool:
    return type_of(info) in (TensorProto.BOOL, TensorProto.INT32, TensorProto.INT64)


def _is_mask_or_machine(info: ValueInfoProto) -> bool:
    return _is_whole(info) and (info.name.lower().endswith("mask") or info.name == MACHINE_INPUT)


class DataFlow:
    """The steps of a graph whose operators are sorted."""

    def __init__(self, graph: GraphProto, inputs: Sequence[ValueInfoProto]) -> None:
        self.graph, self.inputs = graph, inputs
        self._made_at = {info.name: -1 for info in inputs}
        variable, steps = dict(self._made_at), []
        self._constant_makers: dict[str, int] = {}
        for index, node in enumerate(graph.node):
            if not (sources := [variable[name] for name in names_read(node) if name in variable]):
                self._constant_makers |= dict.fromkeys(node.output, index)
                continue
            variable |= dict.fromkeys(filter(None, node.output), index)
            # A shape is read as soon as its tensor exists, so that the tensor need not cross for it.
            steps.append((max(sources) + 0.5 if node.op_type in _SHAPE_OPS else index, node))
        self.steps = [node for _, node in sorted(steps, key=lambda step: step[0])]
        self.activations: set[str] = set()
        self.raw = {info.name for info in inputs if len(inputs) == 1 or not _is_mask_or_machine(info)}
        """The inputs, and what follows from them without a layer, apart from masks and shapes."""
        mask_ops = _COMPARISONS if all(map(_is_whole, inputs)) else ()  # a picture still shows in black and white
        self.layers: list[int] = []
        read_until: dict[str, int] = {}
        for position, node in enumerate(self.steps):
            read, made = names_read(node), [*filter(None, node.output)]
            read_until |= dict.fromkeys(read, position)
            self._made_at |= dict.fromkeys(made, position)
            weights = node.input[:1] if node.op_type == "Gather" else node.input[:2]
            if node.op_type in (*_PRODUCTS, *_CONVOLUTIONS, "Gather") and not variable.keys() >= {*weights}:
                self.layers.append(position)
                self.activations.update(made)
            elif node.op_type not in _SHAPE_OPS:
                self.activations.update(made if read & self.activations else ())
                self.raw.update(made if read & self.raw and node.op_type not in mask_ops else ())
        read_until |= {info.name: len(self.steps) for info in graph.output}
        if sum(read_until.get(name, at) - at for name, at in self._made_at.items()) > MAX_CROSSING * len(self.steps):
            raise ConfigError("its layers are joined by too many tensors")
        self._crossing: list[list[str]] = [[] for _ in range(len(self.steps) + 1)]
        for name, made_at in self._made_at.items():
            for position in range(made_at + 1, read_until.get(name, 0) + 1):
                self._crossing[position].append(name)

    def position_after(self, tensor: str) -> int:
        return self._made_at.get(tensor, -1) + 1

    def crossing(self, position: int) -> list[str]:
        return self._crossing[position]

    def constants_for(self, steps: Iterable[NodeProto], outputs: Iterable[str]) -> tuple[list[NodeProto], set[str]]:
        """Return the operators that make the constants of these steps, and all names that either of them reads."""
        needed, indices = set[str](), set()
        unseen = [*outputs, *(name for node in steps for name in names_read(node))]
        while unseen:
            if (name := unseen.pop()) not in needed:
                needed.add(name)
                if name in self._constant_makers:
                    indices.add(self._constant_makers[name])
                    unseen += names_read(self.graph.node[self._constant_makers[name]])
        return [self.graph.node[index] for index in sorted(indices)], needed

    def cumulative_flops(self, shapes: Shapes) -> list[int]:
        """Return the FLOPs before each position. Only products and convolutions count."""

        def flops(node: NodeProto) -> int:
            if node.op_type not in _PRODUCTS | _CONVOLUTIONS or not (result := shapes.get(node.output[0])):
                return 0
            if node.op_type in _PRODUCTS:
                return 2 * prod(result) * prod(shapes.get(node.input[0], ())[-1:])
            kernel = shapes.get(node.input[3 if node.op_type == "QLinearConv" else 1], ())
            return 2 * prod(shapes[node.input[0]] if node.op_type == "ConvTranspose" else result) * prod(kernel[1:])

        return list(accumulate(map(flops, self.steps), initial=0))

    def good_positions(self, sizes: Mapping[str, float], work: Sequence[float]) -> list[int]:
        """Return positions that few tensors cross, about MAX_BLOCKS of them at even distances in `work`.

        `sizes` has the bytes of each tensor, or infinity if it cannot travel. `work` rises to 1 along the positions.
        """

        def size(position: int) -> float:
            return sum(sizes[name] for name in self.crossing(position))

        # Of equal ones the latest is best, because the runtime fuses a layer with the steps after it.
        gaps = [min(range(end, layer, -1), key=size) for layer, end in pairwise(self.layers)]
        gaps = [position for position in gaps if size(position) < inf and len(self.crossing(position)) <= MAX_CROSSING]
        counts = [len(self.activations.intersection(self.crossing(position))) for position in gaps]
        by_window: dict[int, list[int]] = {}
        for index, position in enumerate(gaps):
            if counts[index] == min(counts[max(0, index - NEIGHBOURS) : index + NEIGHBOURS + 1]):
                by_window.setdefault(int(MAX_BLOCKS * work[position]), []).append(position)
        best = [min(positions, key=size) for positions in by_window.values()]
        by_window = {}
        for start, end in pairwise([0, *best, len(self.steps)]):
            for position in gaps if work[end] - work[start] > MAX_STRETCH else ():
                if start < position < end:
                    by_window.setdefault(int(MAX_BLOCKS / 2 * work[position]), []).append(position)
        return sorted([*best, *(min(positions, key=size) for positions in by_window.values())])

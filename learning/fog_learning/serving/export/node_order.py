"""Puts the nodes of an ONNX graph into the order in which they run.

The standard demands that order, and our checks rely on it. ONNX Runtime does not, and its converter to float16 appends
the casts of the inputs at the end.
"""

from __future__ import annotations

from graphlib import CycleError, TopologicalSorter

from onnx import GraphProto

from fog_learning.serving.export.graph import model_bytes, parse_model, subgraphs
from fog_learning.serving.export.screening import MAX_GRAPH_NODES


def with_sorted_nodes(content: bytes) -> bytes:
    """Return the file with sorted nodes. One that is in order, or that screening must refuse, stays as it is."""
    model = parse_model(content)
    try:
        has_changed, _ = _sort(model.graph)
    except CycleError:
        return content
    return model_bytes(model) if has_changed else content


def _sort(graph: GraphProto) -> tuple[bool, set[str]]:
    """Sort a graph and its subgraphs. Return whether a node has moved, and the tensors that it reads from outside."""
    if len(graph.node) > MAX_GRAPH_NODES:
        return False, set()
    producers = {name: index for index, node in enumerate(graph.node) for name in node.output if name}
    predecessors: dict[int, list[int]] = {}
    read_names = {info.name for info in graph.output}
    has_changed = False
    for index, node in enumerate(graph.node):
        inputs = set(node.input)
        for has_subgraph_changed, outer_names in map(_sort, subgraphs(node)):
            has_changed |= has_subgraph_changed
            inputs |= outer_names
        predecessors[index] = sorted(producers[name] for name in inputs if name in producers)
        read_names |= inputs
    if any(earlier and earlier[-1] > index for index, earlier in predecessors.items()):
        graph.node.extend([graph.node[index] for index in TopologicalSorter(predecessors).static_order()])
        del graph.node[: len(predecessors)]
        has_changed = True
    return has_changed, read_names - producers.keys() - {value.name for value in (*graph.input, *graph.initializer)}

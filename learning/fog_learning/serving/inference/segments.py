"""Runs one node's segment of a model that is split between nodes.

A segment is a range of consecutive blocks. It takes the tensors that cross the cut before it, and gives those that
cross the next, or else the model's outputs.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from math import prod
from typing import Any, NamedTuple

import numpy as np
from msgspec.structs import replace
from numpy.typing import NDArray

from fog_common.errors import OpError
from fog_common.wire.serving.deployment import CrossingTensor, Release
from fog_learning.serving.inference.arrays import has_nan
from fog_learning.serving.inference.checks import DTYPES
from fog_learning.serving.inference.scores import confidence
from fog_learning.serving.inference.session import Feed, ModelSession, Runnable, Terminable
from fog_learning.serving.inference.split_settings import crossing_before, run_rows

Exit = tuple[NDArray[np.bool_], NDArray[Any]]
"""Which of the rows that have reached a side head exit there, and their scores."""


class Block(NamedTuple):
    graph: Callable[[], Runnable]
    """It gives the loaded graph, or loads it for one run."""
    outputs: list[str]
    exit_head: Runnable | None = None
    threshold: float = 1.0
    """The confidence at which a row exits."""


class BlockGraphs:
    """The graphs of a segment. One that ends at the model's outputs is a `Runnable`."""

    def __init__(self, blocks: Sequence[Block], options: Callable[[], Terminable], streams: bool = False) -> None:
        """`streams` says that each block is loaded only while it runs."""
        self._blocks = blocks
        self.options = options
        self.streams = streams
        self._last_run_s = 0.0

    def advance(self, feed: Feed, options: Terminable | None = None) -> tuple[Feed, list[Exit]]:
        """Return the tensors after the last block, which are none if all rows have exited, and the exits on the way."""
        exits = []
        run_s = 0.0
        for block in self._blocks:
            graph, started_at = block.graph(), time.thread_time()
            feed = dict(zip(block.outputs, graph.run(block.outputs, feed, options), strict=True))
            run_s += time.thread_time() - started_at
            del graph  # before the next one loads
            if block.exit_head is not None:
                scores = block.exit_head.run([], feed, options)[0]
                if (is_confident := confidence(scores) >= block.threshold).any():
                    exits.append((is_confident, scores[is_confident]))
                    if is_confident.all():
                        return {}, exits
                    feed = {name: rows[~is_confident] for name, rows in feed.items()}
        self._last_run_s = run_s
        return feed, exits

    def run(self, outputs: list[str], feed: Feed, options: Terminable | None = None) -> list[NDArray[Any]]:
        return with_exited_rows(outputs, *self.advance(feed, options))

    def seconds(self, outputs: list[str], feed: Feed) -> float:
        """Return the CPU seconds of all blocks, as if no row exited early.

        A long run needs no warming up, so the last one counts if another would have to load each block again.
        """
        if self.streams and self._last_run_s > 0.1:
            return self._last_run_s
        total_s = 0.0
        for block in self._blocks:
            graph = block.graph()
            total_s += graph.seconds(block.outputs, feed)
            feed = dict(zip(block.outputs, graph.run(block.outputs, feed), strict=True))
            del graph
        return total_s


def with_exited_rows(outputs: list[str], last: Feed, exits: Sequence[Exit]) -> list[NDArray[Any]]:
    """Return the model's outputs for all rows, from those of the `last` block and the scores of the side heads."""
    if not exits:
        return [last[name] for name in outputs]
    scores = last[outputs[0]] if last else exits[-1][1][:0]
    for has_exited, head_scores in reversed(exits):
        later_scores, scores = scores, np.empty((len(has_exited), *scores.shape[1:]), scores.dtype)
        scores[has_exited], scores[~has_exited] = head_scores, later_scores
    return [scores]


def example_array(tensor: CrossingTensor) -> NDArray[Any]:
    values = tensor.values or np.linspace(1.0, 0.1, prod(tensor.shape), dtype=np.float32)
    return np.array(values).astype(DTYPES[tensor.spec.datatype]).reshape(tensor.shape)


class SegmentSession(ModelSession):
    """A session for a range of a version's blocks.

    The range is empty on an entry that only forwards its inputs. With all blocks, it behaves like the ModelSession of
    the full model.
    """

    def __init__(self, graphs: BlockGraphs, release: Release, blocks: range, max_batch: int) -> None:
        self.graphs = graphs
        self.blocks = blocks
        export, signature = release.export, release.export.signature
        self._has_independent_rows = bool(export.cutting and export.cutting.independent_rows)
        self.compares_first_row = graphs.streams and (signature.batches or self._has_independent_rows)
        self.inputs = crossing_before(export, blocks.start)
        self.outputs = crossing_before(export, blocks.stop)
        signature = replace(signature, own_scale=signature.own_scale and 0 in blocks)
        super().__init__(graphs, replace(release, export=replace(export, signature=signature)), max_batch)

    def advance(self, feed: Feed, options: Terminable | None = None) -> tuple[Feed, list[Exit]]:
        return self.graphs.advance(feed | self._scale_inputs, options)

    def _runs_row_by_row(self, feed: Feed) -> bool:
        """So do long texts, which then overlap along the chain, and need the memory of only one."""
        export, shapes = self._release.export, [array.shape for array in feed.values()]
        if self._has_independent_rows and len({shape[0] for shape in shapes}) == 1 and shapes[0][0] > 1:
            trial_values = sum(prod(tensor.shape) for tensor in crossing_before(export, 0))
            if sum(map(prod, shapes)) > run_rows(export) * trial_values:
                return True
        return super()._runs_row_by_row(feed)

    def example_inputs(self) -> Feed:
        if not self.blocks.start:
            return self.example_feed(1)
        return {tensor.spec.name: example_array(tensor) for tensor in self.inputs}

    def _self_test(self) -> None:
        if len(self.blocks) == self._release.export.block_count:
            super()._self_test()
            return
        values, _ = self.advance(self.example_inputs())
        # Several made-up tensors need not agree, and NaN may be hidden later by another tensor.
        if len(self.inputs) == len(values) == 1 and has_nan(*values.values()) and not self.signature.detector:
            raise OpError("its outputs hold NaN")

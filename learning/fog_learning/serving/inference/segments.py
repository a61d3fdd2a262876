"""Runs one node's segment of a model that is split between nodes, and encodes rows for sending to the next node.

A model is a sequence of blocks of layers, and a segment is a range of consecutive blocks. A block may have a side head,
a small classifier at which confident rows (examples) exit early. A row is pending while it needs further blocks. The
entry is the node that receives the requests.

A `Release` is one version of the model as this node must run it, with the enabled `exits`. Its `Export` describes the
ONNX files, and `export.borders` holds each block's cut point, the tensor that it outputs. A `Runnable` is a loaded
graph, and a `Feed` its input arrays by name.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from math import prod
from typing import Any, Final, NamedTuple

import numpy as np
from msgspec.structs import replace
from numpy.typing import NDArray

from fog_common.errors import OpError
from fog_common.wire.serving.deployment import Export, Release, Signature, StoredFile, TensorSpec
from fog_learning.compression.codecs.activations import (
    decode_min_max_rows,
    decode_rows,
    encode_float16_rows,
    encode_min_max_rows,
    encode_rows,
)
from fog_learning.job.compression_scheme import Scheme
from fog_learning.serving.inference.checks import DTYPES
from fog_learning.serving.inference.scores import confidence
from fog_learning.serving.inference.session import BadRun, Feed, ModelSession, Runnable, Terminable
from fog_learning.serving.inference.split_messages import (
    ROW_COMPLETED,
    ROW_EXITED_EARLY,
    ROW_FAILED,
    ROW_PENDING,
    PackedRows,
)
from fog_learning.serving.inference.split_settings import tensor_before

Rows = NDArray[Any]
MAX_FUSED_BYTES: Final = 1 << 20
"""Blocks up to this total size are fused into one graph, because each extra run costs as much as a small block.

Larger blocks stay separate, so that sessions can share them.
"""
MAX_FUSED_MODEL_BYTES: Final = 16 << 20
"""The limit for fusing when the segment is the full model, of which a node has at most one session.

Fusing is faster even at this size, because the runtime converts each image's memory layout between two graphs.
"""


class SegmentOutput(NamedTuple):
    """A segment's output: each row's status, the scores of finished rows, and the activations of pending rows."""

    statuses: NDArray[np.uint8]
    scores: Rows
    pending_rows: Rows


class _Block(NamedTuple):
    graph: Runnable
    input_spec: TensorSpec
    output_spec: TensorSpec
    exit_head: Runnable | None
    threshold: float
    """The confidence at which a row exits. It is unused without an `exit_head`."""


class BlockGraphs:
    """The graphs of a segment as one Runnable. `run` is useful only if the segment ends at the model's output."""

    def __init__(
        self,
        release: Release,
        blocks: range,
        open_graph: Callable[[Export], Runnable],
        open_fused: Callable[[Export, Sequence[StoredFile]], Runnable | None],
    ) -> None:
        """Open the graphs of these blocks and of their enabled side heads.

        `open_graph` opens an Export that describes one block or side head. `open_fused` opens several block files as
        one graph, or returns None if it cannot.
        """
        export = release.export
        thresholds = {early_exit.block: early_exit.threshold for early_exit in release.exits}
        self.scores_spec = export.signature.outputs[0]
        self.output_spec = tensor_before(export, blocks.stop)
        self._reaches_output = blocks.stop == len(export.borders)
        self._is_classifier = bool(export.signature.classes)

        def open_file(file: StoredFile, flops: float, input_spec: TensorSpec, output_spec: TensorSpec) -> Runnable:
            return open_graph(Export(export.precision, file, Signature((input_spec,), (output_spec,)), flops=flops))

        self._blocks: list[_Block] = []
        names = list(export.borders)[blocks.start : blocks.stop]
        input_spec = tensor_before(export, blocks.start)
        files = [export.blocks[name] for name in names]
        self._has_no_exits = thresholds.keys().isdisjoint(names)
        max_fused_bytes = MAX_FUSED_MODEL_BYTES if len(blocks) == len(export.borders) else MAX_FUSED_BYTES
        if len(files) > 1 and self._has_no_exits and sum(file.size_bytes for file in files) <= max_fused_bytes:
            flops = sum(export.borders[name].flops for name in names)
            signature = Signature((input_spec,), (self.output_spec,))
            # An Export must name one file, but the graph is built from all `files`.
            fused = open_fused(Export(export.precision, files[0], signature, flops=flops), files)
            if fused is not None:
                self._blocks.append(_Block(fused, input_spec, self.output_spec, exit_head=None, threshold=1))
                return
        for index, (name, cut_point) in list(enumerate(export.borders.items()))[blocks.start : blocks.stop]:
            input_spec = tensor_before(export, index)
            exit_head = None
            if name in thresholds:
                side_head = export.exits[name]
                exit_head = open_file(side_head.file, side_head.flops, cut_point.tensor, self.scores_spec)
            graph = open_file(export.blocks[name], cut_point.flops, input_spec, cut_point.tensor)
            self._blocks.append(_Block(graph, input_spec, cut_point.tensor, exit_head, thresholds.get(name, 1)))

    def options(self) -> Terminable:
        """Return options for a run, through which another thread can abort it."""
        return self._blocks[0].graph.options() if self._blocks else _NoOptions()

    def run(self, outputs: list[str], feed: Feed, options: Terminable | None = None) -> list[Rows]:
        if self._has_no_exits:
            for block in self._blocks:
                # An empty list of output names asks for all outputs, and a block has one.
                feed = {block.output_spec.name: block.graph.run([], feed, options)[0]}
            return [feed[self.output_spec.name]]
        output = self.advance(*self._split_feed(feed), options)
        if ROW_FAILED in output.statuses:
            raise BadRun("its outputs hold NaN, so that they name no class")
        return [output.scores]

    def seconds(self, outputs: list[str], feed: Feed) -> float:
        """Return the CPU seconds of all blocks, as if no row exited early."""
        rows, extra_inputs = self._split_feed(feed)
        total_s = 0.0
        for block in self._blocks:
            feed = {block.input_spec.name: rows, **extra_inputs}
            extra_inputs = {}
            total_s += block.graph.seconds([], feed)
            rows = block.graph.run([], feed)[0]
        return total_s

    def advance(self, rows: Rows, extra_inputs: Feed, options: Terminable | None = None) -> SegmentOutput:
        """Run rows through the blocks, taking out those that exit early.

        `extra_inputs` (the node's normalisation parameters, if the model takes any) go to the first block only. Raises
        BadRun if an operator fails or an output has the wrong shape or type, or else an error of the runtime.
        """
        if self._has_no_exits:
            return self._advance_without_exits(rows, extra_inputs, options)
        statuses = np.zeros(len(rows), np.uint8)  # 0 is ROW_PENDING
        scores = self.zero_scores(len(rows))
        row_indices = np.arange(len(rows))
        for block in self._blocks:
            count = len(rows)
            rows = block.graph.run([], {block.input_spec.name: rows, **extra_inputs}, options)[0]
            _check_output(rows, block.output_spec, count)
            extra_inputs = {}
            if block.exit_head is not None:
                head_scores = block.exit_head.run([], {block.output_spec.name: rows}, options)[0]
                _check_output(head_scores, self.scores_spec, count)
                is_confident = confidence(head_scores) >= block.threshold
                if is_confident.any():
                    exiting_indices = row_indices[is_confident]
                    statuses[exiting_indices] = ROW_EXITED_EARLY
                    scores[exiting_indices] = head_scores[is_confident]
                    rows = rows[~is_confident]
                    row_indices = row_indices[~is_confident]
                    if not len(rows):
                        return SegmentOutput(statuses, scores, self.empty_rows())
        if not self._reaches_output:
            return SegmentOutput(statuses, scores[statuses != ROW_PENDING], rows)
        statuses[row_indices] = ROW_COMPLETED
        scores[row_indices] = rows
        if self._is_classifier and np.count_nonzero(np.isnan(rows)):
            statuses[np.isnan(scores).reshape(len(statuses), -1).any(axis=1)] = ROW_FAILED
        return SegmentOutput(statuses, scores, self.empty_rows())

    def _advance_without_exits(self, rows: Rows, extra_inputs: Feed, options: Terminable | None) -> SegmentOutput:
        """Do the work of `advance` for a segment without side heads."""
        count = len(rows)
        for block in self._blocks:
            rows = block.graph.run([], {block.input_spec.name: rows, **extra_inputs}, options)[0]
            _check_output(rows, block.output_spec, count)
            extra_inputs = {}
        if not self._reaches_output:
            return SegmentOutput(np.zeros(count, np.uint8), self.zero_scores(0), rows)
        statuses = np.frombuffer(bytes([ROW_COMPLETED]) * count, np.uint8)
        if self._is_classifier and np.count_nonzero(np.isnan(rows)):
            statuses = np.where(np.isnan(rows).reshape(count, -1).any(axis=1), ROW_FAILED, statuses).astype(np.uint8)
        return SegmentOutput(statuses, rows, self.empty_rows())

    def zero_scores(self, count: int) -> Rows:
        return np.zeros((count, *self.scores_spec.shape[1:]), DTYPES[self.scores_spec.datatype])

    def empty_rows(self) -> Rows:
        return np.zeros((0, *self.output_spec.shape[1:]), DTYPES[self.output_spec.datatype])

    def _split_feed(self, feed: Mapping[str, Rows]) -> tuple[Rows, Feed]:
        extra_inputs = dict(feed)
        return extra_inputs.pop(self._blocks[0].input_spec.name), extra_inputs


class _NoOptions:
    """Stands in for the run options of a segment without blocks."""

    terminate = False


class SegmentSession(ModelSession):
    """A session for a range of a version's blocks.

    The range is empty on an entry that only forwards its inputs. With all blocks, it behaves like the ModelSession of
    the full model.
    """

    def __init__(self, graphs: BlockGraphs, release: Release, blocks: range, max_batch: int) -> None:
        export = release.export
        self.graphs = graphs
        self.blocks = blocks
        self.input_spec = tensor_before(export, blocks.start)
        # Only the first block takes the node's normalisation parameters (`own_scale`).
        signature = replace(
            export.signature, inputs=(self.input_spec,), own_scale=export.signature.own_scale and 0 in blocks
        )
        super().__init__(graphs, replace(release, export=replace(export, signature=signature)), max_batch)

    def advance(self, rows: Rows, options: Terminable | None = None) -> SegmentOutput:
        """Run rows through the segment, at most `max_batch` at a time. Raises the same errors as `run`."""
        max_rows = self._max_batch
        outputs = [
            self.graphs.advance(rows[first : first + max_rows], self._scale_inputs, options)
            for first in range(0, len(rows), max_rows)
        ]
        return concatenate_outputs(outputs)

    def example_rows(self, count: int) -> Rows:
        shape = (count, *self.input_spec.shape[1:])
        values = np.linspace(1.0, 0.1, prod(shape), dtype=np.float32)
        return values.astype(DTYPES[self.input_spec.datatype]).reshape(shape)

    def _self_test(self) -> None:
        output = self.advance(self.example_rows(2))
        if np.isnan(output.scores).any() or np.isnan(output.pending_rows).any():
            raise OpError("its outputs hold NaN")


def concatenate_outputs(parts: Sequence[SegmentOutput]) -> SegmentOutput:
    if len(parts) == 1:
        return parts[0]
    return SegmentOutput(*(np.concatenate(arrays) for arrays in zip(*parts, strict=True)))


def _check_output(array: Rows, spec: TensorSpec, count: int) -> None:
    if array.dtype != DTYPES[spec.datatype] or array.shape != (count, *spec.shape[1:]):
        raise BadRun(
            f"{spec.name!r} is {array.dtype} {list(array.shape)}, the export says {spec.datatype} {list(spec.shape)}"
        )


# -- on the wire ---------------------------------------------------------------------------


def to_uint8_if_lossless(rows: Rows) -> Rows | None:
    """Return the rows as uint8, or None unless all values are integers from 0 to 255."""
    with np.errstate(invalid="ignore"):
        as_uint8 = rows.astype(np.uint8)
    return as_uint8 if np.array_equal(as_uint8, rows) else None


def pack_rows(rows: Rows, activations: str | None) -> PackedRows:
    """Encode rows for sending. Values that the codec cannot represent are sent unchanged.

    `activations` names the job's codec for activations: "float32", "float16", "int8", or a compression scheme such as
    top-k. It is None for a model's inputs, which are sent without loss.
    """
    count = len(rows)
    if rows.dtype == np.float32 and count and activations != "float32":
        if activations is None:
            if (as_uint8 := to_uint8_if_lossless(rows)) is not None:
                return PackedRows(count, "bytes", as_uint8.tobytes())
        elif activations == "float16":
            if (float16_bytes := encode_float16_rows(rows)) is not None:
                return PackedRows(count, "float16", float16_bytes)
        elif activations == "int8":
            if (int8_bytes := encode_min_max_rows(rows.reshape(count, -1))) is not None:
                return PackedRows(count, "int8", int8_bytes)
        elif (encoded := encode_rows(rows.reshape(count, -1), Scheme.parse(activations))) is not None:
            return PackedRows(count, "coded", encoded.tobytes())
    return PackedRows(count, "plain", rows.tobytes())


def unpack_rows(rows: PackedRows, tensor: TensorSpec, activations: str = "float32") -> Rows:
    """Decode rows, which must already have been checked against the tensor and the job's codec."""
    shape = (rows.count, *tensor.shape[1:])
    if rows.coding == "plain":
        return np.ndarray(shape, DTYPES[tensor.datatype], rows.data)
    if rows.coding == "int8":
        return decode_min_max_rows(rows.data, rows.count).reshape(shape)
    if rows.coding == "coded":
        encoded = np.frombuffer(rows.data, np.uint8).reshape(rows.count, -1)
        return decode_rows(encoded, prod(shape[1:]), Scheme.parse(activations)).reshape(shape)
    wire_dtype = "<f2" if rows.coding == "float16" else np.uint8
    return np.ndarray(shape, wire_dtype, rows.data).astype(np.float32)

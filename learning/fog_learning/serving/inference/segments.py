"""Neighbouring blocks of a model as one session, with their side heads; and rows as they travel."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from math import prod
from typing import Any, Final, NamedTuple

import numpy as np
from msgspec.structs import replace
from numpy.typing import NDArray

from fog_common.errors import OpError
from fog_common.wire.serving.deployment import Export, Release, Signature, StoredFile, TensorSpec
from fog_learning.compression.codecs.activations import decode_rows, encode_rows, half_rows, ranged_rows, unranged_rows
from fog_learning.job.compression_scheme import Scheme
from fog_learning.serving.inference.checks import DTYPES
from fog_learning.serving.inference.scores import confidence
from fog_learning.serving.inference.session import BadRun, Feed, ModelSession, Runnable, Terminable
from fog_learning.serving.inference.split_messages import EARLY, FAILED, OPEN, WHOLE, PackedRows
from fog_learning.serving.inference.split_settings import tensor_before

Rows = NDArray[Any]
JOINED_BYTES: Final = 1 << 20
"""Blocks of this size together run as one graph, because each further run costs as much as a small block. Larger ones stay apart, to be shared."""
WHOLE_BYTES: Final = 16 << 20
"""The same for all blocks of a model, of which a node has one session at most: between two graphs the runtime reorders each picture."""


class Advanced(NamedTuple):
    """Rows behind a segment: the end of each, the scores of those that have one, and the activations of the others."""

    ends: NDArray[np.uint8]
    scores: Rows
    open: Rows


class _Block(NamedTuple):
    graph: Runnable
    takes: TensorSpec
    gives: TensorSpec
    head: Runnable | None
    threshold: float


class BlockGraphs:
    """A Runnable of blocks. Its `run` is of use only if they reach the model's output."""

    def __init__(
        self, release: Release, blocks: range, opened: Callable[[Export], Runnable], as_one: Callable[[Export, Sequence[StoredFile]], Runnable | None]
    ) -> None:
        """opened: the graph in `whole` of an export that describes one block or side head. as_one: that of several blocks, if they have one."""
        export, thresholds = release.export, {each.block: each.threshold for each in release.exits}
        self.output, self.gives = export.signature.outputs[0], tensor_before(export, blocks.stop)
        self._final, self._classes = blocks.stop == len(export.borders), bool(export.signature.classes)

        def graph(file: StoredFile, flops: float, takes: TensorSpec, gives: TensorSpec) -> Runnable:
            return opened(Export(export.precision, file, Signature((takes,), (gives,)), flops=flops))

        self._blocks: list[_Block] = []
        names, takes = list(export.borders)[blocks.start : blocks.stop], tensor_before(export, blocks.start)
        files = [export.blocks[name] for name in names]
        self._plain = thresholds.keys().isdisjoint(names)
        most = WHOLE_BYTES if len(blocks) == len(export.borders) else JOINED_BYTES
        if len(files) > 1 and self._plain and sum(file.size_bytes for file in files) <= most:
            flops = sum(export.borders[name].flops for name in names)
            if (whole := as_one(Export(export.precision, files[0], Signature((takes,), (self.gives,)), flops=flops), files)) is not None:
                self._blocks.append(_Block(whole, takes, self.gives, None, 1))
                return
        for index, (name, border) in list(enumerate(export.borders.items()))[blocks.start : blocks.stop]:
            takes, side = tensor_before(export, index), export.exits[name] if name in thresholds else None
            head = None if side is None else graph(side.file, side.flops, border.tensor, self.output)
            self._blocks.append(
                _Block(graph(export.blocks[name], border.flops, takes, border.tensor), takes, border.tensor, head, thresholds.get(name, 1))
            )

    def options(self) -> Terminable:
        return self._blocks[0].graph.options() if self._blocks else _NoOptions()

    def run(self, outputs: list[str], feed: Feed, options: Terminable | None = None) -> list[Rows]:
        if self._plain:
            for block in self._blocks:
                feed = {block.gives.name: block.graph.run([], feed, options)[0]}
            return [feed[self.gives.name]]
        advanced = self.advance(*self._apart(feed), options)
        if FAILED in advanced.ends:
            raise BadRun("its outputs hold NaN, so that they name no class")
        return [advanced.scores]

    def seconds(self, outputs: list[str], feed: Feed) -> float:
        """Of all blocks, as if no row ended early."""
        (rows, further), total = self._apart(feed), 0.0
        for block in self._blocks:
            feed, further = {block.takes.name: rows, **further}, {}
            total += block.graph.seconds([], feed)
            rows = block.graph.run([], feed)[0]
        return total

    def advance(self, rows: Rows, further: Feed, options: Terminable | None = None) -> Advanced:
        """further: inputs of the first block beside the rows. BadRun, or an error of the runtime."""
        if self._plain:
            return self._advance_all(rows, further, options)
        ends = np.zeros(len(rows), np.uint8)
        scores, places = self.no_scores(len(rows)), np.arange(len(rows))
        for block in self._blocks:
            rows, further = _checked(block.graph.run([], {block.takes.name: rows, **further}, options)[0], block.gives, len(rows)), {}
            if block.head is not None:
                side = _checked(block.head.run([], {block.gives.name: rows}, options)[0], self.output, len(rows))
                if (sure := confidence(side) >= block.threshold).any():
                    ends[places[sure]], scores[places[sure]] = EARLY, side[sure]
                    rows, places = rows[~sure], places[~sure]
                    if not len(rows):
                        return Advanced(ends, scores, self.no_rows())
        if not self._final:
            return Advanced(ends, scores[ends != OPEN], rows)
        ends[places], scores[places] = WHOLE, rows
        if self._classes and np.count_nonzero(np.isnan(rows)):
            ends[np.isnan(scores).reshape(len(ends), -1).any(axis=1)] = FAILED
        return Advanced(ends, scores, self.no_rows())

    def _advance_all(self, rows: Rows, further: Feed, options: Terminable | None) -> Advanced:
        """As `advance`, without side heads."""
        count = len(rows)
        for block in self._blocks:
            rows, further = _checked(block.graph.run([], {block.takes.name: rows, **further}, options)[0], block.gives, count), {}
        if not self._final:
            return Advanced(np.zeros(count, np.uint8), self.no_scores(0), rows)
        ends = np.frombuffer(bytes([WHOLE]) * count, np.uint8)
        if self._classes and np.count_nonzero(np.isnan(rows)):
            ends = np.where(np.isnan(rows).reshape(count, -1).any(axis=1), FAILED, ends).astype(np.uint8)
        return Advanced(ends, rows, self.no_rows())

    def no_scores(self, count: int) -> Rows:
        return np.zeros((count, *self.output.shape[1:]), DTYPES[self.output.datatype])

    def no_rows(self) -> Rows:
        return np.zeros((0, *self.gives.shape[1:]), DTYPES[self.gives.datatype])

    def _apart(self, feed: Mapping[str, Rows]) -> tuple[Rows, Feed]:
        further = dict(feed)
        return further.pop(self._blocks[0].takes.name), further


class _NoOptions:
    terminate = False


class SegmentSession(ModelSession):
    """Blocks of a version; none at an entry that only passes its inputs on. With all blocks it is a ModelSession like that of the whole file."""

    def __init__(self, graphs: BlockGraphs, release: Release, blocks: range, max_batch: int) -> None:
        export, self.graphs, self.blocks = release.export, graphs, blocks
        self.takes = tensor_before(export, blocks.start)
        signature = replace(export.signature, inputs=(self.takes,), own_scale=export.signature.own_scale and 0 in blocks)
        super().__init__(graphs, replace(release, export=replace(export, signature=signature)), max_batch)

    def advance(self, rows: Rows, options: Terminable | None = None) -> Advanced:
        """Errors as of `run`."""
        most = self._max_batch
        return joined([self.graphs.advance(rows[first : first + most], self._scale, options) for first in range(0, len(rows), most)])

    def example(self, count: int) -> Rows:
        shape = (count, *self.takes.shape[1:])
        return np.linspace(1.0, 0.1, prod(shape), dtype=np.float32).astype(DTYPES[self.takes.datatype]).reshape(shape)

    def _self_test(self) -> None:
        advanced = self.advance(self.example(2))
        if np.isnan(advanced.scores).any() or np.isnan(advanced.open).any():
            raise OpError("its outputs hold NaN")


def joined(parts: Sequence[Advanced]) -> Advanced:
    return parts[0] if len(parts) == 1 else Advanced(*(np.concatenate(arrays) for arrays in zip(*parts, strict=True)))


def _checked(array: Rows, spec: TensorSpec, count: int) -> Rows:
    if array.dtype != DTYPES[spec.datatype] or array.shape != (count, *spec.shape[1:]):
        raise BadRun(f"{spec.name!r} is {array.dtype} {list(array.shape)}, the export says {spec.datatype} {list(spec.shape)}")
    return array


# -- on the wire ---------------------------------------------------------------------------


def as_bytes(rows: Rows) -> Rows | None:
    """None unless all values are whole numbers from 0 to 255."""
    with np.errstate(invalid="ignore"):
        small = rows.astype(np.uint8)
    return small if np.array_equal(small, rows) else None


def packed(rows: Rows, activations: str | None) -> PackedRows:
    """activations: the `cut_name` of the job's codec; None for a model's inputs. Values that the codec cannot hold travel as they are."""
    count = len(rows)
    if rows.dtype == np.float32 and count and activations != "float32":
        if activations is None:
            if (small := as_bytes(rows)) is not None:
                return PackedRows(count, "bytes", small.tobytes())
        elif activations == "float16":
            if (halves := half_rows(rows)) is not None:
                return PackedRows(count, "float16", halves)
        elif activations == "int8":
            if (ranged := ranged_rows(rows.reshape(count, -1))) is not None:
                return PackedRows(count, "int8", ranged)
        elif (coded := encode_rows(rows.reshape(count, -1), Scheme.parse(activations))) is not None:
            return PackedRows(count, "coded", coded.tobytes())
    return PackedRows(count, "plain", rows.tobytes())


def unpacked(rows: PackedRows, tensor: TensorSpec, activations: str = "float32") -> Rows:
    """rows: fit the tensor and the job's codec."""
    shape = (rows.count, *tensor.shape[1:])
    if rows.coding == "plain":
        return np.ndarray(shape, DTYPES[tensor.datatype], rows.data)
    if rows.coding == "int8":
        return unranged_rows(rows.data, rows.count).reshape(shape)
    if rows.coding == "coded":
        return decode_rows(np.frombuffer(rows.data, np.uint8).reshape(rows.count, -1), prod(shape[1:]), Scheme.parse(activations)).reshape(shape)
    return np.ndarray(shape, "<f2" if rows.coding == "float16" else np.uint8, rows.data).astype(np.float32)

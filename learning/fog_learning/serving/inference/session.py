"""Runs a loaded version of a model on a serving node, and checks its outputs against its signature.

A `Release` is the version as this node must run it. Its `export.signature` describes the inputs and outputs of its ONNX
file. `signature.batches` says that rows are independent and may be batched. A model with `length_outputs` takes one row
and gives outputs of varying length, so its rows run one by one and the outputs are padded.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from math import prod
from typing import Any, Final, Protocol

import numpy as np
from msgspec.structs import replace
from numpy.typing import NDArray

from fog_common.errors import OpError
from fog_common.system.headroom import memory_shortage
from fog_common.wire.data.inputs import Scale
from fog_common.wire.serving.deployment import Release
from fog_learning.data.images.pixels import Framing
from fog_learning.data.requests.served_columns import shape_matches
from fog_learning.data.tokens import TextTokenizer
from fog_learning.serving.inference.arrays import NUMPY_DTYPES, has_nan, tensor_array
from fog_learning.serving.inference.baseline_feed import baseline_feed
from fog_learning.serving.inference.boxes import named_boxes, with_boxes_in_photos, with_min_score
from fog_learning.serving.inference.checks import DTYPES, ITEM_BYTES, is_media, runs_row_by_row
from fog_learning.serving.inference.detections import decode_detections, photo_feed
from fog_learning.serving.inference.input_review import TRAINING_TABLE_KEY, InputReview
from fog_learning.serving.inference.media import decode_media
from fog_learning.serving.inference.messages import (
    MAX_TENSOR_BYTES,
    InferRefusal,
    InferTensor,
    InferTensors,
    RunResult,
    WarnedOutputs,
)
from fog_learning.serving.inference.photo_answers import Box
from fog_learning.serving.inference.pieces import join_pieces

Feed = dict[str, NDArray[Any]]
"""The input arrays of a run, by name."""
CHUNK_OBJECT_BYTES: Final = 1000
"""The memory of the Python objects for the inputs and outputs of one chunk of rows."""
SELF_TEST_STRING: Final = "1"
"""The string input of the self-test. It also suits a model that parses it as a number."""


class MediaFeed(dict[str, NDArray[Any]]):
    """A feed that was decoded from files or texts."""

    def __init__(self, arrays: Feed, framings: Sequence[Framing], pieces: Sequence[int]) -> None:
        super().__init__(arrays)
        self.pieces = pieces
        self.framings = framings
        """For images, how each was fitted into its row."""


class Terminable(Protocol):
    """Options of a run. Any thread may set `terminate`; the run then fails."""

    terminate: bool


class Runnable(Protocol):
    """A graph in a runtime. Two threads may use it at once."""

    def options(self) -> Terminable: ...

    def run(self, outputs: list[str], feed: Feed, options: Terminable | None = None) -> list[NDArray[Any]]: ...

    def seconds(self, outputs: list[str], feed: Feed) -> float:
        """CPU seconds of one run."""


class BadRun(OpError):
    """An operator failed, an output contradicts the signature, or an output or the run needs too much memory.

    The message quotes no input values, but that of its `__cause__` may.
    """


def feed_of(inputs: Sequence[InferTensor]) -> Feed:
    """Return validated tensors as arrays by name."""
    return {tensor.name: tensor_array(tensor) for tensor in inputs}


def scale_feed(release: Release) -> Feed:
    """Return the node's normalisation parameters as extra inputs, if each node has different ones (`own_scale`)."""
    if not release.export.signature.own_scale or release.scale is None:
        return {}
    return {"shift": np.array(release.scale.shift, np.float64), "divide": np.array(release.scale.divide, np.float64)}


class ModelSession:
    """One loaded version of a model, which has passed a self-test on synthetic inputs.

    A batch is the rows of one call of `run`, which passes them to the graph in chunks of at most `max_batch` rows.
    Batches are numbered, so that another thread can interrupt a particular one.
    """

    tokenizer: TextTokenizer | None = None
    review: InputReview | None = None
    compares_first_row = False
    """Whether a rollout compares only that row of a request, because each run would load all blocks again."""
    peak_rows = 0
    """The largest number of rows in one chunk so far."""

    def __init__(self, graph: Runnable, release: Release, max_batch: int) -> None:
        """Run the self-test. Raises OpError or an error of the runtime if the version cannot run."""
        self.signature = signature = release.export.signature
        self.has_base = bool(release.export.parts)
        self._release = release
        self.graph = graph
        self._max_batch = max_batch
        self._output_names = [spec.name for spec in signature.outputs]
        self._pads_outputs = bool(signature.length_outputs)
        self._newest_batch = 0
        self._options_by_batch: dict[int, Terminable] = {}
        """Those of the newest batch. They belong to whoever pops them: the next batch, or an interruption."""
        self._interrupted_batch = 0
        if signature.own_scale and release.scale is None:
            raise OpError("the model scales its inputs by each node's own numbers, and has none for this node")
        self._scale_inputs = scale_feed(release)
        self._self_test()

    def read_metadata(self, graph: Runnable) -> None:
        """Take the tokenizer and the description of the training table from the graph that begins the model."""
        if metadata := getattr(graph, "metadata", None):
            text = self.signature.text
            self.tokenizer = TextTokenizer(metadata("tokenizer"), text.max_tokens) if text else None
            self.review = InputReview(metadata(TRAINING_TABLE_KEY), self._release)

    def make_feed(self, inputs: Sequence[InferTensor], options: Terminable | None = None) -> Feed:
        """Return the model's inputs for a validated request. Raises DataError for an unreadable file or text."""
        signature = self.signature
        if not is_media(inputs, signature):  # media are files or texts, which the node must decode
            feed = feed_of(inputs)
            if signature.baselines:
                return baseline_feed(signature, feed)
            if self.review:
                self.review.restore_words(feed)
            return feed
        rows, framings, pieces = decode_media(
            inputs[0], signature, self.tokenizer, is_cancelled=lambda: bool(options and options.terminate)
        )
        feed = photo_feed(signature, rows)
        if signature.baselines:
            feed = baseline_feed(signature, feed | feed_of(inputs[1:]))
        return MediaFeed(feed, framings, pieces)

    def finish(self, feed: Feed, result: InferTensors | InferRefusal) -> RunResult:
        """Complete the outputs for a feed from `make_feed`: join pieces, place boxes in photos, and add any warnings."""
        if isinstance(result, InferRefusal):
            return result
        if isinstance(feed, MediaFeed):
            result = join_pieces(self.signature, result, feed.pieces)
            result = with_boxes_in_photos(self.signature, result, [framing.seen for framing in feed.framings])
        warnings = self.review.warnings(feed) if self.review else ()
        return WarnedOutputs(result, warnings) if warnings else result

    def set_max_batch(self, rows: int) -> None:
        """Set the maximum number of rows in one chunk."""
        self._max_batch = rows

    def set_scale(self, scale: Scale) -> None:
        """Normalise the next inputs as another node does."""
        if scale != self._release.scale:
            self._release = replace(self._release, scale=scale)
            self._scale_inputs = scale_feed(self._release)

    def begin_batch(self, batch: int) -> Terminable:
        """Return the run options for the batch with this number, through which it can be interrupted."""
        options = self._options_by_batch.pop(self._newest_batch, None) or self.graph.options()
        self._newest_batch, self._options_by_batch[batch] = batch, options
        if self._interrupted_batch == batch:
            self.interrupt(batch)
        return options

    def interrupt(self, batch: int) -> None:
        """Cancel the batch with this number. Another thread may call this before, while or after it runs."""
        self._interrupted_batch = batch
        if options := self._options_by_batch.pop(batch, None):
            options.terminate = True

    def run(self, feed: Feed, options: Terminable | None = None) -> list[NDArray[Any]]:
        """Return the signature's outputs. Raises BadRun, or an error of the runtime that may quote an input."""
        if not self._pads_outputs and self._runs_row_by_row(feed):
            return self._run_row_by_row(feed, options)
        outputs_by_chunk = []
        output_bytes = 0
        for chunk in self._split_rows(feed):
            outputs = self._run_chunk(chunk, options)
            outputs_by_chunk.append(outputs)
            for spec, output in zip(self.signature.outputs, outputs, strict=True):
                output_bytes += output.nbytes
                if spec.datatype == "BYTES":
                    output_bytes += sum(len(text.encode()) for text in output.flat)
            if self.signature.classes and has_nan(outputs[0]):
                raise BadRun("its outputs hold NaN, so that they name no class")
            _check_output_size(output_bytes)
        if len(outputs_by_chunk) == 1:
            return outputs_by_chunk[0]
        if self._pads_outputs:
            return _pad_and_stack(outputs_by_chunk)
        return [np.concatenate(chunks) for chunks in zip(*outputs_by_chunk, strict=True)]

    def find_boxes(
        self, feed: Feed, framings: Sequence[Framing], options: Terminable | None = None, min_score: float | None = None
    ) -> list[list[Box]]:
        """Return the objects that a detector finds in each row, in the pixels of its photo. Raises as `run` does.

        The raw outputs are decoded chunk by chunk and are never sent, so they may be larger than an answer.
        `min_score` replaces the detector's own.
        """
        detector = self.signature.detector
        assert detector
        signature = self.signature if min_score is None else with_min_score(self.signature, min_score)
        found = []
        for chunk in self.runs(feed, as_photos=True):
            outputs = dict(zip(self._output_names, self._run_chunk(chunk, options), strict=True))
            found += decode_detections(signature, outputs)
        return [named_boxes(row, framing, detector.classes) for row, framing in zip(found, framings, strict=True)]

    def _run_chunk(self, chunk: Feed, options: Terminable | None) -> list[NDArray[Any]]:
        """Run the graph once. Raises BadRun if an output contradicts the signature."""
        outputs = self.graph.run(self._output_names, chunk | self._scale_inputs, options)
        self.peak_rows = max(self.peak_rows, _row_count(chunk) if self.signature.batches else 1)
        for spec, output in zip(self.signature.outputs, outputs, strict=True):
            shape = (_row_count(chunk), *spec.shape[1:]) if self.signature.batches else spec.shape
            if output.dtype != NUMPY_DTYPES[spec.datatype] or (
                output.shape != shape and not shape_matches(output.shape, shape)
            ):
                raise BadRun(
                    f"output {spec.name!r} is {output.dtype} {list(output.shape)}, "
                    f"the signature says {spec.datatype} {list(shape)}"
                )
        return outputs

    def _runs_row_by_row(self, feed: Feed) -> bool:
        return not self.signature.batches and runs_row_by_row(self.signature, [x.shape for x in feed.values()])

    def _run_row_by_row(self, feed: Feed, options: Terminable | None) -> list[NDArray[Any]]:
        """Run each row alone, and stack the outputs. One without a batch axis gets one."""
        row_count = _row_count(feed)
        stacked: list[NDArray[Any]] = []
        text_bytes = 0
        for row, single_row in enumerate(_chunks(feed, 1)):
            outputs = self.run(single_row, options)
            parts = [output if output.shape[:1] == (1,) else output[None] for output in outputs]
            text_bytes += sum(len(text.encode()) for part in parts if part.dtype == object for text in part.flat)
            _check_output_size(row_count * sum(part.nbytes for part in parts) + text_bytes)
            stacked = stacked or [np.empty((row_count, *part.shape[1:]), part.dtype) for part in parts]
            for output, part in zip(stacked, parts, strict=True):
                if part.shape[1:] != output.shape[1:]:
                    raise BadRun("the outputs of its rows differ in shape; send one row at a time")
                output[row : row + 1] = part
        return stacked

    def seconds(self, feed: Feed) -> float:
        """Return the CPU seconds that the graph alone takes for this feed."""
        return sum(self.graph.seconds(self._output_names, run | self._scale_inputs) for run in self.runs(feed))

    def runs(self, feed: Feed, as_photos: bool = False) -> list[Feed]:
        """Return the feeds that `run` gives to the graph, in order, or with `as_photos` those of `find_boxes`."""
        if (as_photos and not self.signature.batches) or self._runs_row_by_row(feed):
            return list(_chunks(feed, 1))
        return self._split_rows(feed)

    def _split_rows(self, feed: Feed) -> list[Feed]:
        """Split a large feed into chunks, because the memory of a run grows with its rows."""
        max_rows = 1 if self._pads_outputs else self._max_batch
        if not (self.signature.batches or self._pads_outputs) or _row_count(feed) <= max_rows:
            return [feed]
        if shortage := memory_shortage(_row_count(feed) // max_rows * CHUNK_OBJECT_BYTES):
            raise BadRun(f"its rows take {shortage}; send fewer at a time")
        return list(_chunks(feed, max_rows))

    def example_feed(self, rows: int) -> Feed:
        """Return synthetic inputs, with this many rows if the model batches.

        Other axes of variable length get `trial_length`, a length that the model is known to accept.
        """
        feed = {}
        input_bytes = 0
        for spec in self.signature.inputs:
            shape = spec.concrete_shape(1, self.signature.trial_length)  # with one row
            input_bytes += prod(shape) * ITEM_BYTES[spec.datatype]
            if input_bytes > MAX_TENSOR_BYTES:
                raise OpError(f"its smallest request has more than {MAX_TENSOR_BYTES >> 20} MB")
            if self.signature.batches:
                shape[:1] = [rows]
            # Values from 1 to 0.1 are valid indices once cast to integers, and are safe in a logarithm or a division.
            values = np.linspace(1.0, 0.1, prod(shape), dtype=np.float32).reshape(shape)
            if spec.datatype == "BYTES":
                feed[spec.name] = np.full(shape, SELF_TEST_STRING, object)
            else:
                feed[spec.name] = values.astype(DTYPES[spec.datatype])
        return feed

    def _self_test(self) -> None:
        feed = self.example_feed(2)
        if self.signature.detector:  # it answers photos even if its raw outputs hold NaN or are too large for an answer
            self._run_chunk(self._split_rows(feed)[0], None)
        elif any(map(has_nan, self.run(feed))):
            raise OpError("its outputs hold NaN")


def _pad_and_stack(rows: list[list[NDArray[Any]]]) -> list[NDArray[Any]]:
    """Stack the outputs of single rows, zero-padding the second axis. Raises BadRun if the result is too large."""
    by_output = list(zip(*rows, strict=True))
    longest = [max(parts, key=lambda part: part.size) for parts in by_output]
    _check_output_size(len(rows) * sum(part.nbytes for part in longest))
    outputs = [np.full((len(rows), *part.shape[1:]), "" if part.dtype == object else 0, part.dtype) for part in longest]
    for output, parts in zip(outputs, by_output, strict=True):
        for index, part in enumerate(parts):
            unpadded_region = (slice(index, index + 1), *(slice(length) for length in part.shape[1:]))
            output[unpadded_region] = part
    return outputs


def _check_output_size(size_bytes: int) -> None:
    if size_bytes > MAX_TENSOR_BYTES:
        raise BadRun(f"the outputs have more than {MAX_TENSOR_BYTES >> 20} MB")


def _chunks(feed: Feed, rows: int) -> Iterator[Feed]:
    for first in range(0, _row_count(feed), rows):
        yield {name: array[first : first + rows] for name, array in feed.items()}


def _row_count(feed: Feed) -> int:
    return len(next(iter(feed.values())))

"""The ops that pass a batch along a chain, as declared in `op_table`.

The entry turns a batch of requests into *runs*, the feeds that the whole model would compute one after the other. Each
run travels by itself. When their outputs are back, the entry answers as if it had computed them, so that every kind of
model needs only the code that serves it whole.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from copy import copy
from itertools import accumulate, pairwise
from math import prod
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fog_common.wire.serving.deployment import TensorSpec
from fog_learning.core.backend import OpResult
from fog_learning.core.op import Arguments
from fog_learning.data.images.pixels import Framing
from fog_learning.serving.inference.arrays import DATATYPES, array_tensor
from fog_learning.serving.inference.messages import MAX_TENSOR_BYTES, InferRefusal
from fog_learning.serving.inference.op_table import REUSED_METRIC, DecodedBatch, DecodedRequest, StartedBatch
from fog_learning.serving.inference.packing import pack_tensor, to_uint8_if_lossless, unpack_tensor
from fog_learning.serving.inference.segments import BlockGraphs, SegmentSession, with_exited_rows
from fog_learning.serving.inference.session import Feed, MediaFeed, Terminable, feed_of
from fog_learning.serving.inference.split_messages import ExitedRows, StageOutput
from fog_learning.serving.runtime.backend import SessionBackend
from fog_learning.serving.runtime.model_ops import (
    detector_framings,
    feed_problem,
    joined_feed,
    make_feeds,
    run_batched,
    run_refusal,
    run_single,
)


def begin(backend: SessionBackend, task: str, inputs: Mapping[str, Any], params: Arguments) -> OpResult:
    """Decode requests into runs, and pass the first through the session's blocks. A refusal may be due to any of them.

    In `params`, `batch` is the op's number, `activations` names their codec, and `look` asks whether the inputs can be
    sent as uint8 without loss.
    """
    session: SegmentSession = inputs["session"]
    options = session.begin_batch(int(params["batch"]))
    feeds, refusals = make_feeds(session, inputs["argument"], options)
    if refusals:
        return {"result": refusals.popitem()[1]}, {}
    try:
        feed = joined_feed(session, feeds)
        runs = session.runs(feed, as_photos=bool(detector_framings(session, feeds[0])))
    except Exception as error:
        return {"result": run_refusal(error)}, {}
    if problem := feed_problem(session.signature, feed):
        return {"result": InferRefusal("bad_input", problem)}, {}
    first_input = runs[0][session.signature.inputs[0].name]
    looks = params.get("look") and first_input.dtype != object
    byte_inputs = to_uint8_if_lossless(first_input) is not None if looks else None
    tensors = [
        tuple(array_tensor(TensorSpec(name, DATATYPES[x.dtype], ()), x) for name, x in run.items()) for run in runs
    ]
    first = _advance(session, runs[0], str(params["activations"]), options)
    return {"result": StartedBatch(DecodedBatch([*map(_describe, feeds)], tensors), first, byte_inputs)}, {}


def _describe(feed: Feed) -> DecodedRequest:
    rows = prod(next(iter(feed.values())).shape[:1])
    if not isinstance(feed, MediaFeed):
        return DecodedRequest(rows)
    return DecodedRequest(rows, tuple((each.seen, each.size) for each in feed.framings), tuple(feed.pieces))


def _feeds(batch: DecodedBatch) -> Iterator[Feed]:
    """Yield the requests' feeds again."""
    runs = [feed_of(run) for run in batch.runs]
    joined = runs[0]
    if len(runs) > 1 and all(request.framings for request in batch.requests):  # only the shape of the pixels matters
        rows = sum(request.rows for request in batch.requests)
        joined = {name: np.broadcast_to(array[:1], (rows, *array.shape[1:])) for name, array in joined.items()}
    elif len(runs) > 1:
        joined = {name: np.concatenate([run[name] for run in runs]) for name in joined}
    ranges = pairwise(accumulate((each.rows for each in batch.requests), initial=0))
    for request, (first, end) in zip(batch.requests, ranges, strict=True):
        feed = {name: array[first:end] for name, array in joined.items()} if len(batch.requests) > 1 else joined
        framings = [Framing(*each) for each in request.framings]
        yield feed if request.pieces is None else MediaFeed(feed, framings, request.pieces)


def advance(backend: SessionBackend, task: str, inputs: Mapping[str, Any], params: Arguments) -> OpResult:
    """Pass one of `DecodedBatch.runs`, or a checked StageOutput from another node, through the session's blocks."""
    session: SegmentSession = inputs["session"]
    codec, run = str(params["activations"]), inputs["argument"]
    if isinstance(run, StageOutput):
        pairs = zip(session.inputs, run.tensors, strict=True)
        feed = {tensor.spec.name: unpack_tensor(packed, tensor.spec, codec) for tensor, packed in pairs}
    else:
        feed = feed_of(run)
    return {"result": _advance(session, feed, codec, session.begin_batch(int(params["batch"])))}, {}


def _advance(session: SegmentSession, feed: Feed, codec: str, options: Terminable) -> StageOutput:
    try:
        values, exits = session.advance(feed, options)
    except Exception as error:
        return StageOutput(failure=run_refusal(error).detail)
    if sum(array.nbytes for array in values.values()) > MAX_TENSOR_BYTES:
        return StageOutput(failure=f"more than {MAX_TENSOR_BYTES >> 20} MB would cross a cut; send smaller inputs")
    codecs = {"activation": codec, "input": None, "other": None, "output": "float32"}
    return StageOutput(
        tuple(pack_tensor(values[each.spec.name], codecs[each.kind]) for each in session.outputs if values),
        tuple(ExitedRows(has_exited.tobytes(), scores.tobytes()) for has_exited, scores in exits),
    )


def finish(backend: SessionBackend, task: str, inputs: Mapping[str, Any], params: Arguments) -> OpResult:
    """Answer the requests of a DecodedBatch from the checked outputs of their runs.

    There are no results if a batch of several requests fails.
    """
    batch, outputs = inputs["argument"]
    feeds, session = list(_feeds(batch)), copy(inputs["session"])
    session.graph = _KnownRuns(session, outputs)
    options = backend.run_options()
    results = run_batched(session, feeds, options) if len(feeds) > 1 else [run_single(session, feeds[0], options)]
    return {"result": list(map(session.finish, feeds, results))}, {REUSED_METRIC: 1.0}


class _KnownRuns(BlockGraphs):
    """A graph that gives the outputs of one run after the other."""

    def __init__(self, session: SegmentSession, outputs: Sequence[StageOutput]) -> None:
        self._specs = session.signature.outputs
        self._outputs = iter(outputs)

    def run(self, outputs: list[str], feed: Feed, options: Terminable | None = None) -> list[NDArray[Any]]:
        output, row_shape = next(self._outputs), self._specs[0].shape[1:]
        last = {spec.name: unpack_tensor(each, spec) for spec, each in zip(self._specs, output.tensors, strict=False)}
        exits = [
            (np.frombuffer(each.has_exited, np.bool_), np.frombuffer(each.scores, np.float32).reshape(-1, *row_shape))
            for each in output.exits
        ]
        return with_exited_rows(outputs, last, exits)

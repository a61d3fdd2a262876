"""Loads and runs a full (unsplit) model for a worker that serves it.

`load`, `infer`, `interrupt` and `shadow` are ops: computations that a serving task requests by name, as
declared in `fog_learning.serving.inference.op_table`. An op gets the task's message as `inputs["argument"]`, and
returns outputs and metrics. The output `result` is its reply to the task. The ops work with any runtime.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from itertools import accumulate, pairwise
from math import prod
from statistics import fmean
from typing import Any, Final

import numpy as np
from msgspec.structs import replace
from numpy.typing import NDArray

from fog_common.files.store import BadFile
from fog_common.system.headroom import memory_shortage
from fog_common.system.heap import return_freed_memory
from fog_common.wire.data.anomalies import ANOMALY_OUTPUT
from fog_common.wire.serving.deployment import Release, Signature
from fog_common.wire.text import printable
from fog_learning.core.backend import OpResult
from fog_learning.core.op import Arguments
from fog_learning.data.errors import DataError
from fog_learning.data.images.pixels import Framing
from fog_learning.serving.inference.arrays import array_tensor, first_row, has_nan, values_problem
from fog_learning.serving.inference.box_agreement import box_agreement
from fog_learning.serving.inference.checks import ITEM_BYTES, is_media, request_problem
from fog_learning.serving.inference.flat_answers import is_anomaly_detector
from fog_learning.serving.inference.held_inputs import held_inputs
from fog_learning.serving.inference.messages import InferRefusal, InferRequest, InferTensors, RunResult
from fog_learning.serving.inference.op_table import REUSED_METRIC, ShadowRequest, ShadowResult
from fog_learning.serving.inference.photo_answers import Box, pack_boxes
from fog_learning.serving.inference.session import BadRun, Feed, MediaFeed, ModelSession, Terminable, scale_feed
from fog_learning.serving.providers.choice import GraphSource
from fog_learning.serving.runtime.backend import SessionBackend, read_model

ANSWER_COPIES: Final = 4
"""The copies of an answer's tensors on its way to the client."""
TEXT_COPIES: Final = 16
"""The copies of the texts of a batch in Python and in the runtime. One wide character quadruples a Python string."""
FILE_BYTES_PER_VALUE: Final = 10
"""Decoded files exist twice in float32 while they are joined, and for a moment three times on a chain's entry."""
MAX_TIMED_PAIRS: Final = 9
TIMING_BUDGET_S: Final = 0.02
"""Timing a shadow request stops after these CPU seconds or MAX_TIMED_PAIRS pairs, but not before two pairs."""
WHOLE_INPUT: Final = Framing((0.0, 0.0, 1.0, 1.0), (1, 1))
"""Leaves the boxes for a tensor, which has no photo, in fractions of the input."""

_loading: Final = threading.Lock()
"""The jobs of a process load one at a time, so that their peaks of memory do not add up."""


@contextmanager
def loading_alone() -> Iterator[None]:
    with _loading:
        return_freed_memory()
        yield
        return_freed_memory()


@loading_alone()
def load(backend: SessionBackend, task: str, inputs: Mapping[str, Any], params: Arguments) -> OpResult:
    """Check a model file against its digest, open it, and run the self-test.

    The argument is a Release, the version of the model that this node must run. Its `export` describes the ONNX file,
    which is stored as `export.whole`. `params` limits the rows (`max_batch`) and the memory (`run_bytes`) of one run.
    The result is an error message, or an empty string on success.
    """
    release: Release = inputs["argument"]
    error_prefix = "the file does not load: "
    source = GraphSource(
        partial(read_model, inputs["files"], release.export),
        release.export,
        int(params["max_batch"]),
        scale_feed(release),  # the node's own normalisation as extra inputs, if the model takes it
    )
    backend.opened_versions.append(release.version)
    try:
        graph = backend.open_stored(inputs["files"], release.export, int(params["run_bytes"]))
        # Move the graph to an accelerator (execution provider) if one suits it, and record which version uses it.
        graph = backend.providers.register_version(backend.providers.accelerate(graph, source), release.version)
        error_prefix = "the self-test failed: "
        session = ModelSession(graph, release, source.max_batch)
        session.read_metadata(graph)
        backend.sessions[release.version] = session
    except Exception as error:
        return {"result": describe_load_error(error, error_prefix)}, {}
    return {"session": session, "result": ""}, {}


def describe_load_error(error: Exception, prefix: str) -> str:
    """Return a one-line message for the user. It may quote the self-test's synthetic inputs."""
    cause = (error.__cause__ or error) if isinstance(error, BadRun) else error
    text = printable(" ".join(str(cause).split()) or type(error).__name__, 400)
    return text if isinstance(error, BadFile) else prefix + text


def infer(backend: SessionBackend, task: str, inputs: Mapping[str, Any], params: Arguments) -> OpResult:
    """Run requests that differ only in their first axis as one batch. If that fails, run each alone.

    In `params`, `batch` is the batch's number, and the optional `max_batch` sets a new limit on the rows of one run.
    """
    session: ModelSession = inputs["session"]
    options = session.begin_batch(int(params["batch"]))
    if "max_batch" in params:
        session.set_max_batch(int(params["max_batch"]))
    requests: Sequence[InferTensors] = inputs["argument"]
    held = [held_inputs(request) for request in requests]
    known = [each.results.get(session) if each else None for each in held]
    new_requests = [request for request, result in zip(requests, known, strict=True) if result is None]
    computed = iter(run_requests(session, new_requests, options))
    results = [next(computed) if result is None else result for result in known]
    for each, result in zip(held, results, strict=True):
        if each and not isinstance(result, InferRefusal):
            each.results[session] = result
    return {"result": results}, {REUSED_METRIC: 1.0} if session.has_base or len(new_requests) < len(requests) else {}


def run_requests(session: ModelSession, requests: Sequence[InferTensors], options: Terminable) -> list[RunResult]:
    """Return the outputs or the refusal for each request. The requests must already have been validated."""
    feeds, refusals = make_feeds(session, requests, options)
    outputs = run_batched(session, feeds, options) or [run_single(session, feed, options) for feed in feeds]
    results = list(map(session.finish, feeds, outputs))
    for index, refusal in refusals.items():
        results.insert(index, refusal)
    return results


def make_feeds(
    session: ModelSession, requests: Sequence[InferTensors], options: Terminable
) -> tuple[list[Feed], dict[int, InferRefusal]]:
    """Return the feeds of the requests that can be decoded, and the refusals of the others by index."""
    feeds = []
    refusals = {}
    signature, batch_bytes = session.signature, 0
    for index, request in enumerate(requests):
        if signature.takes_files:
            file_count = request[0].shape[0] if is_media(request, signature) else 0
            needed_bytes = FILE_BYTES_PER_VALUE * file_count * prod(signature.file_row_shape)
        else:
            needed_bytes = TEXT_COPIES * sum(len(tensor.data) for tensor in request if tensor.datatype == "BYTES")
        if needed_bytes and (shortage := memory_shortage(batch_bytes + needed_bytes)):
            noun, advice = (signature.media_noun, "at a time") if signature.takes_files else ("text", "or shorter ones")
            refusals[index] = InferRefusal("too_large", f"the {noun}s take {shortage}; send fewer {advice}")
            continue
        batch_bytes += needed_bytes
        try:
            feeds.append(session.make_feed(request, options))
        except DataError as error:
            refusals[index] = InferRefusal("bad_input", str(error))
    return feeds, refusals


def joined_feed(session: ModelSession, feeds: Sequence[Feed]) -> Feed:
    """Return the feeds as one batch. Raises ValueError if they do not go together."""
    if len({bool(detector_framings(session, feed)) for feed in feeds}) > 1:
        raise ValueError("a detector answers photos and tensors differently")
    return feeds[0] if len(feeds) == 1 else {name: np.concatenate([feed[name] for feed in feeds]) for name in feeds[0]}


def run_batched(session: ModelSession, feeds: list[Feed], options: Terminable) -> list[InferTensors | InferRefusal]:
    """Run the feeds as one batch. Return an empty list if there are fewer than two, or if one makes the batch fail."""
    if len(feeds) > 1:
        with suppress(Exception):
            batch_feed = joined_feed(session, feeds)
            first_input = session.signature.inputs[0].name
            row_ranges = pairwise(accumulate((len(feed[first_input]) for feed in feeds), initial=0))
            if framings := [framing for feed in feeds for framing in detector_framings(session, feed)]:
                photos = session.find_boxes(batch_feed, framings, options)
                return [pack_boxes(photos[first:end]) for first, end in row_ranges]
            outputs = session.run(batch_feed, options)
            if not feed_problem(session.signature, batch_feed):
                return [
                    _output_tensors(session.signature, [output[first:end] for output in outputs])
                    for first, end in row_ranges
                ]
    return []


def detector_framings(session: ModelSession, feed: Feed) -> Sequence[Framing]:
    """Return the framings of photos that are answered with boxes, and none for any other feed."""
    return feed.framings if session.signature.detector and isinstance(feed, MediaFeed) else ()


def interrupt(backend: SessionBackend, task: str, inputs: Mapping[str, Any], params: Arguments) -> OpResult:
    """Abort the run of the batch whose number is the argument."""
    inputs["session"].interrupt(inputs["argument"])
    return {"result": None}, {}


def run_single(session: ModelSession, feed: Feed, options: Terminable) -> InferTensors | InferRefusal:
    """Run one request, and return its outputs or a refusal.

    The input values are checked after the run. The check releases the GIL, and before the run it would have to wait to
    get it back, because the server is then still busy with the previous answers.
    """
    framings = detector_framings(session, feed)
    if not framings and (refusal := _refusal_for_memory(_expected_output_bytes(session.signature, feed))):
        return refusal
    result: InferTensors | InferRefusal
    try:
        if framings:
            return pack_boxes(session.find_boxes(feed, framings, options))
        outputs = session.run(feed, options)
        output_bytes = sum(output.nbytes for output in outputs)
        result = _refusal_for_memory(output_bytes) or _output_tensors(session.signature, outputs)
    except Exception as error:
        result = run_refusal(error)
    if problem := feed_problem(session.signature, feed):
        return InferRefusal("bad_input", problem)
    return result


def run_refusal(error: Exception) -> InferRefusal:
    """A runtime's message is left out, because it may quote an input."""
    cause = str(error) if isinstance(error, BadRun) else type(error).__name__
    return InferRefusal("failed", f"the model failed on this request: {cause}")


def _expected_output_bytes(signature: Signature, feed: Feed) -> int:
    """Return the least size of the outputs for a feed of many rows. It is 0 for a single row."""
    rows = len(next(iter(feed.values()))) if signature.batches else 1
    if rows == 1:
        return 0
    return sum(prod(spec.concrete_shape(rows, 1)) * ITEM_BYTES[spec.datatype] for spec in signature.outputs)


def _refusal_for_memory(output_bytes: int) -> InferRefusal | None:
    """Refuse outputs that do not fit into the memory, in which the answers of a whole batch wait until they are sent."""
    if shortage := memory_shortage(ANSWER_COPIES * output_bytes):
        return InferRefusal("too_large", f"the answer takes {shortage}; send fewer samples at a time")
    return None


def feed_problem(signature: Signature, feed: Feed) -> str | None:
    """Describe the first input values that the signature forbids, or return None."""
    for name, array in feed.items():
        if problem := values_problem(signature, name, array):
            return problem
    return None


def _output_tensors(signature: Signature, outputs: Sequence[NDArray[Any]]) -> InferTensors:
    return tuple(array_tensor(spec, array) for spec, array in zip(signature.outputs, outputs, strict=True))


def shadow(backend: SessionBackend, task: str, inputs: Mapping[str, Any], params: Arguments) -> OpResult:
    """Compare the answers of the active and the standby version to one request, then time both.

    The standby version is a candidate to replace the active one, and gets only such shadow copies of requests.

    The versions run alternately, so that each finds the CPU caches as the other left them. The shortest run of each
    counts, because the first runs are slow for the version that begins, and other threads disturb individual runs.
    """
    request: ShadowRequest = inputs["argument"]
    active, standby = inputs["active"], inputs["standby"]
    if standby.compares_first_row:
        request = replace(request, inputs=tuple(map(first_row, request.inputs)))
    # `[::order]` turns (active, standby) into the order of the runs, and back.
    order = -1 if request.standby_first else 1
    sessions = (active, standby)[::order]
    compares_boxes = request.agree_by != "value" and all(session.signature.detector for session in sessions)
    # The scores of two baselines have nothing in common but their verdict.
    compares_verdicts = (
        request.agree_by != "value" and standby.signature.baselines and is_anomaly_detector(active.signature)
    )
    if len({session.signature.detector.min_score for session in sessions if session.signature.detector}) == 1:
        request = replace(request, min_score=None)
    first_runs = [_try_answer(session, request, compares_boxes, bool(compares_verdicts)) for session in sessions]
    (old, _), (new, _) = first_runs[::order]
    if old is None or new is None:
        result = ShadowResult(
            agreed=float(old is None and new is None),
            active_s=None if old is None else 0.0,
            standby_s=None if new is None else 0.0,
        )
        return {"result": result}, {}
    timing_pairs: list[list[float]] = []
    while len(timing_pairs) < (MAX_TIMED_PAIRS if sum(map(sum, timing_pairs)) < TIMING_BUDGET_S else 2):
        seconds = [session.seconds(feed) for session, (_, feed) in zip(sessions, first_runs, strict=True)]
        timing_pairs.append(seconds[::order])
    active_s, standby_s = map(min, zip(*timing_pairs, strict=True))
    if isinstance(old, list) or isinstance(new, list):
        agreement = fmean(map(box_agreement, old, new))
    else:
        agreement = _agreement(request, old, new, active.signature, standby.signature)
    return {"result": ShadowResult(agreement, active_s, standby_s)}, {}


def _try_answer(
    session: ModelSession, request: ShadowRequest, as_boxes: bool, as_verdicts: bool
) -> tuple[NDArray[Any] | list[list[Box]] | None, Feed]:
    """Return the boxes of each row, or else the model's first output with at least two axes, and the feed.

    The answer is None if the version refuses the request, fails, or gives NaN.
    """
    with suppress(Exception):
        if request_problem(InferRequest(request.inputs), session.signature):
            return None, {}
        feed = session.make_feed(request.inputs)
        if feed_problem(session.signature, feed):
            return None, {}
        if as_boxes:
            row_count = len(feed[session.signature.inputs[0].name])
            framings = detector_framings(session, feed) or [WHOLE_INPUT] * row_count
            return session.find_boxes(feed, framings, min_score=request.min_score), feed
        names = [spec.name for spec in session.signature.outputs]
        output = session.run(feed)[names.index(ANOMALY_OUTPUT) if as_verdicts else 0]
        if has_nan(output):
            return None, feed
        return (output if output.ndim > 1 else output.reshape(-1, 1)), feed
    return None, {}


def _agreement(
    request: ShadowRequest, old: NDArray[Any], new: NDArray[Any], old_signature: Signature, new_signature: Signature
) -> float:
    """Return the fraction of rows on which the versions agree. Classes are matched by name if both name them.

    `request.agree_by` says whether to compare the predicted "class" or the output "value". With "auto", classes are
    compared if a version names them.
    """
    if not (old.size and new.size) or (len(old), old.shape[2:]) != (len(new), new.shape[2:]):
        return float(old.shape == new.shape)
    is_numeric = object not in (old.dtype, new.dtype)
    old_names, new_names = old_signature.classes, new_signature.classes
    compares_classes = request.agree_by != "value" and (request.agree_by == "class" or old_names or new_names)
    if is_numeric and compares_classes and old.shape[1] > 1:
        old_classes, new_classes = old.argmax(axis=1), new.argmax(axis=1)
        all_classes_named = len(old_names) == old.shape[1] and len(new_names) == new.shape[1]
        if old_names != new_names and all_classes_named:
            old_classes = np.array(old_names, object)[old_classes]
            new_classes = np.array(new_names, object)[new_classes]
        return float(np.mean(old_classes == new_classes))
    if old.shape != new.shape:
        return 0.0
    with np.errstate(all="ignore"):
        close = np.isclose(new, old, request.rtol, request.atol) if is_numeric and old.dtype.kind == "f" else new == old
    return float(close.reshape(len(old), -1).all(axis=1).mean())

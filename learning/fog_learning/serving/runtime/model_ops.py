"""The functions of the ops of serving (fog_learning.serving.inference.op_table), for any runtime."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import accumulate, pairwise
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from fog_common.files.store import load_file
from fog_common.wire.serving.deployment import Release, Signature
from fog_common.wire.text import printable
from fog_learning.core.backend import OpResult
from fog_learning.core.op import Arguments
from fog_learning.data.errors import DataError
from fog_learning.data.tokens import TextTokenizer
from fog_learning.serving.inference.arrays import array_tensor, holds_nan, values_problem
from fog_learning.serving.inference.checks import request_problem
from fog_learning.serving.inference.media import media_rows
from fog_learning.serving.inference.messages import InferRefusal, InferRequest, InferTensor, InferTensors
from fog_learning.serving.inference.op_table import ShadowResult, ShadowTrial
from fog_learning.serving.inference.session import BadRun, Feed, ModelSession, Terminable, scale_feed
from fog_learning.serving.providers.choice import Source
from fog_learning.serving.runtime.backend import SessionBackend

TIMED_PAIRS: Final = 9
TIMING_S: Final = 0.02
"""A shadowed request is timed so many times in each version, or until that has taken so many CPU seconds; at least twice."""


def load(backend: SessionBackend, task: str, inputs: Mapping[str, Any], numbers: Arguments) -> OpResult:
    """Check a file against its digest, open it, and run the self-test. numbers: max_batch, run_bytes."""
    release: Release = inputs["argument"]
    failure, source = (
        "",
        Source(partial(load_file, inputs["files"], release.export.whole), release.export, int(numbers["max_batch"]), scale_feed(release)),
    )
    backend.opened.append(release.version)
    try:
        content = source.read()
        failure = "the file does not load: "
        graph = backend.open(content, release.export, int(numbers["run_bytes"]))
        del content
        text = release.export.signature.text
        tokenizer = TextTokenizer(graph.metadata("tokenizer"), text.max_tokens) if text and hasattr(graph, "metadata") else None
        graph = backend.providers.used_by(backend.providers.offer(graph, source), release.version)
        failure = "the self-test failed: "
        session = ModelSession(graph, release, source.max_batch)
        session.tokenizer, backend.sessions[release.version] = tokenizer, session
    except Exception as error:
        return {"result": failure + load_failure(error)}, {}
    return {"session": session, "result": ""}, {}


def load_failure(error: Exception) -> str:
    """For a person; the self-test's inputs may be quoted."""
    cause = (error.__cause__ or error) if isinstance(error, BadRun) else error
    return printable(" ".join(str(cause).split()) or type(error).__name__, 400)


def infer(backend: SessionBackend, task: str, inputs: Mapping[str, Any], numbers: Arguments) -> OpResult:
    """Compute requests that differ in their first axis only as one batch; if that fails, each alone. numbers: batch, its number; max_batch."""
    session: ModelSession = inputs["session"]
    options = session.begin(int(numbers["batch"]))
    if "max_batch" in numbers:
        session.limit(int(numbers["max_batch"]))
    return {"result": computed(session, inputs["argument"], options)}, {}


def computed(session: ModelSession, requests: Sequence[InferTensors], options: Terminable) -> list[InferTensors | InferRefusal]:
    """The outputs or the refusal of each request that was checked."""
    feeds, refusals = [], {}
    for at, request in enumerate(requests):
        try:
            feeds.append(session.feed(request, options))
        except DataError as error:
            refusals[at] = InferRefusal("bad_input", str(error))
    results = _together(session, feeds, options) or [_alone(session, feed, options) for feed in feeds]
    for at, refusal in refusals.items():
        results.insert(at, refusal)
    return results


def _together(session: ModelSession, feeds: list[Feed], options: Terminable) -> list[InferTensors | InferRefusal]:
    """[] for fewer than two requests, and if one of them spoils the batch."""
    if len(feeds) > 1:
        with suppress(Exception):
            joined = {name: np.concatenate([feed[name] for feed in feeds]) for name in feeds[0]}
            outputs, name = session.run(joined, options), session.signature.inputs[0].name
            if not _problem(session.signature, joined):
                ends = pairwise(accumulate((len(feed[name]) for feed in feeds), initial=0))
                return [_tensors(session.signature, [output[first:end] for output in outputs]) for first, end in ends]
    return []


def decode(backend: SessionBackend, task: str, inputs: Mapping[str, Any], numbers: Arguments) -> OpResult:
    """Make pixels of each request's images, for a model that is run by blocks."""
    signature, requests = inputs["argument"]

    def pixels(tensor: InferTensor) -> InferTensors | InferRefusal:
        try:
            return (array_tensor(signature.inputs[0], media_rows(tensor, signature, None)),)
        except DataError as error:
            return InferRefusal("bad_input", str(error))

    return {"result": [pixels(request[0]) for request in requests]}, {}


def interrupt(backend: SessionBackend, task: str, inputs: Mapping[str, Any], numbers: Arguments) -> OpResult:
    inputs["session"].interrupt(inputs["argument"])
    return {"result": None}, {}


def _alone(session: ModelSession, feed: Feed, options: Terminable) -> InferTensors | InferRefusal:
    """The values are checked after the run: numpy gives up the interpreter's lock, and before the run the server is busy with the last answers."""
    try:
        result: InferTensors | InferRefusal = _tensors(session.signature, session.run(feed, options))
    except Exception as error:
        result = InferRefusal("failed", f"the model failed on this request: {error if isinstance(error, BadRun) else type(error).__name__}")
    if problem := _problem(session.signature, feed):
        return InferRefusal("bad_input", problem)
    return result


def _problem(signature: Signature, feed: Feed) -> str | None:
    """Which values the signature forbids; None if none."""
    for name, array in feed.items():
        if problem := values_problem(signature, name, array):
            return problem
    return None


def _tensors(signature: Signature, outputs: Sequence[NDArray[Any]]) -> InferTensors:
    return tuple(array_tensor(spec, array) for spec, array in zip(signature.outputs, outputs, strict=True))


def shadow(backend: SessionBackend, task: str, inputs: Mapping[str, Any], numbers: Arguments) -> OpResult:
    """Compare the answers of two versions to one request, then time them.

    They run in turns, so that each finds the caches as the other left them. The shortest run of each counts: the first ones are slow
    for the version that begins, and other threads disturb single ones.
    """
    trial: ShadowTrial = inputs["argument"]
    active, standby = inputs["active"], inputs["standby"]
    order = -1 if trial.standby_first else 1
    sessions = (active, standby)[::order]
    tried = [_tried(session, trial) for session in sessions]
    (old, _), (new, _) = tried[::order]
    if old is None or new is None:
        return {"result": ShadowResult(float(old is new), None if old is None else 0.0, None if new is None else 0.0)}, {}
    pairs: list[list[float]] = []
    while len(pairs) < 2 or (len(pairs) < TIMED_PAIRS and sum(map(sum, pairs)) < TIMING_S):
        pairs.append([session.seconds(feed) for session, (_, feed) in zip(sessions, tried, strict=True)][::order])
    active_s, standby_s = map(min, zip(*pairs, strict=True))
    return {"result": ShadowResult(_agreement(trial, old, new, active.signature, standby.signature), active_s, standby_s)}, {}


def _tried(session: ModelSession, trial: ShadowTrial) -> tuple[NDArray[Any] | None, Feed]:
    """(the first output, with at least two axes; the feed). No output if the version refuses the request, fails, or gives NaN."""
    with suppress(Exception):
        if not (request_problem(InferRequest(trial.inputs), session.signature) or _problem(session.signature, feed := session.feed(trial.inputs))):
            output = session.run(feed)[0]
            return None if holds_nan(output) else output if output.ndim > 1 else output.reshape(-1, 1), feed
    return None, {}


def _agreement(trial: ShadowTrial, old: NDArray[Any], new: NDArray[Any], was: Signature, now: Signature) -> float:
    """Share of the rows in which the versions agree. Classes count by their names where both have some."""
    if not (old.size and new.size) or (len(old), old.shape[2:]) != (len(new), new.shape[2:]):
        return float(old.shape == new.shape)
    scores = object not in (old.dtype, new.dtype)
    if scores and trial.agree_by != "value" and (trial.agree_by == "class" or was.classes or now.classes) and old.shape[1] > 1:
        before, after = old.argmax(axis=1), new.argmax(axis=1)
        if was.classes != now.classes and (len(was.classes), len(now.classes)) == (old.shape[1], new.shape[1]):
            before, after = np.array(was.classes, object)[before], np.array(now.classes, object)[after]
        return float(np.mean(before == after))
    if old.shape != new.shape:
        return 0.0
    with np.errstate(all="ignore"):
        close = np.isclose(new, old, trial.rtol, trial.atol) if scores and old.dtype.kind == "f" else new == old
    return float(close.reshape(len(old), -1).all(axis=1).mean())

"""The functions of the ops of serving (fog_learning.serving.inference.ops), for any runtime."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from fog_common.files.store import load_file
from fog_common.wire.serving import Release, Signature
from fog_common.wire.text import printable
from fog_learning.core.backend import OpResult
from fog_learning.core.op import Arguments
from fog_learning.serving.inference.arrays import array_tensor, holds_nan, values_problem
from fog_learning.serving.inference.checks import request_problem
from fog_learning.serving.inference.messages import InferRefusal, InferRequest, InferTensors
from fog_learning.serving.inference.ops import ShadowResult, ShadowTrial
from fog_learning.serving.inference.session import BadRun, Feed, ModelSession, Terminable, feed_of, scale_feed
from fog_learning.serving.providers.choice import Source
from fog_learning.serving.session_backend import SessionBackend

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
    try:
        content = source.read()
        failure = "the file does not load: "
        graph = backend.open(content, release.export, int(numbers["run_bytes"]))
        graph = backend.providers.used_by(backend.providers.offer(graph, source), release.version)
        failure = "the self-test failed: "
        session = ModelSession(graph, release, source.max_batch)
    except Exception as error:
        return {"result": failure + load_failure(error)}, {}
    return {"session": session, "result": ""}, {}


def load_failure(error: Exception) -> str:
    """For a person; the self-test's inputs may be quoted."""
    cause = (error.__cause__ or error) if isinstance(error, BadRun) else error
    return printable(" ".join(str(cause).split()) or type(error).__name__, 400)


def infer(backend: SessionBackend, task: str, inputs: Mapping[str, Any], numbers: Arguments) -> OpResult:
    """Compute requests that differ in their first axis only as one batch; if that fails, each alone. numbers: batch, its number."""
    session, feeds = inputs["session"], [feed_of(request) for request in inputs["argument"]]
    options = session.begin(int(numbers["batch"]))
    if len(feeds) > 1:
        with suppress(Exception):
            joined = {name: np.concatenate([feed[name] for feed in feeds]) for name in feeds[0]}
            outputs, answers, end = session.run(joined, options), [], 0
            if not _problem(session.signature, joined):
                for request in inputs["argument"]:
                    first, end = end, end + request[0].shape[0]
                    answers.append(_tensors(session.signature, [output[first:end] for output in outputs]))
                return {"result": answers}, {}
    return {"result": [_alone(session, feed, options) for feed in feeds]}, {}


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


def _problem(signature: Signature, feed: Feed) -> str:
    """Which values the signature forbids; '' if none."""
    for name, array in feed.items():
        if problem := values_problem(signature, name, array):
            return problem
    return ""


def _tensors(signature: Signature, outputs: Sequence[NDArray[Any]]) -> InferTensors:
    return tuple(array_tensor(spec, array) for spec, array in zip(signature.outputs, outputs, strict=True))


def shadow(backend: SessionBackend, task: str, inputs: Mapping[str, Any], numbers: Arguments) -> OpResult:
    """Compare the answers of two versions to one request, then time them.

    They run in turns, so that each finds the caches as the other left them. The shortest run of each counts: the first ones are slow
    for the version that begins, and other threads disturb single ones.
    """
    trial: ShadowTrial = inputs["argument"]
    active, standby, feed = inputs["active"], inputs["standby"], feed_of(trial.inputs)
    order = -1 if trial.standby_first else 1
    sessions = (active, standby)[::order]
    old, new = [_tried(session, trial, feed) for session in sessions][::order]
    if old is None or new is None:
        return {"result": ShadowResult(float(old is new), None if old is None else 0.0, None if new is None else 0.0)}, {}
    pairs: list[list[float]] = []
    while len(pairs) < 2 or (len(pairs) < TIMED_PAIRS and sum(map(sum, pairs)) < TIMING_S):
        pairs.append([session.seconds(feed) for session in sessions][::order])
    active_s, standby_s = map(min, zip(*pairs, strict=True))
    return {"result": ShadowResult(_agreement(trial, old, new, active.signature, standby.signature), active_s, standby_s)}, {}


def _tried(session: ModelSession, trial: ShadowTrial, feed: Feed) -> NDArray[Any] | None:
    """The first output, with at least two axes; None if the version refuses the request, fails, or gives NaN."""
    if not request_problem(InferRequest(trial.inputs), session.signature) and not _problem(session.signature, feed):
        with suppress(Exception):
            output = session.run(feed)[0]
            return None if holds_nan(output) else output if output.ndim > 1 else output.reshape(-1, 1)
    return None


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

"""The ops with which a helper runs the whole model for an entry, as declared in `op_table` (ADR 106)."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from fog_learning.core.backend import OpResult
from fog_learning.core.op import Arguments
from fog_learning.data.errors import DataError
from fog_learning.serving.inference.frames import compressed_frame, restored_frame
from fog_learning.serving.inference.messages import InferRefusal, RunResult
from fog_learning.serving.inference.photo_answers import pack_boxes
from fog_learning.serving.inference.session import ModelSession, Terminable, feed_of
from fog_learning.serving.inference.split_messages import ForwardedRequest
from fog_learning.serving.runtime.backend import SessionBackend
from fog_learning.serving.runtime.model_ops import WHOLE_INPUT, run_refusal, run_requests


def compress_frame(backend: SessionBackend, task: str, inputs: Mapping[str, Any], params: Arguments) -> OpResult:
    signature, tensors = inputs["argument"]
    return {"result": compressed_frame(tensors, signature)}, {}


def answer_forwarded(backend: SessionBackend, task: str, inputs: Mapping[str, Any], params: Arguments) -> OpResult:
    """Run a validated ForwardedRequest. `params` has the job's `min_score` for the boxes in a frame, or 0."""
    session: ModelSession = inputs["session"]
    request: ForwardedRequest = inputs["argument"]
    if request.scale is not None:
        session.set_scale(request.scale)
    options = session.begin_batch(int(params["batch"]))
    if not request.is_frame:
        return {"result": run_requests(session, [request.inputs], options)[0]}, {}
    return {"result": _answer_frame(session, request, options, float(params["min_score"]) or None)}, {}


def _answer_frame(
    session: ModelSession, request: ForwardedRequest, options: Terminable, min_score: float | None
) -> RunResult:
    try:
        tensors = restored_frame(request.inputs, session.signature)
    except DataError as error:
        return InferRefusal("bad_input", str(error))
    if not session.signature.detector:
        return run_requests(session, [tensors], options)[0]
    try:  # a detector's own outputs may be a hundred times as large as the frame
        return pack_boxes(session.find_boxes(feed_of(tensors), [WHOLE_INPUT], options, min_score))
    except Exception as error:
        return run_refusal(error)

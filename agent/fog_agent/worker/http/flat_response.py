"""Builds an answer in the flat form that events have, for HTTP and MQTT alike. Does no I/O."""

from __future__ import annotations

from itertools import accumulate
from math import prod
from operator import mul
from typing import Any, Final, NamedTuple

import msgspec
from msgspec.structs import replace

from fog_agent.worker.http.json_tensors import json_bytes
from fog_agent.worker.http.request import MemoryCheck, ParsedRequest
from fog_agent.worker.http.response import RESPONSE_COPIES, answer_notes, class_name_bytes
from fog_agent.worker.request_errors import HttpError
from fog_common.wire.serving.deployment import Signature
from fog_learning.serving.inference.flat_answers import flat_answers
from fog_learning.serving.inference.messages import InferAnswer, InferTensors

VALUE_BYTES: Final = 40
LIST_BYTES: Final = 72
FIELD_BYTES: Final = 200
"""These three are the memory of the Python objects for one value, one nested list, and one field of a row."""


class AnswerOrigin(NamedTuple):
    """Who answers, and when."""

    node: str
    model: str
    time: str
    """In ISO 8601."""


def ask_for_flat_answer(request: ParsedRequest) -> ParsedRequest:
    """Return the request with the wish for a flat answer. Raise HttpError if it asks for something else too."""
    if request.outputs or request.binary:
        raise HttpError(
            "bad_input", "a flat answer has all outputs, as JSON; leave out `outputs` and binary_data_output"
        )
    return replace(request, flat=True)


def row_count(inputs: InferTensors) -> int:
    return prod(inputs[0].shape[:1]) if inputs else 0


def encode_flat_answer(
    origin: AnswerOrigin,
    signature: Signature,
    request: ParsedRequest,
    rows: int,
    answer: InferAnswer,
    require_memory: MemoryCheck,
) -> bytes:
    """Return the JSON of the answer to a request with this many rows. `require_memory` is asked first."""
    require_memory("the flat answer", _needed_bytes(signature, answer.outputs, rows))
    answers = flat_answers(signature, answer.outputs, rows=rows)
    response: dict[str, Any] = {
        "id": request.id,
        "time": origin.time,
        "node": origin.node,
        "model": origin.model,
        "version": answer.version,
    }
    response |= {"answers": answers} if request.is_list or len(answers) != 1 else answers[0]
    return msgspec.json.encode(response | answer_notes(signature, request, answer))


def _needed_bytes(signature: Signature, outputs: InferTensors, rows: int) -> int:
    """Return about how much memory the answer takes at most, as Python objects and as JSON."""
    needed_bytes = rows * FIELD_BYTES + RESPONSE_COPIES * class_name_bytes(signature, rows)
    for tensor in outputs:
        lists = sum(accumulate(tensor.shape[:-1], mul))
        needed_bytes += prod(tensor.shape) * VALUE_BYTES + lists * LIST_BYTES + rows * FIELD_BYTES
        needed_bytes += RESPONSE_COPIES * (json_bytes(tensor) + rows * len(tensor.name.encode()))
    return needed_bytes

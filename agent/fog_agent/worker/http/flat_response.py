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
from fog_agent.worker.http.response import COLUMN_ORDER_PARAMETER, RESPONSE_COPIES, WARNING_PARAMETER
from fog_agent.worker.request_errors import HttpError
from fog_common.wire.serving.deployment import Signature
from fog_learning.data.requests.served_columns import describe_column_order
from fog_learning.serving.inference.flat_answers import flat_answers
from fog_learning.serving.inference.input_warnings import warning_texts
from fog_learning.serving.inference.messages import InferAnswer, InferTensors

VALUE_BYTES: Final = 40
LIST_BYTES: Final = 72
FIELD_BYTES: Final = 200
"""These three are the memory of the Python objects for one value, one nested list, and one field of a row."""
_DAYS_IN_400_YEARS: Final = 146_097
_DAYS_FROM_YEAR_0_TO_1970: Final = 719_468
"""Counted from 1 March."""


class AnswerOrigin(NamedTuple):
    """Who answers, and when."""

    node: str
    model: str
    time: float
    """In seconds since 1970."""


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
        "time": _iso_time(origin.time),
        "node": origin.node,
        "model": origin.model,
        "version": answer.version,
    }
    response |= {"answers": answers} if request.is_list or len(answers) != 1 else answers[0]
    if signature.features and not request.has_named_columns:
        response[COLUMN_ORDER_PARAMETER] = describe_column_order(signature)
    if answer.warnings and (texts := warning_texts(answer.warnings, signature, request.has_named_columns)):
        response[WARNING_PARAMETER] = "\n".join(texts)
    return msgspec.json.encode(response)


def _needed_bytes(signature: Signature, outputs: InferTensors, rows: int) -> int:
    """Return about how much memory the answer takes at most, as Python objects and as JSON."""
    # A single row cannot matter, and need not wait for a pass over thousands of names.
    longest_class = max((len(name.encode()) for name in signature.classes), default=0) if rows > 1 else 0
    needed_bytes = rows * (FIELD_BYTES + RESPONSE_COPIES * longest_class)
    for tensor in outputs:
        lists = sum(accumulate(tensor.shape[:-1], mul))
        needed_bytes += prod(tensor.shape) * VALUE_BYTES + lists * LIST_BYTES + rows * FIELD_BYTES
        needed_bytes += RESPONSE_COPIES * (json_bytes(tensor) + rows * len(tensor.name.encode()))
    return needed_bytes


def _iso_time(unix_s: float) -> str:
    """Format a time as in 2026-03-01T08:00:00.000Z. The worker's pure core may not import `datetime`."""
    seconds, milliseconds = divmod(int(unix_s * 1000), 1000)
    minutes, second = divmod(seconds, 60)
    hours, minute = divmod(minutes, 60)
    days, hour = divmod(hours, 24)
    # In a year that begins in March, the leap day comes last, and five months in a row have 153 days.
    era, day_of_era = divmod(days + _DAYS_FROM_YEAR_0_TO_1970, _DAYS_IN_400_YEARS)
    year_of_era = (day_of_era - day_of_era // 1460 + day_of_era // 36_524 - day_of_era // 146_096) // 365
    day_of_year = day_of_era - (365 * year_of_era + year_of_era // 4 - year_of_era // 100)
    months_since_march = (5 * day_of_year + 2) // 153
    day = day_of_year - (153 * months_since_march + 2) // 5 + 1
    year, month_index = divmod((era * 400 + year_of_era) * 12 + months_since_march + 2, 12)
    return f"{year:04}-{month_index + 1:02}-{day:02}T{hour:02}:{minute:02}:{second:02}.{milliseconds:03}Z"

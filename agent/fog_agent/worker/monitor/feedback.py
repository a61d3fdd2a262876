"""A label for a captured row, and what became of it: the same over HTTP, over MQTT and in a file. Pure."""

from __future__ import annotations

from codecs import BOM_UTF8
from typing import Final, Literal

import msgspec
from msgspec import Struct

from fog_agent.worker.request_errors import HttpError
from fog_common.wire.types import Whole

MOST_LABELS: Final = 1000
MOST_BYTES: Final = 256_000
"""Of one message."""
LabelResult = Literal["accepted", "repeated", "unknown_class", "unknown_id", "conflict", "expired"]
STATUS: Final[dict[LabelResult, int]] = {"accepted": 200, "repeated": 200, "unknown_class": 422, "unknown_id": 404, "conflict": 409, "expired": 410}


class Feedback(Struct, frozen=True, forbid_unknown_fields=True):
    id: str | int
    """Of the request, or the key that the store has given the row."""
    label: str | bool | int | float
    row: Whole | None = None
    """Its place in a request with several, from 0."""
    device: str | None = None
    """That has sent the request over MQTT; None: the sender of the label."""
    replace: bool = False


class LabelOutcome(Struct, frozen=True, omit_defaults=True):
    id: str | int
    status: int
    result: LabelResult
    error: str = ""

    @classmethod
    def of(cls, feedback: Feedback, result: LabelResult, error: str = "") -> LabelOutcome:
        return cls(feedback.id, STATUS[result], result, error)


def parse_feedback(body: bytes) -> Feedback | list[Feedback]:
    """HttpError (400, 413)."""
    too_large = HttpError("too_large", f"one message takes {MOST_LABELS} labels in {MOST_BYTES} bytes; send fewer at a time")
    if len(body) > MOST_BYTES:
        raise too_large
    try:
        given: Feedback | list[Feedback] = msgspec.json.decode(body.removeprefix(BOM_UTF8), type=Feedback | list[Feedback])
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise HttpError("bad_input", f'expected JSON such as {{"id": "part-17", "label": "scratched"}}, or a list of these: {error}') from None
    if isinstance(given, list) and len(given) > MOST_LABELS:
        raise too_large
    return given


def feedback_refusal(error: HttpError) -> bytes:
    return msgspec.json.encode({"status": error.status, "result": error.reason, "error": str(error)})

"""Parses feedback messages, and encodes their errors.

In such a message, a client of a served model sends the true labels of its earlier requests, over HTTP or MQTT.
"""

from __future__ import annotations

from codecs import BOM_UTF8
from typing import Final

import msgspec

from fog_agent.shared.captured_rows import Feedback
from fog_agent.worker.request_errors import HttpError

MAX_LABELS: Final = 1000
MAX_MESSAGE_BYTES: Final = 256_000
"""The limits on the number of labels in one message, and on its size."""


def parse_feedback(body: bytes) -> Feedback | list[Feedback]:
    """Parse one label or a list of labels. Raise HttpError if the body is invalid (400) or too large (413)."""
    too_large = HttpError(
        "too_large", f"one message takes {MAX_LABELS} labels in {MAX_MESSAGE_BYTES} bytes; send fewer at a time"
    )
    if len(body) > MAX_MESSAGE_BYTES:
        raise too_large
    try:
        feedback: Feedback | list[Feedback] = msgspec.json.decode(
            body.removeprefix(BOM_UTF8), type=Feedback | list[Feedback]
        )
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise HttpError(
            "bad_input", f'expected JSON such as {{"id": "part-17", "label": "scratched"}}, or a list of these: {error}'
        ) from None
    if isinstance(feedback, list) and len(feedback) > MAX_LABELS:
        raise too_large
    return feedback


def encode_feedback_error(error: HttpError) -> bytes:
    return msgspec.json.encode({"status": error.status, "result": error.reason, "error": str(error)})

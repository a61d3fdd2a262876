"""A captured row, a label for it, and what became of the label: the same over HTTP, over MQTT and in a file. Pure."""

from __future__ import annotations

from hashlib import sha256
from typing import Final, Literal

from msgspec import Struct

from fog_common.wire.types import NonNegativeInt

MAX_ID_CHARS: Final = 128
"""Longest id of an InferRequest. The protocol allows any string."""
LabelResult = Literal["accepted", "repeated", "unknown_class", "unknown_id", "conflict", "expired"]
HTTP_STATUS_BY_RESULT: Final[dict[LabelResult, int]] = {
    "accepted": 200,
    "repeated": 200,
    "unknown_class": 422,
    "unknown_id": 404,
    "conflict": 409,
    "expired": 410,
}


def short_id(id: str) -> str:
    """The id by which the worker recognises a retry, and a label finds its row."""
    return id if len(id) <= MAX_ID_CHARS else sha256(id.encode()).hexdigest()


class CapturedRow(Struct, frozen=True):
    key: str
    at: float
    """Unix time."""
    device: str
    id: str | None
    """Of its request; None if that had none, or a later one has used it again."""
    row: int | None
    """None: the request had no other."""
    version: int
    answer: str
    confidence: float
    use: Literal["random", "held_out", "unsure"]
    """A held-out row is a random one that never trains."""
    label: str | None = None


class Feedback(Struct, frozen=True, forbid_unknown_fields=True):
    id: str | int
    """Of the request, or the key that the store has given the row."""
    label: str | bool | int | float
    row: NonNegativeInt | None = None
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
        return cls(feedback.id, HTTP_STATUS_BY_RESULT[result], result, error)

"""The types for captured inference requests and their labels, which are the same over HTTP, over MQTT and in files.

A node that serves a model may capture (keep in a store on its disk) some of the examples that it is asked about.
Clients send the true labels later, so that the model can be evaluated and retrained.
"""

from __future__ import annotations

import re
from hashlib import sha256
from typing import Final, Literal

from msgspec import Struct

from fog_common.wire.types import NonNegativeInt, StrictStruct

MAX_ID_CHARS: Final = 128
"""The longest request id that is kept as it is. The protocol allows any string, so longer ids are hashed."""
_ROW_ID: Final = re.compile(r"([0-9a-f]{12}-[0-9]+)~([0-9]{1,6})")
LabelResult = Literal["accepted", "repeated", "unknown_class", "unknown_id", "conflict", "expired"]
"""With "repeated" the example has this label already, with "conflict" it has another, and with "expired" it has been
erased from the store.
"""
HTTP_STATUS_BY_RESULT: Final[dict[LabelResult, int]] = {
    "accepted": 200,
    "repeated": 200,
    "unknown_class": 422,
    "unknown_id": 404,
    "conflict": 409,
    "expired": 410,
}


def short_id(id: str) -> str:
    """Return the bounded form of a request id, by which a retry is recognised and a label finds its row."""
    return id if len(id) <= MAX_ID_CHARS else sha256(id.encode()).hexdigest()


def row_id(request_id: str, row: int) -> str:
    """Return the id of the event for one row of a source's request."""
    return f"{request_id}~{row}"


def request_and_row(id: str) -> tuple[str, int | None]:
    """Reverse `row_id`. Any other id is that of a request, and names no row."""
    match = _ROW_ID.fullmatch(id)
    return (match[1], int(match[2])) if match else (id, None)


class CapturedRow(Struct, frozen=True):
    """One captured example, without its input tensors."""

    key: str
    """The unique name that the node has given it."""
    at: float
    """When the row was captured, in Unix time."""
    device: str
    """The client that sent the request over MQTT."""
    id: str | None
    """The id of its request. It is None if the request had none, or if a later request has reused it."""
    row: int | None
    """Its index in the request, or None if it was the request's only example."""
    version: int
    """The version of the model that answered."""
    answer: str
    """The class that the model predicted."""
    confidence: float
    use: Literal["random", "held_out", "unsure", "unused"]
    """Why it was kept: it was drawn at random, or the model was unsure of it. A held-out row is a random one that is
    never trained on. An unused row is too close to a held-out one to train, and does not count for the gate either.
    """
    label: str | None = None


class Feedback(StrictStruct):
    """The true label of one captured example."""

    id: str | int
    """The id of the request, or the key that the store has given the row."""
    label: str | bool | int | float
    row: NonNegativeInt | None = None
    """The index of the example in a request with several, counted from 0."""
    device: str | None = None
    """The device that sent the request over MQTT. If it is left out, the sender of the label is assumed."""
    replace: bool = False
    """Whether to overwrite a different label that the example already has."""


class LabelOutcome(Struct, frozen=True, omit_defaults=True):
    """What became of one label. `status` is the HTTP status that corresponds to `result`."""

    id: str | int
    status: int
    result: LabelResult
    error: str = ""

    @classmethod
    def of(cls, feedback: Feedback, result: LabelResult, error: str = "") -> LabelOutcome:
        return cls(feedback.id, HTTP_STATUS_BY_RESULT[result], result, error)

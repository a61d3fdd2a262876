"""The full texts of a worker's errors on their sealed way to the coordinator (ADR 75). Pure."""

from __future__ import annotations

import re
from typing import Annotated, Final

import msgspec
from msgspec import Meta

from fog_common.errors import WireError
from fog_common.identity.envelopes import packed, unpacked
from fog_common.identity.interfaces import Holder, Keys
from fog_common.sealing.vocabulary import JobName
from fog_common.wire.security.signatures import SealedParcel

MAX_ERRORS: Final = 5
MAX_LENGTH: Final = 1000
"""Characters of one text."""
REFERENCE: Final = re.compile(r" \(error \d{10}\)")
"""Ends the text that travels in the clear, so that no two errors have the same one."""

_Text = Annotated[str, Meta(max_length=MAX_LENGTH)]
ErrorDetails = Annotated[dict[_Text, _Text], Meta(max_length=MAX_ERRORS)]
"""The text that travels in the clear -> the full text."""


def new_reference(keys: Keys) -> str:
    """Return a REFERENCE. It is random, because a digest of the text would let the broker test guesses."""
    return f" (error {int.from_bytes(keys.primitives.random(4)):010d})"


def sealed_details(keys: Keys, coordinator: Holder, job: JobName, details: ErrorDetails) -> SealedParcel:
    return packed(keys, coordinator, _purpose(job), msgspec.msgpack.encode(details))


def opened_details(keys: Keys, node: str, job: JobName, parcel: SealedParcel) -> ErrorDetails:
    """Undo `sealed_details`. WireError unless that node has sealed them for this job, and each short text has a reference."""
    try:
        details: ErrorDetails = msgspec.msgpack.decode(unpacked(keys, parcel, _purpose(job), (node, "node")), type=ErrorDetails)
    except (msgspec.MsgspecError, UnicodeError):
        raise WireError("the details of its errors cannot be read") from None
    if not all(REFERENCE.search(text) for text in details):
        raise WireError("the details of its errors lack a reference")
    return details


def _purpose(job: JobName) -> tuple[str, ...]:
    return "error details", job[0], repr(float(job[1]))

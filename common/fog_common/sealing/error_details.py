"""Encrypts the full texts of a worker's errors for the coordinator, so that the MQTT broker cannot read them.

Only a short text travels in the clear. It ends in a random *reference*, and the coordinator uses it to look up the full
text in the *details*. See ADR 75.
"""

from __future__ import annotations

import re
from typing import Annotated, Final

import msgspec
from msgspec import Meta

from fog_common.errors import WireError
from fog_common.identity.envelopes import open_envelope, seal_envelope
from fog_common.identity.interfaces import CertificateHolder, IdentityKeys
from fog_common.sealing.vocabulary import JobIdentity
from fog_common.wire.security.signatures import SealedEnvelope

MAX_ERRORS: Final = 5
MAX_LENGTH: Final = 1000
"""The maximum number of characters in one text."""
REFERENCE_PATTERN: Final = re.compile(r" \(error \d{10}\)")
"""Matches the reference at the end of a short text, which keeps the texts of different errors apart."""

_Text = Annotated[str, Meta(max_length=MAX_LENGTH)]
ErrorDetails = Annotated[dict[_Text, _Text], Meta(max_length=MAX_ERRORS)]
"""Maps each short text that travels in the clear to the full text."""


def new_reference(keys: IdentityKeys) -> str:
    """Return a new reference. It is random, because a digest of the text would let the broker test guesses."""
    return f" (error {int.from_bytes(keys.primitives.random_bytes(4), 'big'):010d})"


def seal_error_details(
    keys: IdentityKeys, coordinator: CertificateHolder, job: JobIdentity, details: ErrorDetails
) -> SealedEnvelope:
    return seal_envelope(keys, coordinator, _purpose(job), msgspec.msgpack.encode(details))


def open_error_details(keys: IdentityKeys, node: str, job: JobIdentity, envelope: SealedEnvelope) -> ErrorDetails:
    """Decrypt the result of `seal_error_details`.

    Raises:
        WireError: `node` did not seal the details for this job, or a short text has no reference.
    """
    try:
        plaintext = open_envelope(keys, envelope, _purpose(job), sender=(node, "node"))
        details: ErrorDetails = msgspec.msgpack.decode(plaintext, type=ErrorDetails)
    except (msgspec.MsgspecError, UnicodeError):
        raise WireError("the details of its errors cannot be read") from None
    if not all(REFERENCE_PATTERN.search(text) for text in details):
        raise WireError("the details of its errors lack a reference")
    return details


def _purpose(job: JobIdentity) -> tuple[str, ...]:
    """Return the context to which an envelope is bound, so that it cannot be replayed for another use or job."""
    job_id, submitted_at = job
    return "error details", job_id, repr(float(submitted_at))

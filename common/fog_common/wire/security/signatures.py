"""Signatures and encrypted envelopes for operators' requests, the replies, and chunks of stored files (ADR 38).

They protect these messages from the MQTT broker through which they travel. `field(name=…)` gives a field's name on the
wire.
"""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, Struct, field

from fog_common.wire.types import CertificateBytes, NonNegativeFloat, ShortStr

_Signature = Annotated[bytes, Meta(max_length=128)]


class SealedEnvelope(Struct, frozen=True):
    """Bytes that one certificate holder has encrypted for another and signed (see `fog_common.identity.envelopes`)."""

    certificate: CertificateBytes
    """The sender's certificate."""
    signature: _Signature
    wrapped: Annotated[bytes, Meta(max_length=16_000_000)]
    """The encrypted content."""


class CoordinatorTimestamp(Struct, frozen=True):
    """A timestamp that the coordinator issues. A request that includes it must have been signed after that time."""

    nonce: ShortStr = ""
    """Identifies the coordinator's process."""
    issued_at: NonNegativeFloat = field(default=0.0, name="at")


class RequestProof(Struct, frozen=True):
    """An operator's signature on a request (fog_common.identity.signed_requests)."""

    certificate: CertificateBytes
    signature: _Signature
    timestamp: CoordinatorTimestamp = field(name="stamp")

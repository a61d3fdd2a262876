"""Messages by which a node gets its certificate, and later ones (ADR 36)."""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec
from msgspec import Meta, Struct, field

from fog_common.ids import Id
from fog_common.wire.types import CertificateBytes, IdOrNone, ShortBytes

EnrolRefusal = Literal["unknown", "altered", "expired", "used", "barred", "cannot_store"]


class EnrolRequest(Struct, frozen=True, tag="EnrolRequest"):
    """`fog-agent join` -> coordinator, repeated until it is answered. The same public key is answered again, any other is refused."""

    node: Id
    user: Annotated[str, Meta(min_length=1, max_length=128)]
    """Of the one-time key, whichever user of the broker sends the request."""
    site: Id
    """Of the inbox for the answer."""
    public_key: ShortBytes
    certificate_stored: bool = field(default=False, name="stored")
    """The node has its certificate on disk: the one-time key is of no more use. Not answered."""
    signature: ShortBytes = b""
    """Of `signed_bytes`, by the private key."""
    mac: ShortBytes = field(default=b"", name="mark")
    """Of `signed_bytes`, by the one-time key."""

    @property
    def signed_bytes(self) -> bytes:
        return b"foglearn enrol request " + msgspec.msgpack.encode(
            (self.node, self.user, self.site, self.public_key, self.certificate_stored)
        )


class EnrolAnswer(Struct, frozen=True, tag="EnrolAnswer"):
    """Coordinator -> `fog-agent join`, which ignores an answer for another public key."""

    public_key: ShortBytes
    refusal: EnrolRefusal | None = None
    """A refusal has no mark: whoever could forge it could also drop the answer."""
    certificate: CertificateBytes = b""
    ca: CertificateBytes = b""
    tier: IdOrNone = ""
    site: IdOrNone = ""
    insecure: bool = False
    """The coordinator does not seal its jobs."""
    mac: ShortBytes = field(default=b"", name="mark")
    """Of `signed_bytes`, by the one-time key."""

    @property
    def signed_bytes(self) -> bytes:
        return b"foglearn enrol answer " + msgspec.msgpack.encode(
            (self.public_key, self.certificate, self.ca, self.tier, self.site, self.insecure)
        )


class Renewal(Struct, frozen=True, tag="Renewal"):
    """Coordinator -> agent, repeated until the node announces a certificate that lasts. One that ends no later than the node's own is dropped."""

    certificate: CertificateBytes


EnrolmentMessage = EnrolRequest | EnrolAnswer | Renewal

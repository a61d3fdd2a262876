"""The protocol number, which decides whether an agent, a coordinator and a client work together (ADR 108).

All protocols share the topics, `Presence`, `Identify`, `MessagePart`, the messages of enrolment and renewal, and the
fields of `OtherProtocol`. With those, a node that waits for its upgrade stays in the list and keeps its certificate.
"""

from __future__ import annotations

from typing import Final

from msgspec import Struct

from fog_common.ids import CLOUD_SITE, Id
from fog_common.wire.types import CertificateBytes, IdOrNone, NonNegativeInt, ShortStr, Tier

PROTOCOL: Final = 1
"""Raise it only if the wire changes so that peers would misunderstand each other. A message without one has 0."""


class BasicProfile(Struct, frozen=True):
    tier: Tier = "edge"
    site: Id = CLOUD_SITE
    version: ShortStr = ""
    certificate: CertificateBytes = b""


class OtherProtocol(Struct, frozen=True):
    """All that is read of an `Announce`, a `Desired`, a `Request` or a `Reply` with another number."""

    type: ShortStr
    protocol: NonNegativeInt = 0
    id: ShortStr = ""
    node: IdOrNone = ""
    nonce: ShortStr = ""
    profile: BasicProfile = BasicProfile()
    revoked: bool = False


def protocol_mismatch(peer: str, protocol: int, this: str) -> str:
    """Say which of the two to upgrade. `this` names the program that runs here."""
    older = peer if protocol < PROTOCOL else this
    return f"{peer} speaks protocol {protocol}, and {this} protocol {PROTOCOL}; upgrade {older}"

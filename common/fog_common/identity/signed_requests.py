"""Signed requests from an operator to the coordinator, and replies that only that operator can decrypt (ADR 38).

`session` identifies one of an operator's connections. A request carries a recent timestamp that the coordinator has
issued, called its *stamp*, which proves that the signature is fresh. To *seal* a reply is to encrypt and sign it. This
module does no I/O.
"""

from __future__ import annotations

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from fog_common.errors import WireError
from fog_common.identity.envelopes import open_envelope, seal_envelope
from fog_common.identity.interfaces import CertificateHolder, IdentityKeys
from fog_common.ids import COORDINATOR
from fog_common.wire.control.messages import Reply, Request
from fog_common.wire.security.signatures import CoordinatorTimestamp, RequestProof, SealedEnvelope


class StampedReply(Struct, frozen=True):
    """The content of `Reply.envelope`."""

    stamp: CoordinatorTimestamp
    """The timestamp that the operator puts in its next requests."""
    reply: Reply | None = None
    """The reply, or None if the request's stamp was too old and nothing was done."""


def sign_request(keys: IdentityKeys, session: str, request: Request, stamp: CoordinatorTimestamp) -> Request:
    signature = keys.sign(_bytes_to_sign(session, request, stamp))
    return replace(request, proof=RequestProof(keys.certificate, signature, stamp))


def is_signed_by(keys: IdentityKeys, operator: CertificateHolder, session: str, request: Request) -> bool:
    proof = request.proof
    if proof is None:
        return False
    try:
        return keys.is_valid_signature(_bytes_to_sign(session, request, proof.timestamp), proof.signature, operator)
    except RecursionError:  # the request's arguments are nested too deeply to encode
        return False


def seal_reply(
    keys: IdentityKeys, operator: CertificateHolder, session: str, request_id: str, content: StampedReply
) -> Reply:
    """Encrypt and sign the reply to the operator's request `request_id`."""
    envelope = seal_envelope(keys, operator, ("reply", session, request_id), msgspec.msgpack.encode(content))
    return Reply(request_id, envelope=envelope)


def open_reply(keys: IdentityKeys, session: str, request_id: str, envelope: SealedEnvelope) -> StampedReply:
    """Decrypt a reply. Raise WireError unless the coordinator sealed it for this request."""
    # The tuples are the purpose that the envelope was sealed for, and the name and kind of its expected sender.
    content = open_envelope(keys, envelope, ("reply", session, request_id), (COORDINATOR, "coordinator"))
    try:
        return msgspec.msgpack.decode(content, type=StampedReply)
    except msgspec.MsgspecError as error:
        raise WireError(f"it comes from an incompatible version: {error}") from None


def _bytes_to_sign(session: str, request: Request, stamp: CoordinatorTimestamp) -> bytes:
    return b"foglearn request: " + msgspec.msgpack.encode(
        (session, request.id, request.command, request.arguments, stamp.nonce, stamp.issued_at)
    )

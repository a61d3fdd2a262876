"""Requests that an operator signs, and replies that only this operator opens (ADR 38). Pure."""

from __future__ import annotations

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from fog_common.errors import WireError
from fog_common.identity.envelopes import packed, unpacked
from fog_common.identity.interfaces import Holder, Keys
from fog_common.ids import COORDINATOR
from fog_common.wire.control.messages import Reply, Request
from fog_common.wire.security.signatures import CoordinatorStamp, RequestProof, SealedParcel


class StampedReply(Struct, frozen=True):
    """The content of `Reply.parcel`."""

    stamp: CoordinatorStamp
    """For the operator's next requests."""
    reply: Reply | None = None
    """None: the request's stamp was too old, and nothing was done."""


def signed_request(keys: Keys, session: str, request: Request, stamp: CoordinatorStamp) -> Request:
    return replace(request, proof=RequestProof(keys.certificate, keys.sign(_statement(session, request, stamp)), stamp))


def is_signed_by(keys: Keys, operator: Holder, session: str, request: Request) -> bool:
    proof = request.proof
    try:
        return proof is not None and keys.is_signed(_statement(session, request, proof.stamp), proof.signature, operator)
    except RecursionError:
        return False


def sealed_reply(keys: Keys, operator: Holder, session: str, id: str, content: StampedReply) -> Reply:
    """id: of the request."""
    return Reply(id, parcel=packed(keys, operator, ("reply", session, id), msgspec.msgpack.encode(content)))


def opened_reply(keys: Keys, session: str, id: str, parcel: SealedParcel) -> StampedReply:
    """WireError unless the coordinator has sealed it for this request."""
    content = unpacked(keys, parcel, ("reply", session, id), (COORDINATOR, "coordinator"))
    try:
        return msgspec.msgpack.decode(content, type=StampedReply)
    except msgspec.MsgspecError as error:
        raise WireError(f"it comes from an incompatible version: {error}") from None


def _statement(session: str, request: Request, stamp: CoordinatorStamp) -> bytes:
    return b"foglearn request: " + msgspec.msgpack.encode((session, request.id, request.verb, request.arguments, stamp.nonce, stamp.at))

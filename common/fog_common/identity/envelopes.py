"""Bytes from one holder of a certificate to another, which nobody between them can read, alter or use for another purpose. Pure."""

from __future__ import annotations

from typing import Final

import msgspec
from blake3 import blake3

from fog_common.errors import WireError
from fog_common.identity.interfaces import Holder, HolderKind, Keys
from fog_common.wire.security.signatures import SealedParcel

WRAP_BYTES: Final = 49
"""By which `SealedParcel.wrapped` is longer than its content."""


def packed(keys: Keys, to: Holder, purpose: tuple[str | int, ...], content: bytes) -> SealedParcel:
    """Each parcel has a key of its own, so that no nonce can repeat. purpose: the receiver must name the same."""
    context = msgspec.msgpack.encode((keys.own.public_key, *purpose))
    wrapped = keys.wrap(content, to, context)
    return SealedParcel(keys.certificate, keys.sign(_statement(to, context, wrapped)), wrapped)


def unpacked(keys: Keys, parcel: SealedParcel, purpose: tuple[str | int, ...], sender: tuple[str, HolderKind]) -> bytes:
    """The content. sender: name and kind. WireError unless that sender has packed it for these keys and this purpose."""
    holder = keys.holder(parcel.certificate)
    if (holder.name, holder.kind) != sender:
        raise WireError(f"it is signed by {holder.kind} {holder.name}, not by {sender[0]}", "wrong_seal")
    context = msgspec.msgpack.encode((holder.public_key, *purpose))
    if not keys.is_signed(_statement(keys.own, context, parcel.wrapped), parcel.signature, holder):
        raise WireError("it was altered on its way, or is meant for another key", "wrong_seal")
    return keys.unwrap(parcel.wrapped, context)


def _statement(to: Holder, context: bytes, wrapped: bytes) -> bytes:
    return b"foglearn parcel: " + msgspec.msgpack.encode((to.public_key, context, blake3(wrapped).digest()))

"""Pieces of a file as parcels, and the spool in which an agent keeps them until a child process opens them (ADR 38). Pure."""

from __future__ import annotations

import struct
from dataclasses import dataclass
from typing import Final

import msgspec

from fog_common.errors import WireError
from fog_common.files.digest_check import STEP_BYTES
from fog_common.files.store import FileStore, partial_name, unwritable
from fog_common.identity.envelopes import WRAP_BYTES, packed, unpacked
from fog_common.identity.interfaces import Holder, HolderKind, Keys
from fog_common.ids import COORDINATOR
from fog_common.wire.security.signatures import SealedParcel

PARCEL_BYTES: Final = 4096
"""By which a sealed piece is longer than its content, at most."""
SPOOL_BYTES: Final = 32 << 20
"""Content of a spool from which it is opened."""
REFUSED_PIECE: Final = "a piece was refused: {}"
_HEAD: Final = struct.Struct("<QI")
"""Before each piece of a spool: its offset in the file, and its length as sealed."""


@dataclass(frozen=True, slots=True)
class PieceSeal:
    keys: Keys
    to: Holder

    def __call__(self, digest: str, offset: int, content: bytes) -> bytes:
        return msgspec.msgpack.encode(packed(self.keys, self.to, ("piece", digest, offset), content))


@dataclass(frozen=True, slots=True)
class PieceOpener:
    keys: Keys
    sender: tuple[str, HolderKind] = (COORDINATOR, "coordinator")

    def __call__(self, digest: str, offset: int, piece: bytes | memoryview) -> bytes:
        """WireError unless the sender has sealed it for these keys, as this part of this file."""
        return unpacked(self.keys, _parcel(piece), ("piece", digest, offset), self.sender)


@dataclass(frozen=True, slots=True)
class PieceTerms:
    """Which pieces a receiver takes."""

    plain: bool = True
    opener: PieceOpener | None = None
    spools: bool = False
    """Sealed pieces are kept for `open_spool`."""


def spool_name(digest: str) -> str:
    return f"{digest}.sealed"


def spool(store: FileStore, digest: str, offset: int, piece: bytes | memoryview) -> int:
    """Keep a sealed piece; returns the bytes of its content. WireError if it is not a parcel, OSError as of the store."""
    size_bytes = len(_parcel(piece).wrapped) - WRAP_BYTES
    store.append(spool_name(digest), _HEAD.pack(offset, len(piece)) + piece)
    return size_bytes


def open_spool(store: FileStore, digest: str, opener: PieceOpener) -> str | None:
    """Append the content of a spool to the partial file, also after a crash in either write. Returns why a piece is left out, with all
    behind it; None if none is."""
    try:
        _open_all(store, digest, opener)
    except WireError as error:
        return REFUSED_PIECE.format(error)
    except OSError as error:
        return unwritable(error)
    return None


def _open_all(store: FileStore, digest: str, opener: PieceOpener) -> None:
    name, partial = spool_name(digest), partial_name(digest)
    position, size_bytes, end, pending = 0, store.size(name) or 0, store.size(partial) or 0, bytearray()
    try:
        while position + _HEAD.size <= size_bytes:
            offset, length = _HEAD.unpack(store.read(name, position, _HEAD.size))
            position += _HEAD.size + length
            if position > size_bytes or offset > end:
                break
            new = memoryview(opener(digest, offset, store.read(name, position - length, length)))[end - offset :]
            pending += new
            end += len(new)
            if len(pending) >= STEP_BYTES:
                batch, pending = pending, bytearray()
                store.append(partial, memoryview(batch))
    finally:
        if pending:
            store.append(partial, memoryview(pending))


def _parcel(piece: bytes | memoryview) -> SealedParcel:
    try:
        parcel = msgspec.msgpack.decode(piece, type=SealedParcel)
    except (msgspec.MsgspecError, ValueError, RecursionError):
        parcel = None
    if parcel is None or len(parcel.wrapped) <= WRAP_BYTES:
        raise WireError("it was altered on its way", "wrong_seal")
    return parcel

"""Seals (encrypts and signs) and opens the chunks of a file that is sent to one recipient.

A download grows chunk by chunk in a *partial file*, which is named after the digest of the complete file. A node's
agent does not decrypt chunks itself. It appends them, still sealed, to a *spool* file, which a child process decrypts
into the partial file (ADR 38).

A sealed chunk is an envelope whose ciphertext is `wrapped`. Its signature also covers ("piece", digest, offset), where
"piece" is a fixed label that marks it as a chunk of a file.
"""

from __future__ import annotations

import struct
from dataclasses import dataclass
from typing import Final

import msgspec

from fog_common.errors import WireError
from fog_common.files.digest_check import STEP_BYTES
from fog_common.files.store import FileStore, describe_write_error, partial_name
from fog_common.identity.envelopes import WRAP_OVERHEAD_BYTES, open_envelope, seal_envelope
from fog_common.identity.interfaces import CertificateHolder, HolderKind, IdentityKeys
from fog_common.ids import COORDINATOR
from fog_common.wire.security.signatures import SealedEnvelope

MAX_ENVELOPE_OVERHEAD_BYTES: Final = 4096
"""The most that sealing adds to the length of a chunk."""
SPOOL_THRESHOLD_BYTES: Final = 32 << 20
"""A spool is decrypted once it holds this much content."""
REFUSED_CHUNK_MESSAGE: Final = "a chunk was refused: {}"
_SPOOL_HEADER: Final = struct.Struct("<QI")
"""Precedes each chunk in a spool, and holds its offset in the file and its sealed length."""


@dataclass(frozen=True, slots=True)
class ChunkSealer:
    """Encrypts chunks for one recipient. Each is bound to its file and offset, so it cannot be used elsewhere."""

    keys: IdentityKeys
    recipient: CertificateHolder

    def __call__(self, digest: str, offset: int, content: bytes) -> bytes:
        return msgspec.msgpack.encode(seal_envelope(self.keys, self.recipient, ("piece", digest, offset), content))


@dataclass(frozen=True, slots=True)
class ChunkOpener:
    """Decrypts the chunks that `sender` has sealed for the holder of `keys`."""

    keys: IdentityKeys
    sender: tuple[str, HolderKind] = (COORDINATOR, "coordinator")

    def __call__(self, digest: str, offset: int, chunk: bytes | memoryview) -> bytes:
        """Return the content.

        Raises WireError unless the sender sealed it for these keys, this file and this offset.
        """
        return open_envelope(self.keys, _decode_envelope(chunk), ("piece", digest, offset), self.sender)


@dataclass(frozen=True, slots=True)
class ChunkPolicy:
    """Says which chunks a receiver accepts, and what it does with sealed ones."""

    allow_plaintext: bool = True
    opener: ChunkOpener | None = None
    spool_sealed: bool = False
    """Whether sealed chunks are kept for `open_spool`. This applies only if there is no `opener`."""


def spool_name(digest: str) -> str:
    return f"{digest}.sealed"


def spool_chunk(store: FileStore, digest: str, offset: int, chunk: bytes | memoryview) -> int:
    """Append a sealed chunk to the spool, and return the length of its content.

    Raises WireError if it is not a sealed envelope, and OSError if the store cannot write it.
    """
    size_bytes = len(_decode_envelope(chunk).wrapped) - WRAP_OVERHEAD_BYTES
    store.append(spool_name(digest), _SPOOL_HEADER.pack(offset, len(chunk)) + chunk)
    return size_bytes


def open_spool(store: FileStore, digest: str, opener: ChunkOpener) -> str | None:
    """Decrypt a spool and append its content to the partial file. This also works after a crash while writing either.

    Returns:
        None, or the reason why a chunk and all later ones were left out.
    """
    try:
        _unseal_spooled_chunks(store, digest, opener)
    except WireError as error:
        return REFUSED_CHUNK_MESSAGE.format(error)
    except OSError as error:
        return describe_write_error(error)
    return None


def _unseal_spooled_chunks(store: FileStore, digest: str, opener: ChunkOpener) -> None:
    spool = spool_name(digest)
    partial = partial_name(digest)
    position = 0
    spool_bytes = store.size(spool) or 0
    partial_end = store.size(partial) or 0
    pending = bytearray()
    try:
        while position + _SPOOL_HEADER.size <= spool_bytes:
            offset, length = _SPOOL_HEADER.unpack(store.read(spool, position, _SPOOL_HEADER.size))
            position += _SPOOL_HEADER.size + length
            if position > spool_bytes or offset > partial_end:
                break  # the chunk was only partly written, or would leave a gap in the partial file
            new_bytes = memoryview(opener(digest, offset, store.read(spool, position - length, length)))
            new_bytes = new_bytes[partial_end - offset :]  # skip what the partial file already has
            pending += new_bytes
            partial_end += len(new_bytes)
            if len(pending) >= STEP_BYTES:  # write a few megabytes at a time
                # Empty `pending` first, so that `finally` does not append it again after a failed write.
                batch, pending = pending, bytearray()
                store.append(partial, memoryview(batch))
    finally:
        if pending:
            store.append(partial, memoryview(pending))


def _decode_envelope(chunk: bytes | memoryview) -> SealedEnvelope:
    try:
        envelope = msgspec.msgpack.decode(chunk, type=SealedEnvelope)
    except (msgspec.MsgspecError, ValueError, RecursionError):
        envelope = None
    if envelope is None or len(envelope.wrapped) <= WRAP_OVERHEAD_BYTES:
        raise WireError("it was altered on its way", "wrong_seal")
    return envelope

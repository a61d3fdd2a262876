"""Copies of a Save that leave out part of the state (Machine.copied), and travel as their difference to the buddy's last copy (ADR 40). Pure."""

from __future__ import annotations

import zlib
from typing import Final

from msgspec.structs import replace

from fog_common.errors import WireError
from fog_common.runtime.checkpoints import record as checkpoints
from fog_common.runtime.checkpoints.record import Record
from fog_common.runtime.effects import Replica
from fog_common.runtime.machine import Blob

NO_BASE: Final = "no_base"
"""Reason of a buddy that cannot read a difference; it gets the copy whole."""
MOST_BYTES: Final = 1 << 20
"""Of a record that travels as a difference."""


def copy_of(record: Record) -> Record:
    """The Save as its buddy keeps it."""
    if not record.lean:
        return record
    return replace(record, machine=record.lean, lean=b"", local=(), blobs=tuple(blob for blob in record.blobs if blob not in record.local))


def letter_of(copy: Record, base: Record | None) -> tuple[Replica, tuple[Blob, ...]]:
    """The message for a buddy that keeps `base`, and the blobs that travel with it."""
    if base is None or copy.lean is None or len(content := checkpoints.encode(copy)) > MOST_BYTES:
        return Replica(copy), copy.blobs
    packer, there = zlib.compressobj(zdict=_dictionary(base)), set(base.blobs)
    named = Record(copy.task, copy.role, copy.label, 0.0, b"", b"", b"", ())
    return Replica(named, base=base.label, packed=packer.compress(content) + packer.flush()), tuple(blob for blob in copy.blobs if blob not in there)


def unpacked(replica: Replica, base: Record) -> Record:
    """The copy in a difference. WireError if it was made from another base, or is not a record of its task and label."""
    unpacker = zlib.decompressobj(zdict=_dictionary(base))
    try:
        record = checkpoints.decode(unpacker.decompress(replica.packed, MOST_BYTES))
    except zlib.error as error:
        raise WireError(f"replica of {base.task}: {error}") from None
    if not unpacker.eof or (record.task, record.label) != (replica.record.task, replica.record.label):
        raise WireError(f"replica of {base.task}: it is truncated, or belongs to another checkpoint")
    return record


def _dictionary(base: Record) -> bytes:
    """Without the format version, which a node of version 2 drops from its copy."""
    return checkpoints.encode(replace(base, format=0))

"""Copies of a Save that leave out part of the state (Machine.state_for_replica), and travel as their difference to the buddy's last copy (ADR 40). Pure."""

from __future__ import annotations

import zlib
from typing import Final

from msgspec.structs import replace

from fog_common.errors import WireError
from fog_common.runtime.checkpoints import record as checkpoints
from fog_common.runtime.checkpoints.record import CheckpointRecord
from fog_common.runtime.effects import Replica
from fog_common.runtime.machine import Blob

NO_BASE: Final = "no_base"
"""Reason of a buddy that cannot read a difference; it gets the copy whole."""
MAX_DELTA_RECORD_BYTES: Final = 1 << 20
"""Of a record that travels as a difference."""


def replica_of(record: CheckpointRecord) -> CheckpointRecord:
    """The Save as its buddy keeps it."""
    if not record.replica_machine:
        return record
    return replace(
        record,
        machine=record.replica_machine,
        replica_machine=b"",
        local_only_blobs=(),
        blobs=tuple(blob for blob in record.blobs if blob not in record.local_only_blobs),
    )


def build_replica_message(replica: CheckpointRecord, base: CheckpointRecord | None) -> tuple[Replica, tuple[Blob, ...]]:
    """The message for a buddy that keeps `base`, and the blobs that travel with it."""
    if (
        base is None
        or replica.replica_machine is None
        or len(content := checkpoints.encode(replica)) > MAX_DELTA_RECORD_BYTES
    ):
        return Replica(replica), replica.blobs
    compressor, base_blobs = zlib.compressobj(zdict=_zlib_dictionary(base)), set(base.blobs)
    stub = CheckpointRecord(replica.task, replica.role, replica.label, 0.0, b"", b"", b"", ())
    return Replica(stub, base_label=base.label, delta=compressor.compress(content) + compressor.flush()), tuple(
        blob for blob in replica.blobs if blob not in base_blobs
    )


def apply_delta(replica: Replica, base: CheckpointRecord) -> CheckpointRecord:
    """The copy in a difference. WireError if it was made from another base, or is not a record of its task and label."""
    decompressor = zlib.decompressobj(zdict=_zlib_dictionary(base))
    try:
        record = checkpoints.decode(decompressor.decompress(replica.delta, MAX_DELTA_RECORD_BYTES))
    except zlib.error as error:
        raise WireError(f"replica of {base.task}: {error}") from None
    if not decompressor.eof or (record.task, record.label) != (replica.record.task, replica.record.label):
        raise WireError(f"replica of {base.task}: it is truncated, or belongs to another checkpoint")
    return record


def _zlib_dictionary(base: CheckpointRecord) -> bytes:
    """Without the format version, which a node of version 2 drops from its copy."""
    return checkpoints.encode(replace(base, format=0))

"""Shrinks the replica of a checkpoint, the copy that is sent to another node (its *holder*). Does no I/O.

A task may offer a smaller state for the replica, which the record has in `replica_machine`. Such a replica
travels as a delta against the *base*, the last replica that the holder has confirmed. The record is compressed with the
base as the zlib dictionary, and the blobs that the base already has are not sent. See ADR 40.
"""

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
"""The refusal of a replica holder that cannot apply a delta. It is then sent the full replica."""
MAX_DELTA_RECORD_BYTES: Final = 1 << 20


def replica_of(record: CheckpointRecord) -> CheckpointRecord:
    """Return the checkpoint as its replica holder stores it."""
    # `replica_machine` is None if there is no smaller state, and empty if the record already is such a replica.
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
    """Return the message for a replica holder that has `base`, and the blobs that must travel with it."""
    if base is None or replica.replica_machine is None:
        return Replica(replica), replica.blobs
    content = checkpoints.encode(replica)
    if len(content) > MAX_DELTA_RECORD_BYTES:
        return Replica(replica), replica.blobs
    compressor = zlib.compressobj(zdict=_zlib_dictionary(base))
    delta = compressor.compress(content) + compressor.flush()
    base_blobs = set(base.blobs)
    new_blobs = tuple(blob for blob in replica.blobs if blob not in base_blobs)
    # The stub only identifies the checkpoint. Its content is in the delta.
    stub = CheckpointRecord(replica.task, replica.role, replica.label, 0.0, b"", b"", b"", ())
    return Replica(stub, base_label=base.label, delta=delta), new_blobs


def apply_delta(replica: Replica, base: CheckpointRecord) -> CheckpointRecord:
    """Reconstruct a replica from its delta.

    Raises:
        WireError: The delta was made from another base, or is not a record of the stated task and label.
    """
    decompressor = zlib.decompressobj(zdict=_zlib_dictionary(base))
    try:
        record = checkpoints.decode(decompressor.decompress(replica.delta, MAX_DELTA_RECORD_BYTES))
    except zlib.error as error:
        raise WireError(f"replica of {base.task}: {error}") from None
    if not decompressor.eof or (record.task, record.label) != (replica.record.task, replica.record.label):
        raise WireError(f"replica of {base.task}: it is truncated, or belongs to another checkpoint")
    return record


def _zlib_dictionary(base: CheckpointRecord) -> bytes:
    """Encode the base without its `format` field, so that both nodes get the same dictionary.

    A node that still uses checkpoint format 2 drops that field from the replicas that it stores.
    """
    return checkpoints.encode(replace(base, format=0))

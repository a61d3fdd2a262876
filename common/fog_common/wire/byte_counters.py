"""Counters of the bytes that a process sends, broken down by plane (the kind of route) and by purpose.

The worker processes that run a job count these bytes, and report them to the coordinator.
"""

from __future__ import annotations

from typing import Final, Literal, get_args

import msgspec
from msgspec import Struct

from fog_common.wire.types import MAX_SAFE_INTEGER, NonNegativeInt

ByteUse = Literal["payload", "joiners", "headers", "acks", "copies", "result"]
"""The purpose of a byte that a worker sends.

`payload` is the tensors that tasks exchange, and `joiners` the full models for tasks that join a compressed job late or
fall behind. `copies` are checkpoints sent to other nodes, and `result` is the final model with the history.
"""
SENT_COUNTER_BY_USE: Final[dict[ByteUse, str]] = {use: f"sent_{use}" for use in get_args(ByteUse)}
"""Maps each use to the name of the worker's counter for it."""
DISK_WRITTEN_COUNTER: Final = "disk_written_bytes"
"""The counter, of a worker and of its node, for the bytes of checkpoints, replicas and queued updates written to disk.
"""
CHECKPOINT_BYTES_COUNTER: Final = "saved_bytes"
"""The worker's counter for the bytes of its checkpoints and of the replicas that it holds."""


class BytesByPlane(Struct, frozen=True):
    """The payload bytes since the process started, by plane.

    A plane is a kind of route. `up` and `down` run towards and away from the cloud, `d2d` (device to device) stays
    within a local network, `cast` is for broadcasts, and `ctl` is for control messages.
    """

    up: NonNegativeInt = 0
    down: NonNegativeInt = 0
    d2d: NonNegativeInt = 0
    cast: NonNegativeInt = 0
    ctl: NonNegativeInt = 0

    @property
    def payload(self) -> int:
        """The bytes that tasks have exchanged, which is all planes except control."""
        return self.up + self.down + self.d2d + self.cast

    @property
    def payload_and_control_bytes(self) -> int:
        """Bytes of all planes, control included."""
        return self.payload + self.ctl

    def __add__(self, other: BytesByPlane) -> BytesByPlane:
        pairs = zip(msgspec.structs.astuple(self), msgspec.structs.astuple(other), strict=True)
        # The cap is the largest value that NonNegativeInt accepts when the sum is decoded.
        return BytesByPlane(*(min(left + right, MAX_SAFE_INTEGER) for left, right in pairs))

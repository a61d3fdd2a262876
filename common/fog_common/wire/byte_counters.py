"""Bytes by the plane on which they travel, and by their use."""

from __future__ import annotations

from typing import Final, Literal, get_args

import msgspec
from msgspec import Struct

from fog_common.wire.types import MAX_SAFE_INTEGER, NonNegativeInt

ByteUse = Literal["payload", "joiners", "headers", "acks", "copies", "result"]
"""Each byte that a worker sends has one use; `fog_common.wire.api.jobs.BytesByUse` explains them."""
SENT_COUNTER_BY_USE: Final[dict[ByteUse, str]] = {use: f"sent_{use}" for use in get_args(ByteUse)}
"""Use -> the worker's counter of its bytes."""
DISK_WRITTEN_COUNTER: Final = "disk_written_bytes"
"""Counter of a worker and of its node: bytes of checkpoints, replicas and waiting updates that went into files."""
CHECKPOINT_BYTES_COUNTER: Final = "saved_bytes"
"""The worker's counter of the bytes of its Saves, and of the copies that it keeps."""


class BytesByPlane(Struct, frozen=True):
    """Payload bytes by plane since the process began."""

    up: NonNegativeInt = 0
    down: NonNegativeInt = 0
    d2d: NonNegativeInt = 0
    cast: NonNegativeInt = 0
    ctl: NonNegativeInt = 0

    @property
    def payload(self) -> int:
        """Bytes of what tasks say to each other: all planes without control."""
        return self.up + self.down + self.d2d + self.cast

    @property
    def with_control(self) -> int:
        """Bytes of all planes, control included."""
        return self.payload + self.ctl

    def __add__(self, other: BytesByPlane) -> BytesByPlane:
        pairs = zip(msgspec.structs.astuple(self), msgspec.structs.astuple(other), strict=True)
        return BytesByPlane(*(min(left + right, MAX_SAFE_INTEGER) for left, right in pairs))

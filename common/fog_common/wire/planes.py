"""Bytes by the plane on which they travel."""

from __future__ import annotations

import msgspec
from msgspec import Struct

from fog_common.wire.types import LARGEST, Whole


class Planes(Struct, frozen=True):
    """Payload bytes by plane since the process began."""

    up: Whole = 0
    down: Whole = 0
    d2d: Whole = 0
    cast: Whole = 0
    ctl: Whole = 0

    @property
    def payload(self) -> int:
        """Bytes of what tasks say to each other: all planes without control."""
        return self.up + self.down + self.d2d + self.cast

    @property
    def with_control(self) -> int:
        """Bytes of all planes, control included."""
        return self.payload + self.ctl

    def __add__(self, other: Planes) -> Planes:
        pairs = zip(msgspec.structs.astuple(self), msgspec.structs.astuple(other), strict=True)
        return Planes(*(min(one + more, LARGEST) for one, more in pairs))

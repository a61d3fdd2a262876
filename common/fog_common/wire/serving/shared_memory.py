"""Adds up the memory of the jobs on one node, some of which run in its shared process (ADR 102)."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import NamedTuple

from fog_common.wire.types import FleetItemsBy, NonNegativeInt, ShortStr

SharedParts = FleetItemsBy[ShortStr, NonNegativeInt]
"""The bytes of each thing that a job has in common with the others that name it, such as the interpreter."""


class MemoryNeed(NamedTuple):
    alone_bytes: int
    """What the job needs if it is the only one on the node, including the `shared` parts."""
    shared: Mapping[str, int] = {}


def joint_bytes(needs: Iterable[MemoryNeed]) -> int:
    """Return what these jobs need together. Of the parts with one name, only the largest counts."""
    own_bytes = 0
    largest: dict[str, int] = {}
    for need in needs:
        own_bytes += max(0, need.alone_bytes - sum(need.shared.values()))
        for name, size_bytes in need.shared.items():
            largest[name] = max(largest.get(name, 0), size_bytes)
    return own_bytes + sum(largest.values())

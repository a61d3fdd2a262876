"""The configuration section `policy.record`, in which the node's owner allows operators to record sources."""

from __future__ import annotations

from typing import Annotated, Final

from msgspec import Meta

from fog_common.ids import Id
from fog_common.wire.types import StrictStruct

DISK_RESERVE_BYTES: Final = 200_000_000
"""The free space that recordings leave for checkpoints, models and the system."""


class RecordPolicy(StrictStruct):
    sources: tuple[Id, ...] = ()
    """The sources that `fogctl watch` and `fogctl data record` may record on this node. Removing one ends its recordings."""
    max_mb: Annotated[float, Meta(ge=0.01, le=10_000_000)] = 1000.0
    """The size of all recordings of this node together, in MB. A recording ends when they reach it, or when only 200 MB
    of the disk are free. The learning periods of `fogctl watch` take up to half as much again.
    """

    def refusal(self, source: str) -> str | None:
        """Return why the source may not be recorded, or None if it may."""
        if source in self.sources:
            return None
        allowed = ", ".join((*self.sources, source))
        return (
            f"the node's owner has not allowed recording {source}; add `record: {{sources: [{allowed}]}}` "
            "under `policy` in its agent's configuration, and restart the agent"
        )

"""What an agent hands to the child process that measures a data set."""

from __future__ import annotations

from msgspec import Struct

from fog_common.identity.config import IdentityConfig
from fog_common.wire.data_stats import StatsQuery


class StatsOrder(Struct, frozen=True):
    node: str
    query: StatsQuery
    path: str
    """Of the data set."""
    withhold_classes: bool = False
    identity: IdentityConfig | None = None

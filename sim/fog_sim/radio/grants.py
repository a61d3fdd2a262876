"""The interface between a simulated base station and its link mode, the policy for which nodes may send in a round.

The suffixes are units: `_s` seconds, `_j` joules, `_w` watts and `_m` metres.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

from msgspec import Struct, field


class GrantCandidate(Struct, frozen=True, kw_only=True):
    """A node of the cell that could train in a round, with estimates made before that round."""

    slot: int
    node: str
    rows: int
    """The number of its training examples."""
    distance_m: float
    bytes: int
    """The size of its update, including headers."""
    train_s: float
    train_j: float
    down_s: float
    """Seconds to receive the round's model if it had the whole downlink."""


class Grant(Struct, frozen=True, kw_only=True):
    """A node's permission to send a number of bytes in a round, on one resource block and at a given power."""

    slot: int
    block: int
    power_w: float
    bytes: int
    bytes_s: float
    error_probability: float = field(default=0.0, name="error")
    """The probability that the update is corrupted in transit."""
    garbled: bool = False
    """Whether the update will be corrupted, drawn with that probability."""


class LinkMode(Protocol):
    """A policy for how a cell carries the updates of a round."""

    idle_s: float
    """The duration of a round in which no node may send."""

    def grants(self, round_number: int, candidates: Sequence[GrantCandidate]) -> list[Grant]:
        """Return the grants for a round. A node without a grant takes no part in it.

        This can be called again for the same round, after a fault or to replace nodes that dropped out.
        """
        ...

"""The question that a base station puts to its link mode in each round, and the answer."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

from msgspec import Struct, field


class GrantCandidate(Struct, frozen=True, kw_only=True):
    """A node of the cell that could train in a round. Its figures are estimates from before the round."""

    slot: int
    node: str
    rows: int
    distance_m: float
    bytes: int
    """Of its update, with headers."""
    train_s: float
    train_j: float
    down_s: float
    """Seconds to receive the round's model if it had the whole downlink."""


class Grant(Struct, frozen=True, kw_only=True):
    """The right to send so many bytes in a round."""

    slot: int
    block: int
    power_w: float
    bytes: int
    bytes_s: float
    error_probability: float = field(default=0.0, name="error")
    """Chance that the update is garbled."""
    garbled: bool = False
    """The draw by that chance."""


class LinkMode(Protocol):
    """The way in which a cell carries the updates of a round."""

    idle_s: float
    """Seconds of a round in which no node may send."""

    def grants(self, round_number: int, candidates: Sequence[GrantCandidate]) -> list[Grant]:
        """A node without a grant takes no part in round `round_number`. A round is asked for again after a fault, and for substitutes."""
        ...

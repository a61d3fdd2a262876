"""The coordinator's replies about jobs in which data rows arrive during training and may move between nodes.

In such a job, a planner decides whether a node trains on a row, sends it to another node or discards it, whichever is
cheapest. The replies hold the planner's inputs, and the planned and measured costs.
"""

from __future__ import annotations

from msgspec import Struct

from fog_common.wire.data.consent import SharingNode
from fog_common.wire.facts import NodeLink


class RowNodeProfile(Struct, frozen=True, kw_only=True):
    """A node with data, as the planner of row movement sees it before the job begins."""

    sharer: SharingNode
    """The node, and its restrictions on sending and receiving rows."""
    row_s: float
    """Seconds to process a row."""
    row_bytes: float
    link: NodeLink
    """The speed and energy costs of the node's connection to its broker."""
    guessed: tuple[str, ...] = ()
    """The properties that were guessed, because they have not been measured yet."""


class RowCosts(Struct, frozen=True, kw_only=True):
    """The costs of handling rows, in the unit in which the job prices them. That is seconds by default."""

    processing: float
    sending: float
    discarding: float

    @property
    def total(self) -> float:
        return self.processing + self.sending + self.discarding


class RowFlow(Struct, frozen=True, kw_only=True):
    """The number of rows that one node has sent to another."""

    sender: str
    receiver: str
    rows: int


class RowMovementReport(Struct, frozen=True, kw_only=True):
    """The movement of rows over all closed rounds."""

    flows: tuple[RowFlow, ...]
    """The largest first."""
    sent: int
    discarded: int
    measured: RowCosts
    since: int | None
    """The second round with a plan, or null if there is none. In the first, some nodes may not have had it yet."""
    planned: RowCosts | None
    """The planned costs of the rounds from `since` on."""
    measured_since: RowCosts | None
    """The measured costs of the same rounds."""

"""Replies about rows that arrive during a job and move between its nodes: the facts for a plan, and what was measured beside it."""

from __future__ import annotations

from msgspec import Struct

from fog_common.wire.data.consent import SharingNode
from fog_common.wire.facts import NodeLink


class RowNodeProfile(Struct, frozen=True, kw_only=True):
    """A node with data as a plan for rows sees it before the job begins."""

    sharer: SharingNode
    row_s: float
    """Seconds to process a row."""
    row_bytes: float
    link: NodeLink
    guessed: tuple[str, ...] = ()
    """Figures that nobody has measured yet."""


class RowCosts(Struct, frozen=True, kw_only=True):
    """In the unit of the job's prices, which are seconds unless the job says otherwise."""

    processing: float
    sending: float
    discarding: float

    @property
    def total(self) -> float:
        return self.processing + self.sending + self.discarding


class RowFlow(Struct, frozen=True, kw_only=True):
    sender: str
    """Node."""
    receiver: str
    rows: int


class RowMovementReport(Struct, frozen=True, kw_only=True):
    """Over all closed rounds."""

    flows: tuple[RowFlow, ...]
    """The largest first."""
    sent: int
    discarded: int
    measured: RowCosts
    since: int | None
    """First round that was wholly planned; null without any."""
    planned: RowCosts | None
    """Of the rounds from `since` on."""
    measured_since: RowCosts | None
    """Of the same rounds."""

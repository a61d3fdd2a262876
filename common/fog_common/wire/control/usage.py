"""Bytes and joules of a worker by round, as reports carry them (ADR 19).

Marks are sums since the worker began, and each is sent once. A lost report therefore loses the borders between some rounds, and no byte.
"""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, Struct
from msgspec.structs import replace

from fog_common.wire.types import FEW, Amount, Whole


class Mark(Struct, frozen=True, array_like=True, gc=False):
    """Sums of a worker up to the end of its stay in a round."""

    round: Whole
    sent_bytes: Whole
    joules: Amount
    """Modelled joules of training."""


class Usage(Struct, frozen=True, array_like=True):
    """Marks since the last report; the last mark is that of the present round, so far."""

    marks: Annotated[tuple[Mark, ...], Meta(max_length=FEW)] = ()
    """(): no task has run yet."""
    first: Whole = 0
    """Number of this worker's marks before these."""
    preparing_j: Amount = 0.0
    """Modelled joules of the worker before its first task ran."""
    training_j: Amount = 0.0
    """Modelled joules since then, including those of received bytes that belong to no round yet."""

    def after(self, earlier: Usage) -> Usage:
        """This report with the marks of the one before it, which was not passed on."""
        return replace(self, marks=(*earlier.marks[:-1], *self.marks), first=self.first - len(earlier.marks[:-1])).newest(FEW)

    def newest(self, count: int) -> Usage:
        """This report with at most `count` marks."""
        left_out = len(self.marks) - count
        return replace(self, marks=self.marks[left_out:], first=self.first + left_out) if left_out > 0 else self

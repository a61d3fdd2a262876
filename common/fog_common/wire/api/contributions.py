"""What each node has added to a job's model, beside what it has spent."""

from __future__ import annotations

from msgspec import Struct


class NodeContribution(Struct, frozen=True, kw_only=True):
    node: str
    gain: float
    """Sum over the valued rounds, in the metric's unit. It is positive if the node has made the model better."""
    share: float | None
    """Of the sum of all positive gains; null if there is none."""
    rounds: int
    """Valued rounds that had its update."""
    pooled_rounds: int
    """Those of them in which the root saw only its cluster, whose value the members share by their examples."""
    sent_bytes: int
    received_bytes: int
    joules: float | None
    """Of all its tasks in the job, with idle power and preparation."""


class ContributionReport(Struct, frozen=True, kw_only=True):
    by: str
    metric: str
    """Its title."""
    nodes: tuple[NodeContribution, ...]
    """The largest gain first; empty until a round is valued."""

"""The coordinator's report on how much each node has improved a job's model, and what the node has spent on that."""

from __future__ import annotations

from msgspec import Struct


class NodeContribution(Struct, frozen=True, kw_only=True):
    node: str
    gain: float
    """The node's gain in the metric's unit, summed over the rounds in which contributions were measured. It is positive
    if the node has improved the model.
    """
    share: float | None
    """The node's gain divided by the sum of all positive gains, or null if there are none. It can be negative."""
    rounds: int
    """The number of measured rounds that included the node's update."""
    pooled_rounds: int
    """How many of those rounds measured only the node's cluster, a group whose updates arrive already averaged. Its
    members then share the gain in proportion to their examples.
    """
    sent_bytes: int
    received_bytes: int
    joules: float | None
    """The energy of all the node's tasks in the job, including idle power and what it spent before they ran."""


class ContributionReport(Struct, frozen=True, kw_only=True):
    by: str
    """The rule that attributes a round's gain to the nodes: `shapley` or `leave_one_out`."""
    metric: str
    """The title of the metric."""
    nodes: tuple[NodeContribution, ...]
    """The nodes, with the largest gain first. It is empty until a round has been measured."""

"""The job file's key `contributions`, which makes the server measure how much each node's update improves the model.

A round's gain is the improvement of a metric over that round. The docstrings of the fields are shown to users in the
reference.
"""

from __future__ import annotations

from typing import Annotated, Literal

from msgspec import Meta

from fog_common.wire.types import StrictStruct

ContributionRule = Literal["shapley", "leave_one_out"]


class Contributions(StrictStruct):
    by: ContributionRule = "shapley"
    """`shapley` is a node's mean gain over the orders in which the updates could be added, so the values add up to the
    round's gain. If the nodes' data differ, it can reward a node that does not train. `leave_one_out` is what the
    round's model loses without the node. It is cheaper and exposes such a node, but values nodes with similar data near
    zero.
    """
    permutations: Annotated[int, Meta(ge=2, le=10_000)] = 16
    """For `shapley`, the number of orders that are sampled. Each costs up to one evaluation for each node. If
    evaluating all subsets of the nodes costs no more, the values are exact.
    """
    every: Annotated[int, Meta(ge=1)] = 1
    """The number of rounds between valuations, which begin with the first round."""
    metric: str | None = None
    """The metric whose gain is divided: `loss`, or one of the job's metrics, such as `accuracy`. If it is left out, it
    is the first of `learner.metrics`, or else the evaluation loss.
    """

    def max_evaluations(self, updates: int) -> int:
        """Return the most evaluations that it takes to value this number of updates."""
        if self.by == "leave_one_out":
            return updates + 2
        subset_count = 1 << updates
        # Each sampled order costs at most one evaluation per update, and each update is also evaluated alone.
        return min(subset_count, (self.permutations + 1) * updates)

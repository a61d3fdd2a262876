"""Limits the fraction of a securely aggregated sum that may come from a single node.

The nodes, or members, mask their updates in groups, and each group's sum can be unmasked. A sum weights updates by
their training rows, so it barely hides the update of a node that has most of its group's rows. A node's owner can limit
that fraction in the node's policy, its local privacy settings. "Share" here means this fraction, not a secret share.
"""

from __future__ import annotations

from collections.abc import Iterable
from math import ceil

from fog_learning.job.privacy import MAX_GROUP_SIZE


def group_count(members: int) -> int:
    """Return the number of groups into which this many members are divided."""
    return ceil(members / MAX_GROUP_SIZE)


def max_row_share(rows: int, other_rows: Iterable[int], threshold: int) -> float:
    """Return a member's largest share of the rows in any sum that its group can unmask.

    A sum can be unmasked without this member's consent as long as it has `threshold` members. So the worst case is a
    sum of this member and the `threshold` - 1 others with the fewest rows.
    """
    return rows / max(1, rows + sum(sorted(other_rows)[: threshold - 1]))


def row_share_refusal(share: float, limit: float) -> str | None:
    """Return why a node sends no update if its `max_row_share` exceeds its policy's limit, and otherwise None."""
    if share <= limit:
        return None
    return (
        f"a sum could have {100 * share:.3g}% of its rows from this node, "
        f"and its policy.secure_aggregation.max_row_share allows {100 * limit:.3g}%; "
        "add nodes with as many rows to its group, or leave it out"
    )

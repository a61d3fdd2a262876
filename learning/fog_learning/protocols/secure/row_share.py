"""How much of a group's sum comes from one node. A sum weighs updates by rows, so it hardly hides that of a node with most of them. Pure."""

from __future__ import annotations

from collections.abc import Iterable
from math import ceil

from fog_learning.job.privacy import MAX_GROUP_SIZE


def group_count(members: int) -> int:
    """Return into how many groups a head divides so many members."""
    return ceil(members / MAX_GROUP_SIZE)


def max_row_share(rows: int, other_rows: Iterable[int], threshold: int) -> float:
    """Return a member's largest share of the rows in any sum that its group can open.

    Any `threshold` members can open a sum without its consent, so this is its share among itself and the smallest of the others.
    """
    return rows / max(1, rows + sum(sorted(other_rows)[: threshold - 1]))


def row_share_refusal(share: float, limit: float) -> str | None:
    """Return why a node with this `max_row_share` and this limit in its policy sends no update; None if it does."""
    if share <= limit:
        return None
    return (
        f"a sum could have {100 * share:.3g}% of its rows from this node, and its policy.secure_aggregation.max_row_share allows {100 * limit:.3g}%; "
        "add nodes with as many rows to its group, or leave it out"
    )

"""Chooses the metrics that a secure sum may include, so that none can be traced to fewer than MIN_GROUP_SIZE members.

The members are divided into groups, and the masks cancel within each group, so an aggregator that records the masked
updates can unmask each group's sum separately. The rules therefore apply to each group.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Final, NamedTuple

from fog_common.wire.types import MAX_ITEMS
from fog_learning.core.evaluation.baselines import CLASS_SHARE_PREFIX
from fog_learning.core.evaluation.box_histograms import BOXES_PREFIX
from fog_learning.job.privacy import MIN_GROUP_SIZE

TRAINING_PREFIX, EVALUATION_PREFIX = "t:", "e:"
"""Prefixes that tell a member's training metrics from its evaluation metrics."""
CLASS_TABLES: Final = frozenset({"confusion", "classes"})
"""The names of the two tables of per-class counts: the confusion matrix, and the totals by class."""


def is_by_class(name: str) -> bool:
    """Whether a masked metric tells how many examples a class has: a table of counts, or the share of one class."""
    return name in CLASS_TABLES or name.startswith((BOXES_PREFIX, EVALUATION_PREFIX + CLASS_SHARE_PREFIX))


class Contributor(NamedTuple):
    """What the aggregator knows about the metrics of one member."""

    metrics: frozenset[str]
    """The metrics to which the member adds a value."""
    classes: frozenset[int] = frozenset()
    """The classes that it is publicly known to have. If this is empty, it may have any."""

    @property
    def evaluates(self) -> bool:
        return any(not name.startswith(TRAINING_PREFIX) for name in self.metrics)


def safe_metrics(groups: Sequence[Sequence[Contributor]]) -> tuple[str, ...]:
    """Return the metrics whose sums over exactly these members may be revealed, the most common first.

    The result is cut to MAX_ITEMS, the longest list that a message may hold.
    """
    by_group = [Counter(name for member in group for name in sorted(member.metrics)) for group in groups]
    rare = {name for counts in by_group for name, count in counts.items() if count < MIN_GROUP_SIZE}
    total_counts = sum(by_group, Counter[str]())
    by_class = frozenset(filter(is_by_class, total_counts))
    if not all(_hides_class_counts(group, by_class - rare) for group in groups):
        rare |= by_class
    return tuple(name for name, _ in total_counts.most_common() if name not in rare)[:MAX_ITEMS]


def _hides_class_counts(group: Sequence[Contributor], tables: frozenset[str]) -> bool:
    """Whether the group's per-class counts would reveal nothing about too small a set of members.

    A table is included in full or not at all, because the overall accuracy would give away a missing member or class.
    """
    evaluators = [member for member in group if member.evaluates]
    if not all(member.metrics & tables for member in evaluators):
        return False
    holders_by_class = Counter(label for member in evaluators for label in member.classes)
    # A member that has not declared its classes may have any of them, so it counts as a holder of each.
    undeclared_count = sum(not member.classes for member in evaluators)
    return all(count + undeclared_count >= MIN_GROUP_SIZE for count in holders_by_class.values())

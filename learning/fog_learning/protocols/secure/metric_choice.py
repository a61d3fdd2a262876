"""Which metrics a sum may hold, so that none can be traced to fewer than MIN_GROUP_SIZE members. Pure.

The masks cancel within each group, so a head that records the masked updates can open each group's sum alone. The rules therefore count by group.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Final, NamedTuple

from fog_common.wire.types import MAX_ITEMS
from fog_learning.job.privacy import MIN_GROUP_SIZE

TRAINING_PREFIX, EVALUATION_PREFIX = "t:", "e:"
"""Prefixes of the names that a member announces."""
CLASS_TABLES: Final = frozenset({"confusion", "classes"})
"""The names of the two forms of counts by class."""


class Contributor(NamedTuple):
    metrics: frozenset[str]
    """Those to which the member adds a value."""
    classes: frozenset[int] = frozenset()
    """Those that it is publicly known to have. If there are none, it may have any."""

    @property
    def evaluates(self) -> bool:
        return any(not name.startswith(TRAINING_PREFIX) for name in self.metrics)


def safe_metrics(groups: Sequence[Sequence[Contributor]]) -> tuple[str, ...]:
    """Return the metrics whose sums over exactly these members may be opened, the most common first."""
    by_group = [Counter(name for member in group for name in sorted(member.metrics)) for group in groups]
    rare = {name for counts in by_group for name, count in counts.items() if count < MIN_GROUP_SIZE}
    if not all(_hides_class_counts(group, CLASS_TABLES - rare) for group in groups):
        rare |= CLASS_TABLES
    return tuple(name for name, _ in sum(by_group, Counter[str]()).most_common() if name not in rare)[:MAX_ITEMS]


def _hides_class_counts(group: Sequence[Contributor], tables: frozenset[str]) -> bool:
    """A table is left out whole, because the accuracy of all would give away a part that is missing, whether a member's or a class's."""
    evaluators = [member for member in group if member.evaluates]
    if not all(member.metrics & tables for member in evaluators):
        return False
    holders_by_class = Counter(label for member in evaluators for label in member.classes)
    undeclared_count = sum(not member.classes for member in evaluators)
    return all(count + undeclared_count >= MIN_GROUP_SIZE for count in holders_by_class.values())

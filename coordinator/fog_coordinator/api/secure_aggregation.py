"""The problems of a job that secure aggregation causes or leaves open, each as a sentence with its remedy. Pure."""

from __future__ import annotations

from typing import Final

from msgspec import UNSET

from fog_common.errors import ConfigError
from fog_common.wire.text import listed
from fog_coordinator.preflight.privacy import group_size, summing_clusters
from fog_coordinator.state.jobs.job_table import Entry
from fog_learning.core.evaluation_sums import credible
from fog_learning.core.method import evaluated_by
from fog_learning.job.privacy import SMALLEST_GROUP
from fog_learning.protocols.secure.channel import CUT

EXPOSED_SHARE: Final = 0.4
"""A sum closely follows the update of a node with more than this share of its rows (docs/results/privacy.md)."""
METRIC_RULE: Final = (
    f"secure aggregation hides a metric unless {SMALLEST_GROUP} nodes of each group contribute to it, and class counts unless all nodes send them "
    f"and each class is on {SMALLEST_GROUP}"
)


def secure_aggregation_problems(entry: Entry) -> list[str]:
    """Return [] for a job without secure aggregation, and for one that has not begun."""
    try:
        secure = entry.file.privacy.secure
    except ConfigError:  # an ended job of another version
        return []
    if secure is None or entry.job.started_at is None:
        return []
    return [*_cut_changes(entry, secure.bound), *_exposed_nodes(entry), *_hidden_metrics(entry)]


def _cut_changes(entry: Entry, bound: float) -> list[str]:
    if CUT not in entry.history.names:
        return []
    counts = [count for item in entry.history.rounds.values() if credible(count := item.record.numbers.get(CUT, 0.0), 1.0)]
    if not counts:
        return []
    return [
        f"privacy.secure_aggregation.bound: {sum(counts):.0f} changes of weights in {len(counts)} of {entry.history.newest} rounds were cut to "
        f"{bound:g}, so the model differs from that of plain averaging; raise the bound, or lower the learning rate if training diverges"
    ]


def _exposed_nodes(entry: Entry) -> list[str]:
    exposed = []
    for cluster in summing_clusters(entry.job).values():
        rows = sorted(seat.examples for seat in cluster)
        size = group_size(entry.file, len(rows))
        if not rows[0] or size < SMALLEST_GROUP:  # a node has not told its rows yet
            continue
        # The size - 1 others in a typical group lie at even steps through the sorted rows. If the cluster is one group, these are all of them.
        steps = [(2 * index + 1) * (len(rows) - 1) // (2 * (size - 1)) for index in range(size - 1)]
        for rank, seat in enumerate(sorted(cluster, key=lambda seat: seat.examples)):
            share = seat.examples / (seat.examples + sum(rows[step + (step >= rank)] for step in steps))
            if share > EXPOSED_SHARE:
                exposed.append(f"{seat.node} ({share:.0%})")
    if not exposed:
        return []
    return [
        f"privacy.secure_aggregation: a sum hardly hides the update of a node with so large a share of its group's rows: {listed(exposed, 8)}; "
        "add nodes with as many rows to the group, give the node fewer rows, or add privacy.dp"
    ]


def _hidden_metrics(entry: Entry) -> list[str]:
    """`absent_metrics` speaks for a Learner."""
    file, history = entry.file, entry.history
    if file.learner is not UNSET or file.evaluation.where != "federated" or history.newest <= min(file.evaluation.every, entry.job.rounds - 1):
        return []
    figures = evaluated_by(file)
    names = [figure.name for figure in (figures if file.evaluation.metrics else figures[:1]) if figure.name not in history.names]
    return [f"evaluation: no round has a value of {listed(names)}: {METRIC_RULE}; use larger groups, or evaluate centrally"] if names else []

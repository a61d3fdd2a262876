"""Describes the problems that secure aggregation causes or leaves open in a job, each as a sentence with a remedy.

The coordinator shows them in the job's status. The nodes under one aggregator (a *cluster*) are divided into *groups*,
and only the sum of each group's updates is revealed. Each record of a job's round history holds its metrics in
`numbers`.
"""

from __future__ import annotations

from typing import Final

from msgspec import UNSET

from fog_common.errors import ConfigError
from fog_common.wire.text import format_list
from fog_coordinator.preflight.privacy import aggregation_clusters, group_size
from fog_coordinator.state.jobs.job_table import JobEntry
from fog_learning.core.evaluation.evaluation_sums import is_number_in_range
from fog_learning.core.method import evaluation_metrics_of
from fog_learning.job.privacy import MIN_GROUP_SIZE
from fog_learning.protocols.secure.channel import CLIPPED_COUNT_METRIC

EXPOSED_SHARE: Final = 0.4
"""A sum closely follows the update of a node with more than this share of its rows (docs/results/privacy.md)."""
METRIC_RULE: Final = (
    f"secure aggregation hides a metric unless {MIN_GROUP_SIZE} nodes of each group contribute to it, "
    f"and class counts unless all nodes send them and each class is on {MIN_GROUP_SIZE}"
)


def secure_aggregation_problems(entry: JobEntry) -> list[str]:
    """Return [] for a job without secure aggregation, and for one that has not begun."""
    try:
        secure = entry.file.privacy.secure
    except ConfigError:  # an ended job whose file this version of the program cannot read
        return []
    if secure is None or entry.job.started_at is None:
        return []
    return [*_clipping_problems(entry, secure.bound), *_exposure_problems(entry), *_hidden_metric_problems(entry)]


def _clipping_problems(entry: JobEntry, bound: float) -> list[str]:
    """Warn if weight changes were clipped to the bound of the secure sum."""
    if CLIPPED_COUNT_METRIC not in entry.history.metric_names:
        return []
    reported_counts = (
        entry.history.metrics_of(number).get(CLIPPED_COUNT_METRIC, 0.0) for number in entry.history.rounds
    )
    counts = [count for count in reported_counts if is_number_in_range(count, 1.0)]  # 1.0 is the minimum
    if not counts:
        return []
    return [
        f"privacy.secure_aggregation.bound: {sum(counts):.0f} changes of weights in {len(counts)} of "
        f"{entry.history.newest_round} rounds were cut to {bound:g}, so the model differs from that of plain "
        "averaging; raise the bound, or lower the learning rate if training diverges"
    ]


def _exposure_problems(entry: JobEntry) -> list[str]:
    """Warn about nodes that hold so many of their group's rows that the sum hardly hides their update."""
    exposed = []
    for cluster in aggregation_clusters(entry.job).values():
        row_counts = sorted(assignment.examples for assignment in cluster)
        size = group_size(entry.file, len(row_counts))
        if not row_counts[0] or size < MIN_GROUP_SIZE:  # a node has not reported its row count yet
            continue
        # Estimate a node's size - 1 fellow group members: cut the other nodes' sorted row counts into that many equal
        # ranges, and take the middle of each. If the cluster is one group, this picks all the other nodes.
        sample_indices = [(2 * index + 1) * (len(row_counts) - 1) // (2 * (size - 1)) for index in range(size - 1)]
        for rank, assignment in enumerate(sorted(cluster, key=lambda assignment: assignment.examples)):
            # The indices count the other nodes only, so those from this node's rank on move up by one.
            other_rows = sum(row_counts[index + 1 if index >= rank else index] for index in sample_indices)
            share = assignment.examples / (assignment.examples + other_rows)
            if share > EXPOSED_SHARE:
                exposed.append(f"{assignment.node} ({share:.0%})")
    if not exposed:
        return []
    return [
        "privacy.secure_aggregation: a sum hardly hides the update of a node "
        f"with so large a share of its group's rows: {format_list(exposed, 8)}; "
        "add nodes with as many rows to the group, give the node fewer rows, or add privacy.dp"
    ]


def _hidden_metric_problems(entry: JobEntry) -> list[str]:
    """Warn about evaluation metrics that no round has, although the first evaluation should have been reported.

    Jobs with a Learner are covered by `primary_metrics.missing_metric_problems`.
    """
    file = entry.file
    history = entry.history
    if (
        file.learner is not UNSET
        or file.evaluation.where != "federated"
        or history.newest_round <= min(file.evaluation.every, entry.job.rounds - 1)
    ):
        return []
    metrics = evaluation_metrics_of(file)
    # If the job names no metrics, only the first of the default ones is expected.
    expected_metrics = metrics if file.evaluation.metrics else metrics[:1]
    names = [metric.name for metric in expected_metrics if metric.name not in history.metric_names]
    if not names:
        return []
    return [
        f"evaluation: no round has a value of {format_list(names)}: {METRIC_RULE}; "
        "use larger groups, or evaluate centrally"
    ]

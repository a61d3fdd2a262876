"""Checks that a job with secure aggregation or differential privacy can start on its nodes. Does no I/O.

The tasks that train form clusters, each aggregated by a cluster head or by the root. Secure aggregation sums the
updates of a cluster in groups, and a node may limit its row share: the fraction of the training rows behind such a sum
that are its own.
"""

from __future__ import annotations

from collections.abc import Iterator
from math import ceil

from fog_common.grouping import grouped
from fog_common.wire.text import format_list
from fog_coordinator.preflight.readiness import wait_reason_of
from fog_coordinator.state.jobs.assignments import Assignment
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.nodes.node_table import NodeTable
from fog_learning.features.secure_aggregation import too_few_nodes_reason
from fog_learning.job.privacy import MIN_GROUP_SIZE
from fog_learning.job.sections import JobFile
from fog_learning.protocols.secure.messages import share_threshold
from fog_learning.protocols.secure.row_share import group_count, max_row_share, row_share_refusal


def privacy_problems(job: Job, file: JobFile, node_table: NodeTable) -> list[str]:
    """Return the reasons why the job cannot start.

    As a side effect, set `job.simulated` if any node derives its secrets from a seed, so that they protect nothing.
    """
    nodes = node_table.known(job.participants())
    job.simulated = any(node.online and node.profile.privacy == "simulated" for node in nodes)
    if not file.privacy.secure:
        return []
    if reason := too_few_nodes_reason(file, len(job.roster)) or _cluster_problem(job, file):
        return [f"privacy.secure_aggregation: {reason}"]
    return list(_row_share_refusals(job, file, node_table))


def aggregation_clusters(job: Job) -> dict[str, list[Assignment]]:
    """Group the data tasks by the task that aggregates their updates."""
    return grouped(
        (assignment.parent or job.root, assignment) for assignment in job.assignments if assignment.slot >= 0
    )


def group_size(file: JobFile, nodes: int) -> int:
    """Return the size of the largest secure-aggregation group in a round of a cluster with `nodes` nodes."""
    members = nodes if file.participation is None else file.participation.sample_size(nodes)
    return ceil(members / group_count(members))


def _row_share_refusals(job: Job, file: JobFile, node_table: NodeTable) -> Iterator[str]:
    """Yield a message for each node that would exceed its `max_row_share` even in the most favourable group.

    Where groups vary between rounds, the node itself decides in each round.
    """
    for cluster in aggregation_clusters(job).values():
        limits = {
            assignment.node: node.profile.max_row_share
            for assignment in cluster
            if (node := node_table.get(assignment.node)) and node.profile.max_row_share
        }
        if not limits:
            continue
        rows = {assignment.node: _example_count(job, assignment, node_table) for assignment in cluster}
        if not all(rows.values()):
            continue
        size = group_size(file, len(cluster))
        for name, limit in limits.items():
            largest_others = sorted((count for other, count in rows.items() if other != name), reverse=True)[: size - 1]
            # The smallest sum that can be unmasked has `share_threshold` members (the threshold of secret sharing).
            row_share = max_row_share(rows[name], largest_others, share_threshold(size))
            if reason := row_share_refusal(row_share, limit):
                yield f"{name}: {reason}"


def _example_count(job: Job, assignment: Assignment, node_table: NodeTable) -> int:
    """Return the number of rows in the task's slot, or 0 until its worker is ready."""
    node = node_table.get(assignment.node)
    if node is None or wait_reason_of(job, node) is not None:
        return 0
    examples = node.workers[job.id].examples
    return 0 if examples is None else examples.rows.get(assignment.slot, 0)


def _cluster_problem(job: Job, file: JobFile) -> str | None:
    """Return why a cluster is too small, or why a setting cannot be combined with masked updates, or None."""
    clusters = {
        head: [assignment.node for assignment in cluster] for head, cluster in aggregation_clusters(job).items()
    }
    # Cluster heads have the binding `tree`. Their layers are numbered from 1, the one directly above the data.
    lowest_heads = {
        assignment.task for assignment in job.assignments if assignment.binding == "tree" and assignment.layer <= 1
    }
    for head, nodes in clusters.items():
        if len(nodes) < MIN_GROUP_SIZE:
            return (
                f"the cluster of {format_list(nodes)} has fewer than the {MIN_GROUP_SIZE} nodes that a sum needs; "
                "add nodes to it, change `topology`, or use fedavg"
            )
        if head in lowest_heads:
            continue
        # The key `compressed` belongs to the method `fog`, and says which of its clusters use `compression`.
        is_compressed = "compressed" in file.method and file.compression
        if is_compressed or (not lowest_heads and file.averaging.rule != "mean"):
            return (
                "`compression` and `aggregation` apply only above the lowest cluster heads, "
                f"and {format_list(nodes, 4)} have none; add a layer to `topology`"
            )
    return None

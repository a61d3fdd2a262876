"""Why a private job cannot begin on the nodes that it was placed on. Pure."""

from __future__ import annotations

from collections.abc import Iterator
from math import ceil

from fog_common.wire.text import listed
from fog_coordinator.preflight.readiness import lacking
from fog_coordinator.state.jobs.assignments import Seat
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.nodes.node_table import Registry
from fog_learning.features.secure_aggregation import too_few_for_a_group
from fog_learning.job.privacy import SMALLEST_GROUP
from fog_learning.job.sections import JobFile
from fog_learning.protocols.secure.messages import threshold
from fog_learning.protocols.secure.row_share import group_count, max_row_share, row_share_refusal


def privacy_problems(job: Job, file: JobFile, registry: Registry) -> list[str]:
    """Also notes whether the nodes are simulated."""
    kinds = {name: node.profile.privacy for name in sorted(job.participants()) if (node := registry.get(name)) is not None and node.online}
    job.simulated = "simulated" in kinds.values()
    if old := [name for name, kind in kinds.items() if not kind]:
        return [
            f"privacy: the agents of {listed(old, 8)} are too old for secure aggregation and differential privacy; upgrade them, or choose other nodes"
        ]
    if not file.privacy.secure:
        return []
    if why := too_few_for_a_group(file, len(job.roster)) or _unfit_cluster(job, file):
        return [f"privacy.secure_aggregation: {why}"]
    return list(_row_share_refusals(job, file, registry))


def summing_clusters(job: Job) -> dict[str, list[Seat]]:
    """Return the tasks with data by their head."""
    clusters: dict[str, list[Seat]] = {}
    for seat in job.seats:
        if seat.slot >= 0:
            clusters.setdefault(seat.parent or job.root, []).append(seat)
    return clusters


def group_size(file: JobFile, nodes: int) -> int:
    """Return the size of the largest group in a round of a cluster with so many nodes."""
    members = nodes if file.participation is None else file.participation.among(nodes)
    return ceil(members / group_count(members))


def _row_share_refusals(job: Job, file: JobFile, registry: Registry) -> Iterator[str]:
    """Name the nodes whose policy would refuse even the most favourable group. Where the groups vary, a node decides in each round."""
    for cluster in summing_clusters(job).values():
        limits = {seat.node: node.profile.max_row_share for seat in cluster if (node := registry.get(seat.node)) and node.profile.max_row_share}
        if not limits or not all((rows := {seat.node: _rows(job, seat, registry) for seat in cluster}).values()):
            continue
        size = group_size(file, len(cluster))
        for name, limit in limits.items():
            largest_others = sorted((count for other, count in rows.items() if other != name), reverse=True)[: size - 1]
            if reason := row_share_refusal(max_row_share(rows[name], largest_others, threshold(size)), limit):
                yield f"{name}: {reason}"


def _rows(job: Job, seat: Seat, registry: Registry) -> int:
    """Return 0 until its worker is ready."""
    node = registry.get(seat.node)
    examples = node.workers[job.id].examples if node is not None and lacking(job, node) is None else None
    return 0 if examples is None else examples.rows.get(seat.slot, 0)


def _unfit_cluster(job: Job, file: JobFile) -> str | None:
    clusters = {head: [seat.node for seat in cluster] for head, cluster in summing_clusters(job).items()}
    lowest = {seat.task for seat in job.seats if seat.bound == "tree" and seat.layer <= 1}
    for head, nodes in clusters.items():
        if len(nodes) < SMALLEST_GROUP:
            return f"the cluster of {listed(nodes)} has fewer than the {SMALLEST_GROUP} nodes that a sum needs; add nodes to it, change `topology`, or use fedavg"
        if head not in lowest and (("compressed" in file.method and file.compression) or (not lowest and file.averaging.rule != "mean")):
            return f"`compression` and `aggregation` apply only above the lowest cluster heads, and {listed(nodes, 4)} have none; add a layer to `topology`"
    return None

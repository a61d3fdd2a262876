"""Why a private job cannot begin on the nodes that it was placed on. Pure."""

from __future__ import annotations

from fog_common.wire.text import listed
from fog_coordinator.state.jobs import Job
from fog_coordinator.state.registry import Registry
from fog_learning.core.job_checks.privacy import too_few_for_a_group
from fog_learning.job.privacy import SMALLEST_GROUP
from fog_learning.job.sections import JobFile


def privacy_problems(job: Job, file: JobFile, registry: Registry) -> list[str]:
    """Also notes whether the nodes are simulated."""
    kinds = {name: node.profile.privacy for name in sorted(job.participants()) if (node := registry.get(name)) is not None and node.online}
    job.simulated = "simulated" in kinds.values()
    if old := [name for name, kind in kinds.items() if not kind]:
        return [
            f"privacy: the agents of {listed(old, 8)} are too old for secure aggregation and differential privacy; upgrade them, or choose other nodes"
        ]
    why = file.privacy.secure and (too_few_for_a_group(file, len(job.roster)) or _unfit_cluster(job, file))
    return [f"privacy.secure_aggregation: {why}"] if why else []


def _unfit_cluster(job: Job, file: JobFile) -> str:
    clusters: dict[str, list[str]] = {}
    for seat in job.seats:
        if seat.slot >= 0:
            clusters.setdefault(seat.parent or job.root, []).append(seat.node)
    lowest = {seat.task for seat in job.seats if seat.bound == "tree" and seat.layer <= 1}
    for head, nodes in clusters.items():
        if len(nodes) < SMALLEST_GROUP:
            return f"the cluster of {listed(nodes)} has fewer than the {SMALLEST_GROUP} nodes that a sum needs; add nodes to it, change `topology`, or use fedavg"
        if head not in lowest and (("compressed" in file.method and file.compression) or (not lowest and file.averaging.rule != "mean")):
            return f"`compression` and `aggregation` apply only above the lowest cluster heads, and {listed(nodes, 4)} have none; add a layer to `topology`"
    return ""

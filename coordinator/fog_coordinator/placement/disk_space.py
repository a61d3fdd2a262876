"""The room on a node's disk that the tasks of a job with a large model need. Pure."""

from __future__ import annotations

from typing import NamedTuple

from fog_common.errors import ConfigError
from fog_coordinator.planning import planner
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.nodes.node import Node
from fog_learning.core.costs.large_models import checkpoint_bytes, large_shared_bytes
from fog_learning.core.registry import method_of
from fog_learning.validation.job_reader import job_from


class DiskRequirement(NamedTuple):
    """Of the root, in bytes."""

    checkpoint_bytes: int = 0
    """Its replica holder needs as much."""
    update_bytes: int = 0
    """Of one round, if all arrive at once."""
    needs_all_updates: bool = False
    """The job's rule needs them together."""


def disk_requirement(job: Job) -> DiskRequirement:
    """Return zeros for a small model, for one whose size is not known yet, and for a root that does not average."""
    cache_key = (job.blocks, len(job.roster))
    if (cached := vars(job).get("disk_requirement")) is None or cached[0] != cache_key:
        cached = vars(job)["disk_requirement"] = cache_key, _compute_requirement(job)
    requirement: DiskRequirement = cached[1]
    return requirement


def _compute_requirement(job: Job) -> DiskRequirement:
    try:
        file = job_from(job.spec)
        if job.root_role != "server" or method_of(file).models_differ:
            return DiskRequirement()
        spec = planner.model_spec_of(file, job.blocks)
        update_bytes = large_shared_bytes(file, spec)
    except ConfigError:
        return DiskRequirement()
    update_bytes, slots = 0 if file.compression else update_bytes, max(1, len(job.roster))
    return DiskRequirement(
        checkpoint_bytes(file, spec),
        update_bytes * (slots if file.participation is None else file.participation.sample_size(slots)),
        not file.averaging.is_streaming,
    )


def free_disk_bytes(node: Node) -> int | None:
    """None if it is unknown. The heartbeat's figure is newer than the profile's."""
    reported_bytes = node.gauges.get("disk_free_bytes", -1.0)
    return int(reported_bytes) if 0 <= reported_bytes < float("inf") else node.profile.disk_free_bytes or None


def root_disk_bytes(node: Node, job: Job) -> int:
    """Return the least that the root needs there. Updates can wait at their senders, unless the rule needs all; then half of the memory helps."""
    requirement = disk_requirement(job)
    if not requirement.needs_all_updates:
        return requirement.checkpoint_bytes
    return requirement.checkpoint_bytes + max(0, requirement.update_bytes - (node.free_bytes or 0) // 2)


def replica_holder_rank(node: Node | None, job: Job) -> int:
    """Return 0 for a good place for replicas, 1 for an SD card or a metered link, 2 for a disk without room."""
    if node is None:
        return 0
    free_bytes = free_disk_bytes(node)
    return (
        2
        if free_bytes is not None and free_bytes < disk_requirement(job).checkpoint_bytes
        else int(node.profile.sd_card or (node.link is not None and node.link.metered))
    )

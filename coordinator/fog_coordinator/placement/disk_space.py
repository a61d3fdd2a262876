"""Estimates the disk space that a job with a large model needs, so that placement avoids nodes that lack it.

Two nodes matter: that of the root, and the replica holder. This module does no I/O.
"""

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
    """The disk space, in bytes, of a job's root: the task that aggregates the updates."""

    checkpoint_bytes: int = 0
    """The space for its checkpoints. Its replica holder needs the same."""
    update_bytes: int = 0
    """The space for one round's updates, if all arrive at once."""
    needs_all_updates: bool = False
    """Whether the aggregation rule needs all updates at the same time."""


def disk_requirement(job: Job) -> DiskRequirement:
    """Return zeros for a small model, for one whose size is not known yet, and for a root that does not average."""
    # The result depends on the model's blocks (groups of layers) as measured, and on the number of data nodes.
    cache_key = (job.blocks, len(job.roster))
    cache = vars(job)  # cached outside the job's fields, so that it is never stored
    requirement: DiskRequirement
    cached_key, requirement = cache.get("disk_requirement", (None, None))
    if cached_key != cache_key:
        requirement = _compute_requirement(job)
        cache["disk_requirement"] = cache_key, requirement
    return requirement


def _compute_requirement(job: Job) -> DiskRequirement:
    try:
        job_file = job_from(job.spec)
        # `models_differ` means that the nodes exchange no weights, so there are none to average.
        if job.root_role != "server" or method_of(job_file).models_differ:
            return DiskRequirement()
        model_spec = planner.model_spec_of(job_file, job.blocks)
        update_bytes = large_shared_bytes(job_file, model_spec)  # the part that is sent, or 0 if it is small
    except ConfigError:
        return DiskRequirement()
    if job_file.compression:
        update_bytes = 0  # compressed updates are not counted
    trainers = max(1, len(job.roster))
    updates_per_round = trainers if job_file.participation is None else job_file.participation.sample_size(trainers)
    needs_all_updates = not job_file.averaging.sums_updates_on_arrival
    return DiskRequirement(checkpoint_bytes(job_file, model_spec), update_bytes * updates_per_round, needs_all_updates)


def free_disk_bytes(node: Node) -> int | None:
    """Return the free disk space from the node's heartbeat, or else from its self-description, or None if unknown."""
    reported_bytes = node.gauges.get("disk_free_bytes", -1.0)
    if 0 <= reported_bytes < float("inf"):
        return int(reported_bytes)
    return node.profile.disk_free_bytes or None


def root_disk_bytes(node: Node, job: Job) -> int:
    """Return the minimum disk space that the root needs on this node.

    Updates can wait at their senders, unless the aggregation rule needs all at once. In that case they may fill half of
    the free memory, and the rest goes to disk.
    """
    requirement = disk_requirement(job)
    if not requirement.needs_all_updates:
        return requirement.checkpoint_bytes
    return requirement.checkpoint_bytes + max(0, requirement.update_bytes - (node.free_bytes or 0) // 2)


def replica_holder_rank(node: Node | None, job: Job) -> int:
    """Rank a node as a replica holder: 0 is good, 1 has an SD card or a metered link, 2 lacks the disk space."""
    if node is None:
        return 0
    free_bytes = free_disk_bytes(node)
    if free_bytes is not None and free_bytes < disk_requirement(job).checkpoint_bytes:
        return 2
    return 1 if node.profile.sd_card or (node.link is not None and node.link.metered) else 0

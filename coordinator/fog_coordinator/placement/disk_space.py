"""The room on a node's disk that the tasks of a job with a large model need. Pure."""

from __future__ import annotations

from typing import NamedTuple

from fog_common.errors import ConfigError
from fog_coordinator.planning import planner
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.nodes.node import Node
from fog_learning.core.costs.large_models import checkpoint_bytes, sent_bytes
from fog_learning.core.registry import method_of
from fog_learning.validation.job_reader import job_from


class DiskNeed(NamedTuple):
    """Of the root, in bytes."""

    checkpoints: int = 0
    """Its replica holder needs as much."""
    updates: int = 0
    """Of one round, if all arrive at once."""
    all_at_once: bool = False
    """The job's rule needs them together."""


def disk_need(job: Job) -> DiskNeed:
    """Return zeros for a small model, for one whose size is not known yet, and for a root that does not average."""
    known = (job.blocks, len(job.roster))
    if (cached := vars(job).get("disk_need")) is None or cached[0] != known:
        cached = vars(job)["disk_need"] = known, _need(job)
    need: DiskNeed = cached[1]
    return need


def _need(job: Job) -> DiskNeed:
    try:
        file = job_from(job.spec)
        if job.root_role != "server" or method_of(file).models_differ:
            return DiskNeed()
        spec = planner.model_of(file, job.blocks)
        size = sent_bytes(file, spec)
    except ConfigError:
        return DiskNeed()
    size, slots = 0 if file.compression else size, max(1, len(job.roster))
    return DiskNeed(
        checkpoint_bytes(file, spec), size * (slots if file.participation is None else file.participation.among(slots)), not file.averaging.streams
    )


def free_disk_bytes(node: Node) -> int | None:
    """None if it is unknown. The heartbeat's figure is newer than the profile's."""
    told = node.gauges.get("disk_free_bytes", -1.0)
    return int(told) if 0 <= told < float("inf") else node.profile.disk_free_bytes or None


def root_bytes(node: Node, job: Job) -> int:
    """Return the least that the root needs there. Updates can wait at their senders, unless the rule needs all; then half of the memory helps."""
    need = disk_need(job)
    if not need.all_at_once:
        return need.checkpoints
    return need.checkpoints + max(0, need.updates - (node.free_bytes or 0) // 2)


def holder_rank(node: Node | None, job: Job) -> int:
    """Return 0 for a good place for replicas, 1 for an SD card or a metered link, 2 for a disk without room."""
    if node is None:
        return 0
    free = free_disk_bytes(node)
    return 2 if free is not None and free < disk_need(job).checkpoints else int(node.profile.sd_card or (node.link is not None and node.link.metered))

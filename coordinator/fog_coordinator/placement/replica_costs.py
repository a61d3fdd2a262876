"""Estimates what the replicas of a cut model cost, and finds the nodes that could take a task over (ADR 8).

This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

from msgspec import UNSET

from fog_common.buffers import is_large
from fog_common.errors import ConfigError
from fog_common.runtime.replicas.pacing import rounds_per_replica
from fog_coordinator.placement.disk_space import free_disk_bytes, replica_holder_rank
from fog_coordinator.placement.eligible import eligible_nodes, may_hold_replicas, needs_of_task
from fog_coordinator.planning import planner
from fog_coordinator.state.jobs.assignments import Assignment
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.nodes.node import Node
from fog_learning.core.costs.demands import value_bytes
from fog_learning.core.costs.large_models import CHECKPOINTS_ON_DISK
from fog_learning.core.costs.segments import replica_copies, state_copies
from fog_learning.core.registry import method_of
from fog_learning.validation.job_reader import job_from

SPARE_TIERS: Final = ("fog", "cloud")
"""The tiers of the nodes that hold replicas for a job in which they have no task."""


class ReplicaCost(NamedTuple):
    """The size of the replicas, beside the bytes of a round: those of one node with data, or all those of a chain."""

    replica_bytes: int
    round_bytes: float
    is_paced: bool

    @property
    def rounds_apart(self) -> int:
        """The rounds between two replicas for a holder with data."""
        return rounds_per_replica(self.replica_bytes, self.round_bytes) if self.is_paced else 1

    @property
    def is_costly(self) -> bool:
        """Whether a replica in every round would burden a board's link or memory, and the job has not asked for it."""
        return self.is_paced and (self.rounds_apart > 1 or is_large(self.replica_bytes))


def replica_cost(job: Job) -> ReplicaCost | None:
    """Return None if the job does not cut its model, or the size of that is not known yet."""
    if not job.cuts_model:
        return None
    cache_key = (job.blocks, len(job.roster), job.planned_settings)
    cache = vars(job)  # cached outside the job's fields, so that it is never stored
    cost: ReplicaCost | None
    cached_key, cost = cache.get("replica_cost", (None, None))
    if cached_key != cache_key:
        cost = _estimate_cost(job)
        cache["replica_cost"] = cache_key, cost
    return cost


def _estimate_cost(job: Job) -> ReplicaCost | None:
    slots = max(1, len(job.roster))
    try:
        file = job_from(job.worker_spec)
        if not planner.can_plan(file, job.blocks) or planner.is_cut_automatic(file):
            return None
        trained_parameters = planner.model_spec_of(file, job.blocks).exchanged
        requirements = planner.requirement_options(file, slots, job.blocks)[0]
    except ConfigError:
        return None
    cycle_bytes = sum(phase.bytes * phase.often for phase in requirements.cycle)
    replica_bytes, round_bytes = requirements.replicas or (
        trained_parameters * value_bytes(file) * (replica_copies(file) if job.is_chain else state_copies(file)),
        cycle_bytes * requirements.cycles * (requirements.chosen or slots) / (1 if job.is_chain else slots),
    )
    return ReplicaCost(
        replica_bytes, round_bytes, file.checkpoint is UNSET and not file.privacy.forbids_repeated_rounds
    )


def has_costly_replicas(job: Job) -> bool:
    """Whether the root's replicas go only to a node that could take over."""
    cost = replica_cost(job)
    return cost is not None and cost.is_costly


def may_need_spare(job: Job) -> bool:
    """Whether the job's replicas are costly, or may turn out to be once a worker has measured its model.

    A chain with stages wants a spare in any case, because the nodes that it has are full.
    """
    if job.is_chain and len(job.assignment_index.stateful) > 1:
        return True
    if replica_cost(job) is not None or not job.cuts_model:
        return has_costly_replicas(job)
    file = job_from(job.worker_spec)
    return method_of(file).paces_replicas(file)


def possible_successors(job: Job, root: Assignment, nodes: Iterable[Node], busy: Mapping[str, str]) -> list[Node]:
    """Return those of the nodes that could run the root, and may hold its replicas until then.

    A node without a task in the job must also be an idle server whose disk and link bear frequent replicas. A
    chain's replicas are rare, so any idle node will do that has room for one of its tasks and no metered link.
    """
    cost = replica_cost(job)
    disk_bytes = CHECKPOINTS_ON_DISK * cost.replica_bytes if cost else 0

    def can_be_spare(node: Node) -> bool:
        # An agent runs one training worker by default, and `busy` does not count the spares of other jobs.
        other_training_jobs = node.workers.keys() - {job.id, *node.reserved_bytes}
        if job.is_chain:
            return not (other_training_jobs or (node.link is not None and node.link.metered))
        return node.profile.tier in SPARE_TIERS and not replica_holder_rank(node, job) and not other_training_jobs

    def is_suitable(node: Node) -> bool:
        free_bytes = free_disk_bytes(node)
        return (
            node.node != root.node
            and (free_bytes is None or free_bytes >= disk_bytes)
            and may_hold_replicas(node, root.role, job)
            and (bool(job.assignment_index.on_node(node.node)) or can_be_spare(node))
        )

    smallest = min(job.assignment_index.stateful, key=job.memory_of, default=root)
    return eligible_nodes(filter(is_suitable, nodes), needs_of_task(job, smallest), job, busy)

"""Chooses, for each task of a job, another node to keep a replica of its checkpoints in case its own node is lost.

This module does no I/O.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Mapping
from functools import cache

from fog_common.grouping import grouped
from fog_common.wire.api.states import OFFLINE
from fog_common.wire.text import format_list
from fog_coordinator.placement.disk_space import replica_holder_rank
from fog_coordinator.placement.eligible import may_hold_replicas, record_refusal, worker_refusal
from fog_coordinator.placement.node_selection import best_node
from fog_coordinator.placement.replica_costs import (
    has_costly_replicas,
    may_need_spare,
    possible_successors,
    replica_cost,
)
from fog_coordinator.state.jobs.assignments import Assignment
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.worker_reports import READY, worker_of
from fog_coordinator.state.nodes.node import Node
from fog_coordinator.state.nodes.node_table import NodeTable
from fog_coordinator.state.timeouts import Rules


def update_replica_holders(
    now: float, job: Job, node_table: NodeTable, rules: Rules, busy: Mapping[str, str]
) -> list[str]:
    """Bring `job.replica_holders` up to date, and return lines for the job's log.

    Once the job has begun, the holders stay as they are while no task runs. A node counts as lost only after it has
    been absent for `rules.move_after_s`.
    """

    def is_running(assignment: Assignment) -> bool:
        return assignment.incarnation > 0 and (
            assignment.gone_since is None or now - assignment.gone_since < rules.move_after_s
        )

    def is_usable(name: str) -> bool:
        return any(
            name in recently_changed or is_running(assignment) for assignment in job.assignment_index.on_node(name)
        )

    def is_spare_usable(name: str) -> bool:
        if (node := node_table.get(name)) is None or node.leaving or name in busy:
            return False
        record_refusal(node, job)
        return not worker_refusal(node, job) and (node.state != OFFLINE or name in recently_changed)

    # A holder that has only just gone or returned is kept for now. `since` is when the node entered its state.
    recently_changed = {
        node.node for node in node_table.known(job.replica_holders.values()) if now - node.since < rules.move_after_s
    }

    def choose() -> dict[str, str]:
        return _choose_holders(
            job,
            node_table,
            busy,
            lambda name: is_usable(name) if job.assignment_index.on_node(name) else is_spare_usable(name),
            _refusing_nodes(job, node_table),
        )

    root = job.root_assignment
    old_holder, old_spare = job.replica_holders.get(job.root, ""), job.spare_node
    if not any(map(is_running, job.assignments)):
        # A spare's worker starts with the others, so that the first rounds do not go without a replica.
        if root is not None and not job.is_in_progress and may_need_spare(job):
            job.replica_holders = choose()
    elif job.is_chain or has_costly_replicas(job):
        holders = choose()
        spare = node_table.get(holders.get(job.root, ""))
        job.starting_spare = spare.node if job.is_chain and spare is not None and _is_starting(job, spare) else ""
        if job.starting_spare:
            holders = _choose_among_tasks(job, node_table, is_usable, _refusing_nodes(job, node_table))
        # The holder of a task that does not run may have the only checkpoint that is left.
        job.replica_holders = holders | {
            task: holder
            for task, holder in job.replica_holders.items()
            if (assignment := job.assignment_of(task)) and not assignment.incarnation and holder != assignment.node
        }
    else:
        job.replica_holders = _choose_among_tasks(job, node_table, is_usable, _refusing_nodes(job, node_table))
    holder = job.replica_holders.get(job.root, "")
    if old_spare and job.spare_node != old_spare:  # it deletes the job's files with its worker
        for labels_by_node in job.checkpoints.values():
            labels_by_node.pop(old_spare, None)
    if root is None or not root.incarnation or (root.has_run and holder == old_holder):
        return []
    return _describe_costly_replicas(job, root, holder)


def _is_starting(job: Job, spare: Node) -> bool:
    """Whether the node has no task, no replicas, and no worker yet that could take them."""
    worker = worker_of(job, spare)
    is_known = job.assignment_index.on_node(spare.node) or spare.node in job.checkpoints.get(job.root, {})
    return not is_known and (worker is None or worker.phase != READY)


def _describe_costly_replicas(job: Job, root: Assignment, holder: str) -> list[str]:
    if (cost := replica_cost(job)) is None or not cost.is_costly:
        return []
    if not holder:
        return [f"{root.task} has no replicas, because no other node could take it over"]
    is_rare = cost.rounds_apart > 1 and (job.is_chain or holder != job.spare_node)
    pace = f", about every {cost.rounds_apart} rounds" if is_rare else ""
    if job.is_chain:
        holders = format_list(sorted(set(job.replica_holders.values())))
        return [f"replicas of {cost.replica_bytes / 1e6:.0f} MB in all go to {holders}{pace}"]
    return [f"{holder} gets the replicas of {root.task}, of {cost.replica_bytes / 1e6:.0f} MB each{pace}"]


def planned_holders(job: Job, node_table: NodeTable, busy: Mapping[str, str]) -> dict[str, str]:
    """Return the replica holders that this placed job would have if it began now."""
    if job.is_chain or has_costly_replicas(job):
        return _choose_holders(job, node_table, busy, lambda name: True, {})
    return _choose_among_tasks(job, node_table, lambda name: True, {})


def _choose_holders(
    job: Job,
    node_table: NodeTable,
    busy: Mapping[str, str],
    is_usable: Callable[[str], bool],
    refusers: Mapping[str, Collection[str]],
) -> dict[str, str]:
    """Choose the holders of a cut model. A chain's replicas go to its spare, or else to each other's disks."""
    root, successor = job.root_assignment, ""
    if root is not None and may_need_spare(job):
        successor = _choose_successor(job, root, node_table, busy, is_usable, refusers.get(job.root, ()))
    if not job.is_chain:
        return {job.root: successor} if successor else {}
    spare = None if job.assignment_index.on_node(successor) else node_table.get(successor)
    return _choose_among_tasks(
        job, node_table, lambda name: bool(job.assignment_index.on_node(name)) and is_usable(name), refusers
    ) | {
        assignment.task: successor
        for assignment in job.assignment_index.stateful
        if may_hold_replicas(spare, assignment.role, job) and successor not in refusers.get(assignment.task, ())
    }


def _choose_successor(
    job: Job,
    root: Assignment,
    node_table: NodeTable,
    busy: Mapping[str, str],
    is_usable: Callable[[str], bool],
    refusers: Collection[str],
) -> str:
    """Return the holder of a root's costly replicas: a node that could take over, or '' if there is none.

    A spare is best, because it takes nothing from a link that trains. The current holder stays for as long as it is
    usable, even if it is short of memory for a while, but a holder with a task gives way to a spare.
    """
    holder = job.replica_holders.get(root.task, "")
    if holder in (root.node, *refusers) or not (
        may_hold_replicas(node_table.get(holder), root.role, job) and is_usable(holder)
    ):
        holder = ""
    if holder and not job.assignment_index.on_node(holder):
        return holder
    nodes = possible_successors(job, root, (node for node in node_table if node.node not in refusers), busy)
    spares = (node for node in nodes if not job.assignment_index.on_node(node.node))
    if (spare := best_node(spares, job.roster, job.starting_spare, root.site)) is not None:
        return spare.node
    names = {node.node for node in nodes}
    return holder or _choose_among_tasks(job, node_table, lambda name: name in names and is_usable(name), {}).get(
        root.task, ""
    )


def _choose_among_tasks(
    job: Job, node_table: NodeTable, is_usable: Callable[[str], bool], refusers: Mapping[str, Collection[str]]
) -> dict[str, str]:
    def bandwidth(name: str) -> float:
        node = node_table.get(name)
        return (node.profile.bandwidth_bytes_s or 0.0) if node else 0.0

    return choose_replica_holders(
        job,
        is_usable,
        lambda name, role: may_hold_replicas(node_table.get(name), role, job),
        refusers,
        bandwidth,
        lambda name: replica_holder_rank(node_table.get(name), job),
    )


def choose_replica_holders(
    job: Job,
    is_usable: Callable[[str], bool],
    may_hold_replica: Callable[[str, str], bool] = lambda node, role: True,
    refusers: Mapping[str, Collection[str]] = {},
    bandwidth: Callable[[str], float] = lambda node: 0.0,
    disk_rank: Callable[[str], int] = lambda node: 0,
) -> dict[str, str]:
    """Choose, for each task that writes checkpoints (is "stateful"), another node of the job to hold their replica.

    A current holder stays for as long as it is usable. Otherwise nodes of the same site are preferred, and then those
    with the best `disk_rank`, the same tier and the fewest replicas. For the root, `disk_rank` matters more than the
    site.

    Args:
        is_usable: Whether a node runs a live task of the job.
        may_hold_replica: Whether a node may hold the replica of a task of the given role, such as server.
        refusers: For each task, the nodes that did not keep its replicas. They are chosen last.
        bandwidth: A node's bandwidth. In a job with compression, a replica is much larger than an update, so nodes with
            less than a tenth of the best bandwidth rank behind the others.
        disk_rank: How suitable a node's disk is, where 0 is best.

    Returns:
        The holder of each task for which there is one.
    """
    chosen: dict[str, str] = {}
    replica_counts = Counter[str]()

    @cache
    def candidates_by_site(role: str) -> dict[str, list[Assignment]]:
        """Return, by site, one assignment of each node that may hold a replica for this role."""
        by_node = {assignment.node: assignment for assignment in job.assignments}
        return grouped(
            (each.site, each) for name, each in by_node.items() if is_usable(name) and may_hold_replica(name, role)
        )

    for assignment in job.assignment_index.stateful:
        replica_holder = job.replica_holders.get(assignment.task, "")
        refusing_nodes = refusers.get(assignment.task, ())
        if replica_holder in ("", assignment.node, *refusing_nodes) or not (
            is_usable(replica_holder) and may_hold_replica(replica_holder, assignment.role)
        ):
            sites = candidates_by_site(assignment.role)
            candidates = [
                candidate
                for candidate in sites.get(assignment.site, ())
                if candidate.node != assignment.node and candidate.node not in refusing_nodes
            ]
            if assignment.task == job.root and all(disk_rank(candidate.node) for candidate in candidates):
                # No disk at this site has the best rank, 0. The root writes the most, so look at other sites too.
                candidates = []
            candidates = candidates or [
                candidate for site in sites.values() for candidate in site if candidate.node != assignment.node
            ]
            if not candidates:
                continue
            min_bandwidth = 0.0
            if job.is_compressed:
                min_bandwidth = max(bandwidth(candidate.node) for candidate in candidates) / 10
            # The smallest tuple wins, and its last item is the node's name.
            *_, replica_holder = min(
                (
                    candidate.node in refusing_nodes,
                    candidate.node != replica_holder,
                    bandwidth(candidate.node) < min_bandwidth,
                    disk_rank(candidate.node),
                    candidate.site != assignment.site,
                    candidate.tier != assignment.tier,
                    replica_counts[candidate.node],
                    candidate.node,
                )
                for candidate in candidates
            )
        chosen[assignment.task] = replica_holder
        replica_counts[replica_holder] += 1
    return chosen


def _refusing_nodes(job: Job, node_table: NodeTable) -> dict[str, tuple[str, ...]]:
    """Return, for each task, the nodes that did not keep its replicas, as the task's own node reports."""
    workers = {
        assignment.task: worker_of(job, node_table.get(assignment.node)) for assignment in job.assignment_index.stateful
    }
    return {
        state.task: state.refusing_holders
        for task, worker in workers.items()
        if worker
        for state in worker.tasks
        if state.task == task and state.refusing_holders
    }

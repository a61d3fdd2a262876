"""Computes the next version, or *view*, of a job's placement table: which tasks are live, and on which nodes.

An *instance* of a task is its run in one incarnation on one node. This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from fog_common.wire.api.states import PREPARING
from fog_common.wire.facts import NodeLink
from fog_common.wire.text import printable
from fog_coordinator.moves.live_workers import (
    incarnation_with_grace,
    not_live_reason,
    round_at_drain,
    runs_last_instance,
)
from fog_coordinator.moves.moves import move_tasks
from fog_coordinator.moves.recovery import NO_CHECKPOINT, newest_label, newest_other_holder
from fog_coordinator.moves.replica_holders import update_replica_holders
from fog_coordinator.placement.row_consent import row_terms
from fog_coordinator.state.jobs.assignments import Assignment
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.worker_reports import worker_of
from fog_coordinator.state.nodes.node import Node
from fog_coordinator.state.nodes.node_table import NodeTable
from fog_coordinator.state.timeouts import Rules
from fog_learning.data.merged_classes import renumbered_counts


def update_table(
    now: float,
    job: Job,
    node_table: NodeTable,
    rules: Rules,
    busy: Mapping[str, str],
    assignments: Sequence[Assignment],
) -> tuple[bool, list[str]]:
    """Bring the job's table up to date, and raise its view if anything has changed.

    Args:
        busy: Maps each occupied node to the other job that occupies it.
        assignments: The assignments that may have to change. All others must be live, with no move or timeout pending.

    Returns:
        Whether the view was raised, and lines for the job's log.
    """
    # What the nodes see of the table: a row (Peer) for each task, who holds the replicas of checkpoints, which outside
    # clients may send requests (ingress), and the terms on which each node shares rows of its data.
    old_peers = {assignment.task: assignment.peer() for assignment in assignments}
    old_table = (old_peers, job.replica_holders, job.spare_node, job.published_ingress, job.row_terms)
    for assignment in assignments:
        # If the node is draining (about to leave), note the round that its task may still finish.
        assignment.drain_round = round_at_drain(job, assignment, node_table.get(assignment.node))
    log_lines = move_tasks(now, job, node_table, rules, busy, assignments)
    for assignment in assignments:
        node = node_table.get(assignment.node)
        # A task with data stays live for a grace period after its node or worker has gone.
        assignment.incarnation = (
            0 if job.state == PREPARING else incarnation_with_grace(now, job, assignment, node, rules)
        )
        # The coordinator may have lost its record of an instance that still runs. That is not a new instance.
        if assignment.incarnation and runs_last_instance(job, assignment, node):
            assignment.last_instance = (assignment.node, assignment.incarnation)
    log_lines += update_replica_holders(now, job, node_table, rules, busy)
    job.row_terms = row_terms(job, node_table)
    # A task that stays live becomes a new instance when it must ask another node for its checkpoint.
    has_new_instance = any(_is_new_instance(assignment) for assignment in assignments)
    if job.view and not has_new_instance:
        new_peers = {assignment.task: assignment.peer() for assignment in assignments}
        if old_table == (new_peers, job.replica_holders, job.spare_node, job.ingress, job.row_terms):
            return False, log_lines
    job.view += 1
    job.published_ingress = dict(job.ingress)
    restarted_nodes: set[str] = set()
    for assignment in assignments:
        assignment.drop_fetched_source()
        if assignment.incarnation:
            assignment.left_reason = ""
        old_peer, node = old_peers[assignment.task], node_table.get(assignment.node)
        if _is_new_instance(assignment):
            log_lines.append(f"{assignment.task} {'restarts' if assignment.has_run else 'starts'} on {assignment.node}")
            if assignment.has_run:
                restarted_nodes.add(assignment.node)
                log_lines += _fetch_lost_checkpoint(job, assignment, node_table)
            assignment.live_since_view = job.view
            assignment.last_instance = (assignment.node, assignment.incarnation)
            assignment.live_at = now
            assignment.live_link = NodeLink.of(node.profile) if node is not None else NodeLink()
            worker = worker_of(job, node)
            # The worker counts its examples by slot, which is a numbered part of the job's data. The section
            # "learner" means that the job has the user's own training code, which may report no examples.
            if worker is not None and worker.examples is not None:
                assignment.examples = assignment.examples or worker.examples.rows.get(assignment.slot, 0)
                assignment.has_no_examples = worker.examples.rows.get(assignment.slot) == 0 and "learner" in job.spec
                counts = worker.examples.class_counts.get(assignment.slot, ())
                job_classes = job.inputs.classes if job.inputs is not None else ()
                assignment.class_counts = renumbered_counts(counts, worker.examples.classes, job_classes)
        elif assignment.incarnation and not old_peer.live:
            restarted_nodes.add(assignment.node)
            log_lines.append(f"{assignment.task} is back on {assignment.node}{_absence_suffix(now, node, rules)}")
        elif not assignment.incarnation and old_peer.live:
            if assignment.node != old_peer.node:
                assignment.left_reason = f"it moves to {assignment.node}"
            else:
                assignment.left_reason = not_live_reason(now, job, assignment, node)
            log_lines.append(f"{assignment.task} left {old_peer.node}: {assignment.left_reason}")
    for restarted in node_table.known(restarted_nodes):
        restarted.record_restart(now)
    return True, log_lines


def _is_new_instance(assignment: Assignment) -> bool:
    return bool(assignment.incarnation) and (assignment.node, assignment.incarnation) != assignment.last_instance


def _absence_suffix(now: float, node: Node | None, rules: Rules) -> str:
    """Return why a node that has just returned was away, as the end of a log line, or '' if it has not said."""
    if node is None or node.link is None or not node.link.absence:
        return ""
    has_just_returned = now - node.since < rules.offline_after_s
    return f": {printable(node.link.absence)}" if has_just_returned else ""


def _fetch_lost_checkpoint(job: Job, assignment: Assignment, node_table: NodeTable) -> list[str]:
    """Make the root, or a task of a chain, fetch a replica if it restarts on a node without checkpoints."""
    is_needed = assignment.task == job.root or (job.is_chain and assignment.stateful)
    if not is_needed or assignment.checkpoint_source or newest_label(job, assignment) != NO_CHECKPOINT:
        return []
    assignment.checkpoint_source = newest_other_holder(job, assignment, node_table)
    assignment.checkpoint_fetched = False
    job.assignment_index.reindex(assignment)
    if not assignment.checkpoint_source:
        return []
    return [f"{assignment.task} asks {assignment.checkpoint_source} for its checkpoint: {assignment.node} has none"]

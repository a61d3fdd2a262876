"""Moves a job's tasks away from nodes that fail, or that drain (leave in an orderly way).

A task with a slot normally waits for its node. The exception is an *inheritable* task, whose samples other nodes can
read: a neighbour takes over its slot. Any other task is *movable*, including that of a slot without data
(`Assignment.dataless_slot`, ADR 51):

- If its node drains, the worker on its *successor* node is prepared first, and then the task moves.
- If its node has been gone for `move_after_s`, it resumes elsewhere from a replica of its newest checkpoint.
- If all replicas are gone too, it waits for its node.
- If no replica was ever made, it restarts from scratch elsewhere after `orphan_after_s`.
- A task of a chain always moves in the end (see `plan_recovery`).

Throughout, `busy` maps each node that is occupied to the other job that occupies it, and `rules` holds the timeouts.
This module does no I/O.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping

from msgspec import UNSET

from fog_common.wire.api.states import OFFLINE, RUNNING
from fog_common.wire.files.projects import STRATEGY_NOT_ALLOWED
from fog_coordinator.moves.live_workers import is_finishing_round
from fog_coordinator.moves.recovery import (
    available_replicas,
    newest_holder,
    newest_other_holder,
    plan_recovery,
    takeover_time,
)
from fog_coordinator.placement import tree
from fog_coordinator.placement.eligible import (
    eligible_nodes,
    is_available,
    needs_of_task,
    permission_refusal,
    record_refusal,
    refusals,
    worker_refusal,
)
from fog_coordinator.placement.node_selection import best_node, only_data_node
from fog_coordinator.preflight.consistency import late_worker_problem
from fog_coordinator.state.jobs.assignments import Assignment
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.worker_reports import READY, worker_of
from fog_coordinator.state.nodes.node import Node
from fog_coordinator.state.nodes.node_table import NodeTable
from fog_coordinator.state.timeouts import Rules


def move_tasks(
    now: float,
    job: Job,
    node_table: NodeTable,
    rules: Rules,
    busy: Mapping[str, str],
    assignments: Iterable[Assignment],
) -> list[str]:
    """Give new nodes to those of the assignments that need them, and return lines for the job's log.

    This also updates each assignment's `away_since`, the time since which its node has been gone.
    """
    log_lines: list[str] = []
    for assignment in assignments:
        node = node_table.get(assignment.node)
        if node is not None and node.revoked:
            # An operator has revoked the node's access. Its `lost_since` is backdated, so that nothing waits for it.
            assignment.away_since = node.lost_since
        elif node is None or node.state == OFFLINE:
            if assignment.away_since is None:
                assignment.away_since = node.gone_at if node else now
        elif _head_restarts_slowly(job, assignment, node, rules):
            assignment.away_since = assignment.away_since or now
        else:
            assignment.away_since = None
            if (assignment.site, assignment.tier) != (node.profile.site, node.profile.tier):
                site_changed = assignment.site != node.profile.site
                assignment.place_on(node)
                if site_changed and assignment.slot >= 0:
                    log_lines += _reassign_parent(job, assignment)
                    # The node has reconnected and not reported yet, or no worker is known to run the task.
                    if node.awaits_heartbeat or assignment.gone_since is not None:
                        assignment.incarnation = 0  # the task must restart at its new site
        # A serving task does not move. Requests are routed through other tasks instead.
        if job.serves:
            continue
        if not assignment.movable:
            if not assignment.inheritable:
                continue
            log_lines += _hand_over_slot(now, job, assignment, node_table, rules)
        else:
            # If a node's worker reports that it cannot take part in the job, remember that beyond the worker's exit.
            for candidate in node_table.known((assignment.node, assignment.successor)) if job.state == RUNNING else ():
                record_refusal(candidate, job)
            if node is None or assignment.away_since is not None:
                assignment.successor = ""
                log_lines += _recover(now, job, assignment, node_table, rules, busy)
            elif job.state == RUNNING and not node.awaits_heartbeat and worker_refusal(node, job):
                log_lines += _recover(now, job, assignment, node_table, rules, busy)
            elif (
                node.leaving
                or permission_refusal(node, assignment.role, assignment.binding, job)
                or _check_preferred_node(job, assignment, node_table, busy)
            ):
                log_lines += _drain(job, assignment, node, node_table, busy)
            else:
                assignment.successor = ""
        if assignment.pending_source:
            log_lines += _switch_checkpoint_source(now, job, assignment, node_table, rules)
    return log_lines


def place_root_elsewhere(job: Job, node_table: NodeTable, busy: Mapping[str, str]) -> str:
    """Before a job begins, move its root task off a node whose policy forbids the job's aggregation strategy.

    Only nodes of the same tier without other tasks of the job are tried, each once.

    Returns:
        A line for the job's log, or '' if the root stays.
    """
    assignment = job.root_assignment
    if assignment is None or not assignment.movable or (node := node_table.get(assignment.node)) is None:
        return ""
    refusal = worker_refusal(node, job)
    if refusal is None or not refusal.text.startswith(STRATEGY_NOT_ALLOWED):
        return ""
    task_nodes = {other.node for other in job.assignments if other is not assignment}
    peers = (other for other in node_table if other.profile.tier == node.profile.tier and other.node not in task_nodes)
    # Prefer the task's current site. The empty arguments name no nodes with data and no holder of a replica.
    target = best_node(eligible_nodes(peers, needs_of_task(job, assignment), job, busy), (), "", assignment.site)
    if target is None or node.node in task_nodes:
        return ""
    record_refusal(node, job)
    _assign_to_node(job, assignment, target, "")
    return f"{assignment.task} is placed on {target.node}: {node.node} may not run the job's strategy"


def _head_restarts_slowly(job: Job, assignment: Assignment, node: Node, rules: Rules) -> bool:
    """Whether a cluster head has lost its worker, and moving it is quicker than the start of a new one."""
    worker = worker_of(job, node)
    is_down = job.state == RUNNING and assignment.has_run and worker is not None and worker.phase != READY
    return is_down and assignment.binding == "tree" and job.worker_start_s.get(node.node, 0.0) > rules.return_s


def _reassign_parent(job: Job, assignment: Assignment) -> list[str]:
    """Give a task with data whose node has changed site a parent in the aggregation tree there.

    Nothing changes if the job has no cluster heads, names its parents, or forms its tree automatically.
    """
    if (
        not any(other.binding == "tree" for other in job.assignments)
        or job.tree_view is not UNSET  # the tree is automatic
        or tree.configured_topology(job).parents
    ):
        return []
    old_parent, assignment.parent = assignment.parent, ""
    assignment.parent = tree.parent_for_new_node(job, assignment.site, assignment.tier, job.root)
    if assignment.parent == old_parent:
        return []
    return [f"{assignment.node} is at {assignment.site} now: {assignment.task} belongs to {assignment.parent}"]


def _hand_over_slot(now: float, job: Job, assignment: Assignment, node_table: NodeTable, rules: Rules) -> list[str]:
    """Give the slot of a node that is leaving or gone for good to another node of its site.

    The task resumes from its newest checkpoint if one can be fetched.
    """
    node = node_table.get(assignment.node)
    is_leaving = node is not None and node.online and node.leaving
    if is_leaving and is_finishing_round(now, job, assignment, node, rules):
        return []
    takeover_at = takeover_time(assignment, assignment.away_since, rules) if assignment.away_since is not None else None
    if not is_leaving and (takeover_at is None or now < takeover_at):
        return []
    neighbours = (
        other
        for other in job.assignments
        if other.role == assignment.role and other.site == assignment.site and other.node != assignment.node
    )
    live_task_counts = Counter(other.node for other in neighbours if other.incarnation)
    peers = eligible_nodes(node_table.known(sorted(live_task_counts)), needs_of_task(job, assignment), job, {})
    if not peers:
        return []
    target = min(peers, key=lambda peer: (live_task_counts[peer.node], tree.connectivity_sort_key(peer)))
    source = assignment.node if is_leaving else newest_other_holder(job, assignment, node_table)
    text = (
        f"{assignment.task} moves from {assignment.node}, which {'leaves' if is_leaving else 'is gone'}, "
        f"to its neighbour {target.node}, with its samples"
    )
    _assign_to_node(job, assignment, target, source)
    return [text]


def _check_preferred_node(job: Job, assignment: Assignment, node_table: NodeTable, busy: Mapping[str, str]) -> bool:
    """Return whether placement has found a better node that can still take the task. If not, clear the preference."""
    node = node_table.get(assignment.preferred_node)
    if node is None or node.node == assignment.node or refusals(node, needs_of_task(job, assignment), job, busy):
        assignment.preferred_node = ""
    return bool(assignment.preferred_node)


def _choose_target(
    job: Job, assignment: Assignment, node_table: NodeTable, busy: Mapping[str, str], replica_holder: str
) -> Node | None:
    """Return the new node for a task that must leave its node, or None if there is no candidate.

    `replica_holder` is the node that has a replica of the task's checkpoints.
    """
    candidates = eligible_nodes(
        (node for node in node_table if node.node != assignment.node), needs_of_task(job, assignment), job, busy
    )
    if preferred := [node for node in candidates if node.node == assignment.preferred_node]:
        return preferred[0]
    if assignment.dataless_slot:
        return min(candidates, key=lambda node: _load_sort_key(job, assignment, node), default=None)
    if assignment.binding == "tree":
        return tree.choose_successor(job, assignment, candidates, replica_holder)
    if job.is_chain:  # the stages of one node would take turns
        task_counts = {node.node: _load_sort_key(job, assignment, node)[1] for node in candidates}
        at_site = [node for node in candidates if node.profile.site == assignment.site] or candidates
        fewest = min((task_counts[node.node] for node in at_site), default=0)
        candidates = [node for node in at_site if task_counts[node.node] == fewest]
    return best_node(candidates, job.roster, replica_holder, assignment.site)


def _load_sort_key(job: Job, assignment: Assignment, node: Node) -> tuple[int, int, bool, str]:
    """Return a key that sorts the best node for a slot first.

    The best node has the fewest slots of the job, then the fewest tasks, and then the assignment's site. Tasks that are
    moving to a node count as being there.
    """
    others = [
        other for other in job.assignment_index.involving(node.node) if (other.successor or other.node) == node.node
    ]
    slot_count = sum(other.slot >= 0 for other in others)
    return slot_count, len(others), node.profile.site != assignment.site, node.node


def _recover(
    now: float, job: Job, assignment: Assignment, node_table: NodeTable, rules: Rules, busy: Mapping[str, str]
) -> list[str]:
    """Move a task whose node is gone or cannot run it."""
    away_since = assignment.away_since
    if away_since is not None and assignment.node == only_data_node(job):
        return []  # the job has to wait for that node's data anyway
    recovery_plan = plan_recovery(job, assignment, now if away_since is None else away_since, node_table, rules)
    if recovery_plan.due_at is None or (away_since is not None and now < recovery_plan.due_at):
        return []
    target = _choose_target(job, assignment, node_table, busy, recovery_plan.source)
    if target is None:
        return []
    text = (
        f"{assignment.task} moves from {assignment.node}, "
        f"which {'is gone' if away_since is not None else 'refuses it'}, to {target.node}"
    )
    _assign_to_node(job, assignment, target, recovery_plan.source)
    if recovery_plan.source:
        text += f", from checkpoint {recovery_plan.label} on {recovery_plan.source}"
    elif assignment.has_run:
        text += ", from the beginning"
    return [text]


def _drain(job: Job, assignment: Assignment, node: Node, node_table: NodeTable, busy: Mapping[str, str]) -> list[str]:
    """Prepare a successor for a task whose node drains, and move the task when the successor's worker is ready."""
    if not node.leaving and (refusal := permission_refusal(node, assignment.role, assignment.binding, job)):
        reason = f"{assignment.node} {refusal.text}"
    elif assignment.preferred_node:
        reason = f"{assignment.preferred_node} is better placed"
    else:
        reason = f"{assignment.node} is draining"
    log_lines = []
    successor = node_table.get(assignment.successor)
    if successor is None or not is_available(successor) or worker_refusal(successor, job):
        assignment.successor = ""
        target = _choose_target(job, assignment, node_table, busy, job.replica_holders.get(assignment.task, ""))
        if target is None:
            return []
        if not assignment.has_run:
            text = f"{assignment.task} is placed on {target.node}: {reason}"
            _assign_to_node(job, assignment, target, "")
            return [text]
        assignment.successor = target.node
        job.assignment_index.reindex(assignment)
        successor = target
        log_lines.append(f"{reason}: {target.node} is prepared to take {assignment.task}")
    worker = worker_of(job, successor)
    if (
        worker is not None
        and worker.phase == READY
        # A worker that joins late may have files that do not match the job's.
        and not late_worker_problem(job, successor, worker)
        and not successor.awaits_heartbeat
    ):
        log_lines.append(f"{assignment.task} moves from {assignment.node} to {successor.node}: {reason}")
        _assign_to_node(job, assignment, successor, assignment.node)
    return log_lines


def _switch_checkpoint_source(
    now: float, job: Job, assignment: Assignment, node_table: NodeTable, rules: Rules
) -> list[str]:
    """Make a task fetch its checkpoint from another node if the node that it has asked is gone."""
    source = node_table.get(assignment.checkpoint_source)
    if source is not None and (source.state != OFFLINE or now - source.since < rules.move_after_s):
        return []
    replicas = available_replicas(job, assignment.task, node_table, exclude=assignment.checkpoint_source)
    if not replicas and assignment.binding != "tree" and not assignment.inheritable:
        return []
    new_source = newest_holder(replicas)
    assignment.fetch_anew(new_source)
    job.assignment_index.reindex(assignment)
    action = f"asks {new_source} for its replica" if new_source else "restarts from scratch"
    return [f"{assignment.task} {action}: the node with its latest checkpoint is gone"]


def _assign_to_node(job: Job, assignment: Assignment, node: Node, source: str) -> None:
    """Put a task on a node. `source` is the node with its newest checkpoint, or '' if there is none."""
    assignment.place_on(node)
    assignment.stop()
    assignment.checkpoint_source = "" if source == node.node else source
    assignment.checkpoint_fetched = False
    if assignment.slot >= 0:
        job.roster[assignment.slot] = node.node
    job.assignment_index.reindex(assignment)


def take_over(job: Job, assignment: Assignment, node: Node, node_table: NodeTable) -> None:
    """Give the task of a node that is gone for good to another node, with the newest replica if there is one."""
    _assign_to_node(job, assignment, node, newest_other_holder(job, assignment, node_table))

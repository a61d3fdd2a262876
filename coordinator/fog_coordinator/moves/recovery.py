"""Decides when, and from which checkpoint, a job's task resumes elsewhere after its node is gone.

This module does no I/O.
"""

from __future__ import annotations

from typing import Final

from msgspec import Struct, convert

from fog_coordinator.placement.replica_costs import has_costly_replicas
from fog_coordinator.state.jobs.assignments import Assignment
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.nodes.node_table import NodeTable
from fog_coordinator.state.timeouts import Rules
from fog_learning.job.privacy import Privacy

NO_CHECKPOINT: Final = -1
"""The label of a task that has no checkpoint, or that has rolled back to its beginning."""


class RecoveryPlan(Struct, frozen=True):
    """When and from where to recover a task that is not bound to data."""

    due_at: float | None
    """When the task moves, by the coordinator's clock. None means that it waits for its node, which has the only
    checkpoint.
    """
    source: str = ""
    """The node with the newest checkpoint, or '' if the task restarts from scratch."""
    label: int = 0
    """The label of that checkpoint."""


def available_replicas(job: Job, task: str, node_table: NodeTable, exclude: str = "") -> dict[str, int]:
    """Map each online node that has checkpoints of the task to its newest label.

    With secure aggregation or differential privacy per node, repeating a round would leak information. The root may
    then use only the newest of all replicas, and waits if that one is offline.
    """
    newest_labels = {}
    for name, labels in sorted(job.checkpoints.get(task, {}).items()):
        node = node_table.get(name)
        if labels and name != exclude and node is not None and node.online:
            newest_labels[name] = labels[-1]
    if newest_labels and convert(job.spec.get("privacy") or {}, Privacy).forbids_repeated_rounds:
        top_label = max(labels[-1] for name, labels in job.checkpoints[task].items() if labels and name != exclude)
        # Two checkpoints are written under each label. A node that used to receive the task's replicas may have only
        # the first, so the node that receives them now is preferred.
        holder = job.replica_holders.get(task, "")
        if newest_labels.get(holder) == top_label:
            return {holder: top_label}
        return {name: label for name, label in newest_labels.items() if label == top_label or task != job.root}
    return newest_labels


def newest_holder(replicas: dict[str, int]) -> str:
    """Return the node with the newest checkpoint, or '' if there is none."""
    return max(replicas, key=lambda name: (replicas[name], name), default="")


def newest_other_holder(job: Job, assignment: Assignment, node_table: NodeTable) -> str:
    """Return the online node with the task's newest checkpoint, other than its own node, or ''."""
    return newest_holder(available_replicas(job, assignment.task, node_table, exclude=assignment.node))


def newest_label(job: Job, assignment: Assignment) -> int:
    """Return the task's newest label on its node and on the node that it fetches from, or `NO_CHECKPOINT`."""
    labels_by_node = job.checkpoints.get(assignment.task, {})
    return max(
        (*labels_by_node.get(assignment.node, ()), *labels_by_node.get(assignment.checkpoint_source, ())),
        default=NO_CHECKPOINT,
    )


def plan_recovery(
    job: Job, assignment: Assignment, gone_since: float, node_table: NodeTable, rules: Rules
) -> RecoveryPlan:
    """Plan the recovery of a task whose node has been gone since `gone_since`.

    An inner node of the aggregation tree (`binding` "tree") may restart from scratch after `move_after_s`, because its
    children keep the inputs that they gave it. So may the evaluator, which has no state. Any other task that has run
    needs a replica of its checkpoint. If none was ever made it restarts from scratch, a stateful task only after the
    longer `orphan_after_s`. A training task that needs no data set (`dataless_slot`) waits that long even with a
    replica, because its TaskLog, the data that it stores apart from checkpoints, stays on its node. So does a root
    whose holder is not sent every checkpoint, if moving would repeat rounds.

    A task of a chain waits for its node as long as it would take to repeat the lost rounds, but only `orphan_after_s`
    if its holder can be reached.
    """
    replicas = available_replicas(job, assignment.task, node_table, exclude=assignment.node)
    source = newest_holder(replicas)
    label = replicas.get(source, 0)
    if job.is_chain and assignment.has_run:
        label, lost_label = max(0, label), max(1, newest_label(job, assignment))
        repeat_s = job.age_s(gone_since) * (1 - label / lost_label)
        wait_s = min(repeat_s, rules.orphan_after_s) if source else repeat_s
        return RecoveryPlan(gone_since + max(wait_s, rules.move_after_s), source if label else "", label)
    can_restart_fresh = assignment.binding == "tree" or assignment.role == job.evaluator_role
    if assignment.has_run and any(job.checkpoints.get(assignment.task, {}).values()):
        if not source and not can_restart_fresh:
            return RecoveryPlan(None)
        is_replica_behind = (
            has_costly_replicas(job) and source != job.spare_node and label < newest_label(job, assignment)
        )
        wait_s = rules.orphan_after_s if assignment.dataless_slot or is_replica_behind else rules.move_after_s
        return RecoveryPlan(gone_since + wait_s, source, label)
    would_lose_state = assignment.has_run and assignment.stateful and not can_restart_fresh
    return RecoveryPlan(gone_since + (rules.orphan_after_s if would_lose_state else rules.move_after_s))


def takeover_time(assignment: Assignment, gone_since: float, rules: Rules) -> float | None:
    """Return when another node of the same local network takes over a task with data whose node is gone.

    Return None if the task is not `inheritable`, as when its training examples may not leave their node.
    """
    return gone_since + rules.orphan_after_s if assignment.inheritable else None

"""When, and from which checkpoint, a task whose node is gone goes on elsewhere. Pure."""

from __future__ import annotations

from typing import Final

from msgspec import Struct, convert

from fog_coordinator.state.jobs.assignments import Assignment
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.nodes.node_table import NodeTable
from fog_coordinator.state.timeouts import Rules
from fog_learning.job.privacy import Privacy

NO_CHECKPOINT: Final = -1
"""Label of a task without a Save, or of one that went back to its beginning."""


class RecoveryPlan(Struct, frozen=True):
    """Recovery of a task that is bound to no data."""

    due_at: float | None
    """Seconds of the coordinator's clock; None: only on its node, which has the only Save."""
    source: str = ""
    """Node with the newest Save; '' = the task begins anew."""
    label: int = 0
    """Label of that Save."""


def available_replicas(job: Job, task: str, node_table: NodeTable, exclude: str = "") -> dict[str, int]:
    """Online nodes with a copy of the task's Saves -> newest label. A root whose rounds are final waits for the newest copy."""
    newest_labels = {}
    for name, labels in sorted(job.checkpoints.get(task, {}).items()):
        node = node_table.get(name)
        if labels and name != exclude and node is not None and node.online:
            newest_labels[name] = labels[-1]
    if newest_labels and convert(job.spec.get("privacy") or {}, Privacy).forbids_repeated_rounds:
        best = max(labels[-1] for name, labels in job.checkpoints[task].items() if labels and name != exclude)
        if (
            newest_labels.get(holder := job.replica_holders.get(task, "")) == best
        ):  # a label is saved twice, and an earlier holder may have the first
            return {holder: best}
        return {name: label for name, label in newest_labels.items() if label == best or task != job.root}
    return newest_labels


def newest_holder(replicas: dict[str, int]) -> str:
    """The node with the newest Save; '' if there is none."""
    return max(replicas, key=lambda name: (replicas[name], name), default="")


def newest_label(job: Job, assignment: Assignment) -> int:
    """Of the task's Saves where it runs and where it fetches them; NOTHING if there is none."""
    labels_by_node = job.checkpoints.get(assignment.task, {})
    return max(
        (*labels_by_node.get(assignment.node, ()), *labels_by_node.get(assignment.checkpoint_source, ())),
        default=NO_CHECKPOINT,
    )


def plan_recovery(
    job: Job, assignment: Assignment, gone_since: float, node_table: NodeTable, rules: Rules
) -> RecoveryPlan:
    """Recovery of a task whose node is gone since `gone_since`.

    A head may begin anew after `move_after_s`: its members keep the inputs that they gave it. So may the evaluator, which has no state.
    Any other task that ran needs a copy of its Save; if none was ever made, it begins anew, a stateful one only after `orphan_after_s`.
    The task of a slot always waits so long, because its log stays on its node.
    """
    can_restart_fresh = assignment.binding == "tree" or assignment.role == job.evaluator_role
    if assignment.has_run and any(job.checkpoints.get(assignment.task, {}).values()):
        replicas = available_replicas(job, assignment.task, node_table, exclude=assignment.node)
        source = newest_holder(replicas)
        if not source and not can_restart_fresh:
            return RecoveryPlan(None)
        return RecoveryPlan(
            gone_since + (rules.orphan_after_s if assignment.dataless_slot else rules.move_after_s),
            source,
            replicas.get(source, 0),
        )
    return RecoveryPlan(
        gone_since
        + (
            rules.orphan_after_s
            if assignment.has_run and assignment.stateful and not can_restart_fresh
            else rules.move_after_s
        )
    )


def takeover_time(assignment: Assignment, gone_since: float, rules: Rules) -> float | None:
    """Time at which a neighbour takes over a task with data whose node is gone; None: its samples stay on the node."""
    return gone_since + rules.orphan_after_s if assignment.inheritable else None

"""Decides whether a placed job can start: which nodes it still waits for, and what problems they report. Does no I/O.

A task without data is "movable".
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final, Literal

from msgspec import Struct

from fog_common.wire.api.states import OFFLINE
from fog_coordinator.preflight.consistency import consistency_problem, late_worker_problem
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.worker_reports import READY, REFUSED, worker_of, workers_of
from fog_coordinator.state.nodes.node import Node
from fog_coordinator.state.nodes.node_table import NodeTable
from fog_coordinator.state.problem_texts import merge_similar_problems
from fog_coordinator.state.timeouts import Rules
from fog_learning.job.model_traits import traits_of
from fog_learning.job.privacy import MIN_GROUP_SIZE
from fog_learning.job.sections import JobFile
from fog_learning.job.sums import MIN_EXAMPLES, small_classes_reason
from fog_learning.protocols.rounds.quorum_and_deadline import quorum_size

LOST_NODE_S: Final = 90.0
"""Long enough for a board to restart."""

WaitReason = Literal[
    "absent",  # the node was never seen, is offline, or is being drained
    "unheard",  # no heartbeat has come from the node yet
    "start",  # the worker is not started yet
    "anew",  # the worker is outdated (the job now splits the model elsewhere, say) and is being restarted
    "refused",  # the worker cannot take part as it is: see its problems
    "worker",  # the worker is not ready, or does not fit the job: see its phase and problems
]


class PendingNode(Struct, frozen=True):
    """A node for whose preflight result a job has been waiting since the time `since`."""

    node: str
    wait_reason: WaitReason
    since: float

    @property
    def online(self) -> bool:
        """Whether the node will answer by itself."""
        return self.wait_reason != "absent"


def wait_reason_of(job: Job, node: Node) -> WaitReason | None:
    """Return why the job's worker on a node that is not offline cannot start yet, or None if it can."""
    worker = worker_of(job, node)
    if node.awaits_heartbeat:
        return "unheard"
    if worker is None:
        return "start"
    if job.is_stale(node.node, worker.incarnation):  # the incarnation counts the starts of the worker
        return "anew"
    if worker.phase == REFUSED:
        return "refused"
    # A worker that joins late must also match the job, for example in its classes.
    return None if worker.phase == READY and not late_worker_problem(job, node, worker) else "worker"


def preflight(job: Job, node_table: NodeTable) -> tuple[list[PendingNode], list[str]]:
    """Return the nodes whose workers have not answered yet, and the problems found so far as messages for the user."""
    pending: list[PendingNode] = []
    refusals: list[tuple[str, str]] = []
    for name in sorted(job.occupied_nodes()):
        node = node_table.get(name)
        # A node is leaving if it is being drained of its tasks, or has announced that it shuts down.
        if node is None or node.state == OFFLINE or node.leaving:
            absent_since = node.since if node is not None and not node.online else job.since
            pending.append(PendingNode(name, "absent", absent_since))
            continue
        wait_reason = wait_reason_of(job, node)
        if wait_reason == "refused":
            refusals += [(name, text) for text in node.workers[job.id].problems or ("refused without a reason",)]
        elif wait_reason is not None:
            pending.append(PendingNode(name, wait_reason, node.since if wait_reason == "unheard" else job.since))
    problems = merge_similar_problems(refusals)
    # Once all workers are ready, check that their data and models agree with each other.
    if not pending and not problems:
        problem = consistency_problem(job, node_table) or small_classes_problem(job, node_table)
        problems += [problem] if problem else []
    return pending, problems


def all_workers_failed_reason(job: Job, node_table: NodeTable) -> str | None:
    """Return why a running job cannot go on, if the daemons of all data nodes have given up restarting its workers."""
    reasons: list[tuple[str, str]] = []
    for assignment in job.assignments:
        if assignment.movable:
            continue
        node = node_table.get(assignment.node)
        worker = worker_of(job, node)
        if node is None or not node.online or worker is None or not worker.given_up:
            return None
        reasons += [(node.node, text) for text in worker.problems]
    return "; ".join(merge_similar_problems(reasons)) or None


def skippable_nodes(
    now: float, job: Job, file: JobFile, pending: Collection[PendingNode], rules: Rules
) -> tuple[str, ...] | None:
    """Return the pending nodes that the job may start without, or None if it must keep waiting.

    A node can be skipped if it only holds data, and is absent or has not become ready within `rules.prepare_s`. The
    job's quorum (the fraction of data nodes that a round needs) must be below 1, and the remaining nodes must reach it.
    A job that learns machines also starts without those that stay absent, since the others' baselines do not need them.
    """
    names = {item.node for item in pending}
    if not names:
        return ()
    are_lost = file.learns_machines and all(not item.online and now - item.since >= LOST_NODE_S for item in pending)
    needs_all = (
        (file.stragglers.quorum >= 1.0 and not are_lost)
        or any(item.online and now - item.since < rules.prepare_s for item in pending)
        or any(assignment.movable and assignment.node in names for assignment in job.assignments)
    )
    ready_count = sum(name not in names for name in job.roster)
    if needs_all or not names <= set(job.roster):
        return None
    if ready_count < (1 if are_lost else quorum_size(file.stragglers.quorum, len(job.roster))):
        return None
    return tuple(sorted(names))


def small_classes_problem(job: Job, node_table: NodeTable) -> str | None:
    """Return None also if a node keeps its counts to itself. The job's server then finds such a class in the sums."""
    if not traits_of(job.model_section.get("name")).sums_by_class:
        return None
    counts: dict[str, list[int]] = {}
    for summary in (worker.examples for worker in workers_of(job, node_table).values() if worker.examples):
        if any(rows and slot not in summary.class_counts for slot, rows in summary.rows.items()):
            return None
        for by_class in summary.class_counts.values():
            for number, count in enumerate(by_class):
                name = summary.classes[number] if number < len(summary.classes) else str(number)
                counts.setdefault(name, []).append(count)
    is_masked = bool((job.spec.get("privacy") or {}).get("secure_aggregation"))
    small = [name for name, each in counts.items() if 0 < (sum(each) if is_masked else max(each)) < MIN_EXAMPLES]
    could_mask = len(job.roster) >= MIN_GROUP_SIZE and all(sum(counts[name]) >= MIN_EXAMPLES for name in small)
    return small_classes_reason(small, is_masked, could_mask) if small else None

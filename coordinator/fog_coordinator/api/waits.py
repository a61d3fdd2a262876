"""Explains what a job is waiting for, in sentences for `fogctl job status`. It changes nothing.

The deadlines come from the functions that the coordinator itself acts on (`plan_recovery`, `drain_deadline` and
`grace_deadline`), so a sentence says what will really happen.

A task is `movable` unless its training data binds it to its node, and a `dataless_slot` is a trainer's place that has
no such data. In a `lockstep` job all tasks must advance together.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from fog_common.grouping import grouped
from fog_common.wire.api.states import ENDED_STATES, OFFLINE, PAUSED, PREPARING, QUEUED, WAITING
from fog_common.wire.control.messages import TaskState
from fog_common.wire.text import format_list, mask_paths_and_numbers
from fog_coordinator.core import Core
from fog_coordinator.moves.live_workers import drain_deadline, grace_deadline
from fog_coordinator.moves.recovery import plan_recovery, takeover_time
from fog_coordinator.placement.eligible import (
    NOT_SEEN_YET,
    absence_refusal,
    needs_of_task,
    occupied_nodes,
    permission_refusal,
    refusals,
)
from fog_coordinator.preflight.consistency import late_worker_problem
from fog_coordinator.preflight.readiness import WaitReason, preflight, wait_reason_of
from fog_coordinator.state.jobs.assignments import Assignment
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.worker_reports import READY, task_state, worker_of
from fog_coordinator.state.nodes.node import Node
from fog_coordinator.state.problem_texts import group_similar, merge_problems

MAX_REASONS: Final = 4
"""The most reasons that are listed for why other nodes cannot take a task."""
MIN_REPORTED_WAIT_S: Final = 1.0
"""A task's wait for another is shown only if it lasts this long.

With short rounds every heartbeat catches some waits, which are long over by the time that they are read.
"""


class JobWait(Struct, frozen=True):
    """One thing that a job waits for, with times on the coordinator's clock.

    If `until` is set, `text` is an unfinished sentence that the remaining time completes.
    """

    text: str
    nodes: tuple[str, ...] = ()
    since: float = 0.0
    until: float | None = None
    """The deadline, or None if the wait is unbounded."""
    minor: bool = False
    """Whether this only follows from another wait. It is then listed, but left out of the one-line status."""
    idle_task: str = ""
    """The reporting task, if it is merely idle and names nobody that it waits for."""
    awaited_tasks: tuple[str, ...] = ()
    """The tasks that the reporting task waits for."""
    reported_at: float = 0.0


def job_waits(core: Core, now: float, job: Job) -> list[JobWait]:
    """Return everything that the job waits for now, the most informative first."""
    if job.id in core.ending_jobs:
        nodes = core.ending_jobs.awaited_nodes(job.id)
        return [
            JobWait(
                f"the result has arrived; waiting for {format_list(nodes)} to finish",
                nodes,
                job.since,
                core.ending_jobs.deadline(job.id),
            )
        ]
    if job.state in (PAUSED, *ENDED_STATES):
        return []
    if job.state == WAITING:
        return [JobWait(f"waiting for nodes: {job.reason}", since=job.since)]
    if job.state == QUEUED:
        return [JobWait(f"queued{' to deliver its model' if job.stop_reason else ''}: {job.reason}", since=job.since)]
    waits = list(_oversized_table_waits(core, job))
    if job.serves:  # it waits for none of its nodes; api.serving_status reports on each
        return waits
    if job.state == PREPARING:
        return waits + _preflight_waits(core, now, job)
    root_report, root_node = root_state(core, job) or (None, None)
    root_finished = root_report and root_report.finished
    if job.stop_reason and not root_finished:  # the root was asked to finish early
        assignment = job.root_assignment
        nodes = (assignment.node,) if assignment else ()
        waits.append(JobWait(f"{job.stop_reason}; waiting for the model from {format_list(nodes)}", nodes, now))
    if root_report and root_node:
        if root_finished:
            text = f"the result is on its way from {root_node.node}"
            waits.append(JobWait(text, (root_node.node,), root_node.silent_since))
        elif root_report.waiting is not None:
            waits.append(_machine_wait(job, root_report, root_node))
    waits += _task_waits(core, now, job)
    waits += _disk_waits(core, job)
    return sorted(_drop_idle_waits(waits), key=lambda wait: wait.minor)


def _drop_idle_waits(waits: list[JobWait]) -> Iterator[JobWait]:
    """Drop the waits of idle tasks, provided that some task names the tasks that it waits for.

    Reports are taken at different moments, so an awaited task may still appear idle. Only if both waits have overlapped
    for a while is that shown, as a message in transit.
    """
    wait_by_awaited_task = {task: wait for wait in waits for task in wait.awaited_tasks}
    for wait in waits:
        if not wait.idle_task or not wait_by_awaited_task:
            yield wait
        elif (other := wait_by_awaited_task.get(wait.idle_task)) is not None:
            since = max(wait.since, other.since)
            if min(wait.reported_at, other.reported_at) - since >= MIN_REPORTED_WAIT_S:
                yield JobWait(
                    f"a message to or from {wait.idle_task} on {wait.nodes[0]} has been in transit",
                    wait.nodes,
                    since,
                    minor=True,
                )


def _preflight_waits(core: Core, now: float, job: Job) -> list[JobWait]:
    pending, problems = preflight(job, core.node_table)
    since = {pending_node.node: pending_node.since for pending_node in pending}
    waits = []
    for group in group_similar(
        (pending_node.node, _wait_reason_text(job, core.node_table.get(pending_node.node), pending_node.wait_reason))
        for pending_node in pending
    ):
        nodes = tuple(group.nodes)
        waits.append(
            JobWait(f"waiting for {format_list(nodes)}: {group.text}", nodes, min(since[name] for name in nodes))
        )
    if not pending:
        text = "; ".join(problems) or f"preflight done, {'training' if job.rounds else 'the job'} is about to begin"
        waits.append(JobWait(text, since=now))
    return waits


def _task_waits(core: Core, now: float, job: Job) -> Iterator[JobWait]:
    """Yield for each task what the coordinator waits for, or else what the task itself reports that it waits for."""
    busy_nodes = occupied_nodes(core.job_table.jobs, core.rules, exclude_job=job.id)
    coordinator_waits: dict[str, JobWait] = {}
    for assignment in job.assignments:
        if assignment.incarnation:
            wait = _live_task_wait(core, job, assignment, busy_nodes)
        else:
            wait = _absent_task_wait(core, now, job, assignment, busy_nodes)
        if wait is not None:
            coordinator_waits[assignment.task] = wait
    grouped_waits = _group_by_reason(coordinator_waits)
    for assignment in job.assignments:
        node = core.node_table.get(assignment.node)
        if assignment.task in grouped_waits:
            yield grouped_waits[assignment.task]
        elif node and assignment.task not in coordinator_waits and (wait := _self_reported_wait(job, assignment, node)):
            yield wait


def _group_by_reason(wait_by_task: dict[str, JobWait]) -> dict[str, JobWait]:
    """Merge the waits of tasks that wait for their nodes for the same reason, under the first of those tasks."""
    groups: dict[str, list[str]] = {}
    for task, wait in wait_by_task.items():
        prefix, _, reason = wait.text.partition(": ")
        waits_for_its_node = prefix == f"{task} waits for {wait.nodes[0]}"
        group_key = mask_paths_and_numbers(reason) if waits_for_its_node else task
        groups.setdefault(group_key, []).append(task)
    grouped_waits = {}
    for tasks in groups.values():
        similar_waits = [wait_by_task[task] for task in tasks]
        nodes = tuple(dict.fromkeys(wait.nodes[0] for wait in similar_waits))
        text = f"{len(tasks)} tasks wait for {format_list(nodes)}: {similar_waits[0].text.partition(': ')[2]}"
        grouped_waits[tasks[0]] = similar_waits[0] if len(tasks) == 1 else _merge_waits(text, nodes, similar_waits)
    return grouped_waits


def _merge_waits(text: str, nodes: tuple[str, ...], similar_waits: list[JobWait]) -> JobWait:
    """Return one wait that lasts from the earliest start to the latest deadline of the given ones."""
    return JobWait(
        text,
        nodes,
        min(wait.since for wait in similar_waits),
        max((wait.until for wait in similar_waits if wait.until is not None), default=None),
    )


def _live_task_wait(core: Core, job: Job, assignment: Assignment, busy_nodes: Mapping[str, str]) -> JobWait | None:
    """Return the coordinator's wait for a live task, or None if its node is running it and is not leaving.

    A node is leaving if it is draining (handing over its work) or has announced its shutdown. `busy_nodes` maps each
    node that another job occupies to that job.
    """
    task = assignment.task
    name = assignment.node
    node = core.node_table.get(name)
    if node and node.leaving:
        if not assignment.movable:
            text = f"{task} finishes its round on {name}, which is draining, and leaves in"
            return JobWait(text, (name,), node.leaving_since, drain_deadline(node, core.rules))
        prefix = f"{task} must leave {name}, which is draining"
        since = node.leaving_since or node.since
        if assignment.successor:
            return JobWait(f"{prefix}: {assignment.successor} is prepared to take it", (assignment.successor,), since)
        remedy = "; it continues there until another node is started" if assignment.dataless_slot else ""
        return JobWait(
            f"{prefix}: no other node can take it{_refusals_suffix(core, job, assignment, busy_nodes)}{remedy}",
            (name,),
            since,
        )
    if node and assignment.gone_since is not None:
        until = None if job.lockstep else grace_deadline(job, assignment, node, assignment.gone_since, core.rules)
        return JobWait(_gone_text(job, task, node), (name,), assignment.gone_since, until)
    if node is None or node.awaits_heartbeat:
        since, until = (job.since, None) if node is None else (node.since, core.node_table.offline_deadline(node))
        return JobWait(f"{task} is assumed to run on {name}, which has not been seen yet", (name,), since, until)
    return None


def _gone_text(job: Job, task: str, node: Node) -> str:
    """Describe the wait for a task with data whose node or worker is gone but may return in time."""
    prefix = f"{task} waits for {node.node}"
    reason = node.reason or "its connection ended"
    missing_text = _wait_reason_text(job, node, "absent" if node.awaits_heartbeat else "worker")
    if job.lockstep:  # the root decides how long all wait, and says so
        return f"{prefix}: {reason}; offline" if node.awaits_heartbeat else f"{prefix}: {missing_text}"
    if not job.rounds:  # the job does not work in rounds
        return f"{prefix}: {missing_text}; it counts as lost in"
    if node.awaits_heartbeat:
        return f"{node.node} is gone, {reason}; the round continues without {task} in"
    return f"{prefix}: {missing_text}; the round continues without it in"


def _absent_task_wait(
    core: Core, now: float, job: Job, assignment: Assignment, busy_nodes: Mapping[str, str]
) -> JobWait:
    """Return the coordinator's wait for a task that is not live."""
    node = core.node_table.get(assignment.node)

    def make_wait(text: str, since: float, until: float | None = None) -> JobWait:
        return JobWait(f"{assignment.task} waits for {assignment.node}: {text}", (assignment.node,), since, until)

    if node is None:
        return make_wait(_wait_reason_text(job, node, "absent"), job.since)
    if node.state == OFFLINE:
        text, until = _offline_outlook(core, now, job, assignment, node, busy_nodes)
        return make_wait(text, node.since, until)
    if node.leaving and not assignment.movable:
        return make_wait(_wait_reason_text(job, node, "absent"), node.leaving_since or node.since)
    worker = worker_of(job, node)
    wait_reason = wait_reason_of(job, node)
    if worker is None or wait_reason in ("unheard", "start", "anew"):
        return make_wait(_wait_reason_text(job, node, "start"), node.since)
    if wait_reason is None:
        return JobWait(
            f"{assignment.task} is about to join on {assignment.node}", (assignment.node,), node.silent_since
        )
    text = _wait_reason_text(job, node, "worker")
    # At the last heartbeat, the worker had been blocked for `waited_s` and was to be restarted in `retry_s`.
    since = node.last_heartbeat_at - (worker.waited_s or 0.0)
    if worker.retry_s is None:
        return make_wait(text, since)
    return make_wait(f"{text}, restarts in", since, node.last_heartbeat_at + worker.retry_s)


def _offline_outlook(
    core: Core, now: float, job: Job, assignment: Assignment, node: Node, busy_nodes: Mapping[str, str]
) -> tuple[str, float | None]:
    """Return what will become of a task whose node is offline, and the time, if any, when it moves to another node."""
    lost_at = assignment.away_since if assignment.away_since is not None else node.since
    offline = f"offline, {node.reason}"
    if not assignment.movable:
        if (until := takeover_time(assignment, lost_at, core.rules)) is None:
            return f"{node.reason}; offline", None
        if until > now:
            return f"{offline}; a neighbour takes over its samples in", until
        return f"{offline}; no neighbour is available to take over its samples", None
    if (until := plan_recovery(job, assignment, lost_at, core.node_table, core.rules).due_at) is None:
        return f"{offline}; its only checkpoint is there", None
    if until > now:
        return f"{offline}; it moves to another node in", until
    remedy = f"; bring {node.node} back, or start another node" if assignment.dataless_slot else ""
    reasons_suffix = _refusals_suffix(core, job, assignment, busy_nodes)
    return f"{offline}; no other node is available to take it{reasons_suffix}{remedy}", None


def _refusals_suffix(core: Core, job: Job, assignment: Assignment, busy_nodes: Mapping[str, str]) -> str:
    """Return the reasons why no other node takes the task, as the end of a sentence. It is empty if there are none."""
    task_needs = needs_of_task(job, assignment)
    others = (node for node in core.node_table if node.node != assignment.node)
    by_node = {node.node: refusals(node, task_needs, job, busy_nodes) for node in others}
    reasons = merge_problems((name, reason.text) for name, found in by_node.items() for reason in found)
    shortages = [
        (found[0].missing_bytes, name) for name, found in by_node.items() if [each.kind for each in found] == ["memory"]
    ]
    if job.is_chain and shortages:
        missing_bytes, name = min(shortages)
        reasons.insert(
            0, f"{max(1, round(missing_bytes / 1e6))} MB of memory are missing on {name}, which comes closest"
        )
    return f": {'; '.join(reasons[:MAX_REASONS])}" if reasons else ""


def _wait_reason_text(job: Job, node: Node | None, wait_reason: WaitReason) -> str:
    """Return why the job's worker on a node cannot begin, as the words that follow 'waits for pi-1: '.

    `wait_reason` is "absent" if the node was never seen, is offline or drains, "unheard" if it has sent no heartbeat
    yet, "start" if the worker is not started, "anew" if it is restarting, and "worker" if the worker's own state
    explains it.
    """
    absence = absence_refusal(node)
    worker = worker_of(job, node)
    if wait_reason == "absent" and absence:
        return absence.text
    if wait_reason == "unheard":
        return NOT_SEEN_YET.text
    # Checking for a task with data ("slot") and no role finds a node that is excluded or lacks a valid certificate.
    if job.sealed and node and (refusal := permission_refusal(node, "", "slot", job)):
        return refusal.text
    if wait_reason == "start" or worker is None:
        return "its worker is not started yet"
    if wait_reason == "anew" or (node and job.is_stale(node.node, worker.incarnation)):
        return "its worker is restarting"
    if node and (problem := late_worker_problem(job, node, worker)):
        return problem
    problems_suffix = f": {'; '.join(worker.problems)}" if worker.problems else ""
    return f"worker {worker.phase}{problems_suffix}"


# -- what tasks and workers say themselves ---------------------------------------------------


def root_state(core: Core, job: Job) -> tuple[TaskState, Node] | None:
    """Return the root task's reported state and its node, or None unless it is live there."""
    assignment = job.root_assignment
    if assignment and assignment.incarnation and (node := core.node_table.get(assignment.node)):
        return (state, node) if (state := task_state(job, assignment, node)) else None
    return None


def _machine_wait(job: Job, state: TaskState, node: Node) -> JobWait:
    """Convert the wait that a task's state machine reports, from task ids to nodes and to the coordinator's clock.

    The task has `have` of the `need` things that `what` names, and waits for the tasks in `who`. `then` says what
    happens at the deadline.
    """
    waiting = state.waiting
    assert waiting is not None

    nodes = tuple(dict.fromkeys(each.node if (each := job.assignment_of(task)) else task for task in waiting.who))
    text = f"{waiting.have} of {waiting.need} {waiting.what}" if waiting.need else waiting.what
    if nodes:
        text += f", waiting for {format_list(nodes)}"
    if waiting.until is not None:
        text += f", {waiting.then} in"
    worker = worker_of(job, node)
    # The task made its report at `state.now` on the job's clock, which was `age_s` before the last heartbeat.
    clock_offset = node.last_heartbeat_at - (worker.age_s if worker else 0.0) - state.now
    return JobWait(
        text,
        nodes,
        waiting.since + clock_offset,
        None if waiting.until is None else waiting.until + clock_offset,
        reported_at=state.now + clock_offset,
        awaited_tasks=waiting.who,
    )


def _self_reported_wait(job: Job, assignment: Assignment, node: Node) -> JobWait | None:
    """Return what a live task waits for, which is its checkpoint from another node or whatever it reports itself."""
    state = task_state(job, assignment, node)
    if state is None and assignment.pending_source:
        return JobWait(
            f"{assignment.task} is restored on {node.node} from {assignment.checkpoint_source}",
            (assignment.checkpoint_source,),
            assignment.live_at,
        )
    if (
        state is None
        or state.waiting is None
        or state.finished
        or assignment.task == job.root
        or state.now - state.waiting.since < MIN_REPORTED_WAIT_S
    ):
        return None
    wait = _machine_wait(job, state, node)
    verb = "has" if state.waiting.need else "waits for"
    idle_task = "" if state.waiting.need or state.waiting.who else assignment.task
    return replace(
        wait,
        text=f"{assignment.task} on {node.node} {verb} {wait.text}",
        nodes=wait.nodes or (node.node,),
        minor=True,
        idle_task=idle_task,
    )


def _oversized_table_waits(core: Core, job: Job) -> Iterator[JobWait]:
    """Yield a wait for the nodes whose table of tasks is too large to send, one for each reason."""
    nodes_by_reason = grouped(
        (node.unsent_reason, name)
        for name in sorted(job.participants())
        if (node := core.node_table.get(name)) and node.unsent_reason
    )
    for reason, names in nodes_by_reason.items():
        yield JobWait(f"{format_list(names)} cannot be sent its tasks: {reason}", tuple(names), job.since)


def _disk_waits(core: Core, job: Job) -> Iterator[JobWait]:
    """Yield a wait for the nodes that cannot write checkpoints. Their tasks' output is held back until they can."""
    waits_by_problem: dict[str, list[JobWait]] = {}
    for name in sorted(job.participants()):
        node = core.node_table.get(name)
        worker = worker_of(job, node)
        if node and node.online and worker and worker.phase == READY and worker.waited_s is not None:
            since = node.last_heartbeat_at - worker.waited_s
            until = None if worker.retry_s is None else node.last_heartbeat_at + worker.retry_s
            text = "; ".join(worker.problems)
            waits_by_problem.setdefault(mask_paths_and_numbers(text), []).append(JobWait(text, (name,), since, until))
    for similar_waits in waits_by_problem.values():
        nodes = tuple(wait.nodes[0] for wait in similar_waits)
        yield _merge_waits(f"{format_list(nodes)}: {similar_waits[0].text}, tries again in", nodes, similar_waits)

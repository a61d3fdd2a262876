"""Applies the nodes' heartbeats to the coordinator's counters, round histories and state of their jobs.

A heartbeat has one report for each worker. The root is the task whose checkpoints make a round final, and they are
labelled with their rounds. This module does no I/O.
"""

from __future__ import annotations

from collections import Counter
from typing import Final

from msgspec import UNSET
from msgspec.structs import replace

from fog_common.runtime.machine import RoundRecord
from fog_common.wire.api.states import ENDED_STATES, FAILED, PAUSED, PLACED_STATES, PREPARING, RUNNING
from fog_common.wire.control.messages import Heartbeat, TaskState, WorkerState
from fog_common.wire.data.boxes import MAX_BOXES
from fog_common.wire.serving.monitoring import ClassCounts
from fog_coordinator.fleet.fleet_state import FleetState
from fog_coordinator.jobs.budgets import enforce_budgets
from fog_coordinator.jobs.watchdog import Watchdog
from fog_coordinator.security.rate_limit import RateLimit
from fog_coordinator.state.counters import flatten_counters
from fog_coordinator.state.jobs.assignments import Assignment
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.job_notes import record_notes
from fog_coordinator.state.jobs.job_table import JobEntry
from fog_coordinator.state.jobs.job_warnings import record_warnings
from fog_coordinator.state.jobs.privacy_spent import record_noise
from fog_coordinator.state.jobs.serving_reports import serving_state
from fog_coordinator.state.jobs.source_reports import believed_sources
from fog_coordinator.state.jobs.worker_reports import (
    READY,
    are_counters_plausible,
    drop_non_finite_metrics,
    record_checkpoints,
)
from fog_coordinator.state.nodes.node import Node
from fog_coordinator.state.problem_texts import add_node_names, truncate_text
from fog_coordinator.telemetry.energy import forget_readings, share_energy
from fog_coordinator.telemetry.missing_updates import fail_if_quorum_missed, record_crash, record_faults
from fog_learning.serving.inference.answer_classes import AnswerClasses, answer_classes

MAX_CRASHES: Final = 5
"""A job that is still preparing fails once a node's worker has crashed this many times."""
MAX_LOG_LINE_BURST: Final = 50
"""The number of lines that one node may add to a job's log at once, so that it cannot push out those of the others."""
LOG_LINE_REFILL_S: Final = 30.0
"""After the burst, a node may add one line in this time."""
MAX_UNACKNOWLEDGED_ROUNDS: Final = 4
"""When a root repeats more rounds than this in its heartbeats, it is sent a Desired that acknowledges them."""


class HeartbeatHandler:
    """Applies a heartbeat to its node, and each worker's report in it to that worker's job."""

    def __init__(self, fleet_state: FleetState, watchdog: Watchdog) -> None:
        self._fleet_state = fleet_state
        self._watchdog = watchdog
        self._rate_limit = RateLimit(MAX_LOG_LINE_BURST, 1.0 / LOG_LINE_REFILL_S)

    def on_heartbeat(self, now: float, heartbeat: Heartbeat) -> Node | None:
        """Apply a heartbeat and return its node, or return None if the node must announce itself first."""
        fleet_state = self._fleet_state
        job_table, node_table = fleet_state.job_table, fleet_state.node_table
        known_node = node_table.get(heartbeat.node)
        was_online = known_node.online if known_node else False
        is_first_on_connection = known_node.awaits_heartbeat if known_node else True
        had_said_goodbye = known_node.said_goodbye if known_node else False  # it has announced that it will leave
        old_agent_process = known_node.totals.process if known_node else ""
        last_heartbeat_at = known_node.last_heartbeat_at if known_node else 0.0
        node = node_table.on_heartbeat(now, heartbeat)
        if node is None:
            return None
        old_namesakes = node.namesakes
        # `retained_jobs` are those whose placement is on the node's disk, although it runs no worker for them.
        fleet_state.desired_state.record_stored_tables(node, heartbeat.retained_jobs, heartbeat.workers)
        heartbeat = self._drop_obsolete_workers(node, heartbeat)
        if old_namesakes - node.namesakes:  # it may now take part in the jobs of these names
            self._watchdog.on_node_announced(now, node)
        old_workers = node.workers
        node.workers = {worker.job: worker for worker in heartbeat.workers}
        entries = [
            entry for name in node.workers if (entry := job_table.get(name)) and self._is_participant(entry, node)
        ]
        placed = [entry for entry in entries if entry.job.state in PLACED_STATES]
        paused = [entry for entry in entries if entry.job.state not in (*PLACED_STATES, *ENDED_STATES)]
        if is_first_on_connection or old_workers.keys() != node.workers.keys():
            forget_readings(job_table.jobs, heartbeat)
        # 0 means that there has been no heartbeat since the coordinator started.
        last_heartbeat_at = last_heartbeat_at or min((entry.job.submitted_at for entry in placed), default=now)
        ending_ids = fleet_state.ending_jobs.on_heartbeat(node)  # jobs that wait for this node's last report to end
        # The last reports of a job that has failed or was cancelled count as well.
        ended = [
            entry
            for entry in entries
            if entry.job.id in ending_ids
            or (
                entry.job.state in ENDED_STATES
                and now < entry.job.since + fleet_state.rules.final_report_wait_s(len(entry.job.assignments))
            )
        ]
        charged_jobs = [entry.job for entry in (*placed, *paused, *ended)]
        node.energy_reading = share_energy(now, charged_jobs, heartbeat, node.energy_reading, now - last_heartbeat_at)
        node.energy_j = dict(heartbeat.energy_j)
        node.privacy_ledgers = heartbeat.privacy_ledgers or ()
        if old_agent_process not in ("", node.totals.process):
            fleet_state.effects.write(node.row())
        for entry in placed:
            self._on_worker_report(now, entry, node, old_workers.get(entry.job.id), node.workers[entry.job.id])
        for entry in paused:
            self._on_paused_job_report(now, entry, node, node.workers[entry.job.id])
        for entry in ended:
            self._on_ended_job_report(now, entry, node, node.workers[entry.job.id], entry.job.id in ending_ids)
        if not was_online or is_first_on_connection or had_said_goodbye != node.said_goodbye:
            self._watchdog.on_node_changed(now, node)
        if node.said_goodbye and not had_said_goodbye:
            node.leaving_since = now
            fleet_state.desired_state.mark_changed(node.node)
        for name in old_workers.keys() - node.workers.keys():
            if former := job_table.get(name):
                fleet_state.schedule_reconcile(now, former.job, node.node)
                if (
                    former.job.state == PAUSED
                    and self._is_participant(former, node)
                    and self._rate_limit.try_acquire(now, name, node.node)
                ):
                    fleet_state.write_job_soon(now, former.job)  # to store its worker's last report
        fleet_state.send_desired(now, node)
        return node

    def record_rounds(self, now: float, entry: JobEntry, records: tuple[RoundRecord, ...]) -> None:
        """Add the closed rounds that the root reports to the job's history, without their non-finite metrics."""
        job = entry.job
        finite, lines = drop_non_finite_metrics(job, records)
        for text in lines:
            self._fleet_state.log(now, job, text)
        if rows := entry.history.add(now, finite, max_round=job.rounds):
            self._fleet_state.effects.write(*rows)
            job.adopted_round = 0  # it stood in for the newest round of a job that was recovered from its nodes
            self._fleet_state.write_job_soon(now, job)
            if job.tree_view is not UNSET:  # the aggregation tree is automatic, and may change between rounds
                entry.round_closed = True
                self._fleet_state.schedule_reconcile(now, job, "")

    def _drop_obsolete_workers(self, node: Node, heartbeat: Heartbeat) -> Heartbeat:
        """Return the heartbeat without the workers of removed jobs, and of jobs whose name another one has.

        A node that reports no such worker and has applied its Desired has deleted those jobs' files, so they are
        forgotten.
        """
        workers = [
            worker for worker in heartbeat.workers if not self._fleet_state.desired_state.is_obsolete(node, worker)
        ]
        if len(workers) < len(heartbeat.workers):
            return replace(heartbeat, workers=tuple(workers))
        if node.removed_jobs and node.has_confirmed_desired:
            node.removed_jobs = {}
            self._fleet_state.effects.write(node.row())
        return heartbeat

    def _on_ended_job_report(self, now: float, entry: JobEntry, node: Node, worker: WorkerState, awaited: bool) -> None:
        """Apply a late report for an ended job. If it is `awaited`, its errors may still fail the job."""
        self._record_counters(now, entry, node.node, worker)
        if awaited:
            record_faults(entry, node.node, worker)  # failures of computations, such as a training
            if any(state.op_failure is not None for state in worker.tasks):
                fail_if_quorum_missed(now, entry, self._fleet_state)
        self._fleet_state.write_job_soon(now, entry.job)

    def _on_paused_job_report(self, now: float, entry: JobEntry, node: Node, worker: WorkerState) -> None:
        """Record a paused job's last counters, the checkpoints from which it will resume, and its root's rounds."""
        self._record_counters(now, entry, node.node, worker)
        if worker.phase == READY:
            record_checkpoints(entry, node.node, None, worker)
        root = entry.job.root_assignment
        for state in worker.tasks:
            # An instance of a task is one run of it, known by its worker and the view in which it began.
            is_last_root_instance = (
                root
                and root.task == state.task
                and root.live_since_view == state.since_view
                and root.last_instance == (node.node, worker.incarnation)
            )
            if is_last_root_instance:
                self._on_root_report(now, entry, state)

    def _on_root_report(self, now: float, entry: JobEntry, state: TaskState) -> None:
        """Record the root's rounds, after dropping from the history any that come after its last checkpoint.

        The root reports only checkpointed rounds, so a later round in the history was lost and is not in its model.
        """
        newest = entry.history.newest_round
        last_checkpoint = max([0, *state.checkpoint_labels])
        if state.checkpoint_labels and last_checkpoint < newest:
            self._fleet_state.effects.write(*entry.history.truncate_after(last_checkpoint))
            start = f"resumes after round {last_checkpoint}" if last_checkpoint else "restarts from scratch"
            lost_rounds = (
                f"round {newest}" if last_checkpoint + 1 == newest else f"rounds {last_checkpoint + 1} to {newest}"
            )
            self._fleet_state.log(
                now, entry.job, f"{state.task} {start}: no later checkpoint is available, so it repeats {lost_rounds}"
            )
        if state.history:
            self.record_rounds(now, entry, state.history)

    def _on_worker_report(
        self, now: float, entry: JobEntry, node: Node, old: WorkerState | None, new: WorkerState
    ) -> None:
        """Apply a worker's report to a job that is placed on nodes. `old` is the previous report from that node."""
        job = entry.job
        fleet_state = self._fleet_state
        self._record_counters(now, entry, node.node, new)
        if fleet_state.desired_state.lacks_assignment(job, node.node):
            return
        if job.serves:
            record_class_counts(now, entry, node)
        job.record_incarnation(node.node, new.incarnation)
        newest_incarnation = 0
        for node_assignment in job.assignment_index.involving(node.node):
            last_node, last_incarnation = node_assignment.last_instance
            if last_node == node.node and last_incarnation > newest_incarnation:
                newest_incarnation = last_incarnation
        # Incarnation 0 means that this agent has not started a worker yet. A stale worker is one that must be replaced.
        if 0 < new.incarnation < newest_incarnation and not job.is_stale(node.node, new.incarnation):
            job.stale_incarnations[node.node] = new.incarnation
            self._log_node_message(
                now, job, node.node, "the worker on {} restarts", "a newer one has run on another machine with this id"
            )
            fleet_state.desired_state.mark_changed(node.node, force=True)
        for note in record_notes(job, node.node, new.classes.notes if new.classes else ()):
            self._log_node_message(now, job, node.node, "{}", note)
            fleet_state.write_job_soon(now, job)
        for text in record_faults(entry, node.node, new):
            self._log_node_message(now, job, node.node, "{} contributed nothing to this round", text)
        if new.made_progress:
            job.worker_crashes.pop(node.node, None)
        if new.start_s is not None:
            job.worker_start_s[node.node] = new.start_s
        if old is None or (old.phase, old.incarnation, old.problems) != (new.phase, new.incarnation, new.problems):
            fleet_state.schedule_reconcile(now, job, node.node)
            if new.phase == "exited" or new.given_up:  # after too many exits, the agent gives up restarting it
                self._on_worker_crashed(now, entry, node, new)
        if new.phase == READY:
            record_checkpoints(entry, node.node, old if old and old.phase == READY else None, new)
        for state in new.tasks:
            assignment = job.assignment_of(state.task) if state.since_view else None
            instance = node.node, state.since_view, new.incarnation
            if assignment is None or (assignment.node, assignment.live_since_view, assignment.incarnation) != instance:
                continue
            if assignment.pending_source:
                # The task runs, so the node that supplied its checkpoint may leave.
                assignment.checkpoint_fetched = True
                if not state.checkpoint_labels:
                    reason = f"neither {assignment.checkpoint_source} nor its replica holder has a checkpoint of it"
                    fleet_state.log(now, job, f"{assignment.task} restarts from scratch on {node.node}: {reason}")
                fleet_state.reindex_job(now, job)
            if state.task == job.root:
                self._on_root_report(now, entry, state)
                if len(state.history) > MAX_UNACKNOWLEDGED_ROUNDS:
                    fleet_state.desired_state.mark_changed(node.node, force=True)
            # The root has finished without an error and has nothing left to send, yet the job is still running. Its
            # result must have gone to an earlier coordinator, and a new view makes it send that again.
            root_has_delivered = state.task == job.root and state.finished and not (state.busy or state.reason)
            if root_has_delivered and job.state == RUNNING and new.view >= job.view:
                fleet_state.raise_view(
                    now, job, f"an earlier coordinator had the result; {state.task} delivers it again"
                )
            if state.finished and state.reason and job.state == RUNNING:
                # The failure of a movable task, one without data such as a server, always ends the job.
                if not assignment.movable and self._tolerate_task_failure(now, entry, assignment, state.reason):
                    continue
                # `owners` gives the node of each slot and task that the reason mentions.
                reason = f"{state.task} on {node.node}: {add_node_names(state.reason, job.owners)}"
                fleet_state.end_job(now, job, job.final_state(state.reason), reason)
        if node.leaving:  # it is being drained, or has said goodbye
            fleet_state.schedule_reconcile(now, job, node.node)
        enforce_budgets(now, entry, fleet_state, node.node)

    def _is_participant(self, entry: JobEntry, node: Node) -> bool:
        """Whether the node should run the job or has run it. Reports about the job from other nodes are ignored."""
        should_run = self._fleet_state.desired_state.should_run(node.node, entry.job.id)
        return should_run or entry.worker_counters.has_node(node.node)

    def _record_counters(self, now: float, entry: JobEntry, node: str, worker: WorkerState) -> None:
        """Record a worker's privacy spending and warnings, and its counters if they are plausible."""
        entry.has_unsaved_reports = True
        reporter = self._fleet_state.node_table.get(node) if worker.sources else None
        counters = flatten_counters(worker, believed_sources(entry.job, reporter, worker) if reporter else ())
        if worker.epsilon_spent:
            entry.job.epsilon_spent = max(entry.job.epsilon_spent or 0.0, worker.epsilon_spent)
        record_noise(entry, worker)
        for text in record_warnings(entry.job, node, worker.warnings or ()):
            self._log_node_message(now, entry.job, node, "warning of {}", text)
            self._fleet_state.write_job_soon(now, entry.job)
        if are_counters_plausible(now, entry, node, worker, counters):
            entry.job.traffic.update(node, worker)
            growth = entry.worker_counters.update(now, node, worker.incarnation, counters)
            if entry.job.serves:
                entry.activity.add_growth(now, node, growth)
            elif entry.history.newest_round:
                entry.recent_loads.record(node, entry.history.newest_round, entry.total_load(node))
            entry.usage.update(node, worker, len(entry.history.rounds))

    def _tolerate_task_failure(self, now: float, entry: JobEntry, assignment: Assignment, reason: str) -> bool:
        """Record that a task with data has failed, and return whether the job can continue.

        It can if another task with data has not failed, or if it is a serving job, whose worker is then replaced.
        """
        job = entry.job
        if _failure_key(assignment) not in job.warned:
            job.warned = {
                *(name for name in job.warned if not name.startswith(f"{assignment.task} failed")),
                _failure_key(assignment),
            }
            self._log_node_message(
                now,
                job,
                assignment.node,
                f"the {assignment.role} on {{}} has failed",
                add_node_names(reason.removeprefix(f"{assignment.task} "), job.owners),
            )
            self._fleet_state.schedule_reconcile(now, job, assignment.node)
            if job.serves:
                job.stale_incarnations[assignment.node] = assignment.incarnation
                self._fleet_state.desired_state.mark_changed(assignment.node, force=True)
        return job.serves or any(_failure_key(other) not in job.warned for other in job.assignments if other.slot >= 0)

    def _log_node_message(self, now: float, job: Job, node: str, prefix: str, text: str) -> None:
        """Add a node's message to the job's log, within the node's rate limit. `{}` in `prefix` stands for the node."""
        if self._rate_limit.try_acquire(now, job.id, node):
            self._fleet_state.effects.write(
                self._fleet_state.job_table[job.id].node_messages.add(now, node, prefix, text)
            )

    def _on_worker_crashed(self, now: float, entry: JobEntry, node: Node, worker: WorkerState) -> None:
        job = entry.job
        reason = "; ".join(worker.problems) or "no reason given"
        count = record_crash(entry, node.node, worker, reason)
        if not count:
            return
        self._log_node_message(
            now, job, node.node, "{} gave up the job" if worker.given_up else "the worker on {} ended", reason
        )
        if job.rollout:
            job.rollout.on_worker_crashed(node.node, reason, worker.given_up)
        if node.node == job.spare_node:
            return
        # A job that has begun earlier or that serves a model survives any number of crashes.
        if job.state == PREPARING and not (job.is_in_progress or job.serves) and count >= MAX_CRASHES:
            job.problems = [truncate_text(f"{node.node}: its worker ended {count} times: {reason}")]
            self._fleet_state.end_job(now, job, FAILED, job.problems[0])


def _failure_key(assignment: Assignment) -> str:
    """Return the key in `job.warned` for a failure of this instance of the task. A later instance has another key."""
    return f"{assignment.task} failed/{assignment.live_since_view}"


def record_class_counts(now: float, entry: JobEntry, node: Node) -> None:
    """Record the window in the node's last report, unless it is known already or cannot be true.

    The names of the classes come from the coordinator's own record of the version.
    """
    job = entry.job
    state = serving_state(job, node)
    if job.serving is None or state is None or not state.monitor or not (reported := state.monitor.classes):
        return
    window = (node.workers[job.id].incarnation, reported.window)
    if entry.activity.has_window(node.node, window):
        return
    served = next((each for each in job.serving.all_versions if each.version == reported.version), None)
    classes = answer_classes(served.export.signature) if served else None
    if classes is None or not _is_possible(reported, classes):
        return
    counts = Counter[str]()
    for index, count in reported.counts.items():
        counts[classes.names[index]] += count
    entry.activity.add_classes(now, node.node, window, reported.answers, counts)


def _is_possible(reported: ClassCounts, classes: AnswerClasses) -> bool:
    max_total = reported.answers * (MAX_BOXES if classes.kind == "objects" else 1)
    rounding = len(reported.counts) // 2
    has_known_classes = all(index < len(classes.names) for index in reported.counts)
    return has_known_classes and sum(reported.counts.values()) <= max_total + rounding

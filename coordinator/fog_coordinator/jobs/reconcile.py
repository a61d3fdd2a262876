"""Keeps the placement of each job in line with the state of its nodes, and decides when a job can begin.

Reconciling brings the table up to date after nodes have come, gone or begun to leave. This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Collection
from itertools import chain

from fog_common.errors import ConfigError, StillPlanning
from fog_common.wire.api.states import FAILED, PLACED_STATES, PREPARING, RUNNING
from fog_common.wire.types import MAX_ITEMS
from fog_coordinator.fleet.fleet_state import FleetState
from fog_coordinator.jobs import admission
from fog_coordinator.jobs.pacing import apply_measured_pace
from fog_coordinator.jobs.pausing import continue_if_ready, pause, resume
from fog_coordinator.jobs.replan import may_fit_later, measured_memory_problems, replan
from fog_coordinator.jobs.tree_changes import change_tree_if_cheaper
from fog_coordinator.moves.moves import place_root_elsewhere
from fog_coordinator.moves.next_view import update_table
from fog_coordinator.placement.oversize import oversize_reason
from fog_coordinator.preflight.column_order import apply_file_order
from fog_coordinator.preflight.consistency import fix_shared_facts, record_node_scales
from fog_coordinator.preflight.flower import apply_flower_strategy, strategy_suffix
from fog_coordinator.preflight.frozen_base import agree_on_base
from fog_coordinator.preflight.privacy import privacy_problems
from fog_coordinator.preflight.readiness import all_workers_failed_reason, preflight, skippable_nodes
from fog_coordinator.preflight.vocabulary import encoded_inputs, recompute_layout
from fog_coordinator.serving.lifecycle import admit_serving_jobs, start_serving_if_ready
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.job_table import JobEntry
from fog_coordinator.state.problem_texts import truncate_text
from fog_learning.core.registry import plan_of


class Reconciler:
    """Starts waiting jobs, runs their preflight, and keeps the tables of placed jobs in line with their nodes."""

    def __init__(self, fleet_state: FleetState) -> None:
        """`fleet_state` holds all nodes and jobs, and the coordinator's timeouts and limits (`rules`).

        Its `desired_state` tracks what each node is told to run, and `reindex_job` brings that up to date.
        """
        self._fleet_state = fleet_state

    def admit_waiting_jobs(self, now: float) -> None:
        """Start waiting jobs in order of submission.

        A job that must wait keeps its claim on the nodes that it needs.
        """
        fleet_state = self._fleet_state
        fleet_state.next_admission_at = None
        for job, log_line in chain(
            admit_serving_jobs(now, fleet_state),
            admission.admit_waiting_jobs(now, fleet_state.job_table, fleet_state.node_table, fleet_state.rules),
        ):
            fleet_state.log(now, job, log_line)
            fleet_state.write_job(job)
            if job.state == PREPARING:
                self.reconcile(now, job)

    def reconcile(self, now: float, job: Job, nodes: Collection[str] = ()) -> None:
        """Bring a placed job's table up to date and, if the job is preparing, see whether it can begin.

        This examines only the assignments on `nodes`, the nodes that have changed, and the unsettled ones: all but the
        running tasks with data that have no move or timeout pending. Setting `entry.unsettled_assignments` to None
        makes the next pass examine all of them.
        """
        fleet_state = self._fleet_state
        entry = fleet_state.job_table[job.id]
        # A sealed job is encrypted end to end, and nodes may have gained or lost the right to its key.
        if job.sealed and fleet_state.desired_state.has_membership_changed(
            job, job.participants() if entry.unsettled_assignments is None else nodes
        ):
            fleet_state.reindex_job(now, job)
        # Leave the table alone while some node may know a newer one than the coordinator does.
        if (
            job.state not in PLACED_STATES
            or fleet_state.desired_state.may_have_newer_table(job)
            or (job.state == PREPARING and not self._preflight(now, entry))
        ):
            entry.unsettled_assignments = None
            return
        if entry.round_closed:
            entry.round_closed = False
            change_tree_if_cheaper(now, entry, fleet_state)
        on_changed_nodes = (assignment for node in nodes for assignment in job.assignment_index.on_node(node))
        assignments = job.assignment_index.in_order([*entry.watched_assignments, *on_changed_nodes])
        # The job's result needs each node's input statistics if the nodes scale their data separately.
        record_node_scales(job, fleet_state.node_table, {assignment.node for assignment in assignments})
        is_training = job.state == RUNNING and not job.serves
        if is_training and (reason := all_workers_failed_reason(job, fleet_state.node_table)):
            fleet_state.end_job(now, job, FAILED, reason)
            return
        view_raised, log_lines = update_table(
            now, job, fleet_state.node_table, fleet_state.rules, fleet_state.occupied_by_others(job), assignments
        )
        for text in log_lines:
            fleet_state.log(now, job, text)
        if view_raised or log_lines:
            fleet_state.write_job(job)
        # The root task, which makes rounds final, may repeat rounds if it has restarted in this view.
        root = job.root_assignment
        if view_raised and root is not None and root.live_since_view == job.view:
            entry.history.last_reported_round = 0
        unsettled = [
            assignment for assignment in assignments if not assignment.is_settled or self._is_leaving(assignment.node)
        ]
        # A moving task has a `successor`, the node that prepares to take it. After the move it fetches its checkpoint
        # from the node `checkpoint_source`.
        moves = []
        for assignment in unsettled:
            leaving_nodes = list(filter(self._is_leaving, assignment.nodes))
            if leaving_nodes or assignment.successor or assignment.checkpoint_source:
                moves.append((assignment.task, assignment.successor, assignment.checkpoint_source, leaving_nodes))
        # What the nodes are told to run needs an update only if one of these has changed.
        indexed_state = (job.state, job.view, moves)
        if indexed_state != entry.indexed_state:
            fleet_state.reindex_job(now, job)
        entry.unsettled_assignments = unsettled
        entry.indexed_state = indexed_state

    def _is_leaving(self, name: str) -> bool:
        node = self._fleet_state.node_table.get(name)
        return node is not None and node.leaving

    def _refuse_job(self, now: float, entry: JobEntry, problems: list[str]) -> bool:
        """End a job that cannot begin, and return False for `_preflight` to pass on."""
        entry.job.problems = [truncate_text(text) for text in problems[:MAX_ITEMS]]
        entry.job.refused = True
        self._fleet_state.end_job(now, entry.job, FAILED, "; ".join(problems))
        return False

    def _preflight(self, now: float, entry: JobEntry) -> bool:
        """Evaluate the workers' preflight reports, and start the job if they allow it.

        Return False if it has failed.
        """
        job, fleet_state, node_table = entry.job, self._fleet_state, self._fleet_state.node_table
        if not job.view:  # it has no table yet
            return True
        if job.serves:
            start_serving_if_ready(now, job, fleet_state)
            return True
        if job.is_in_progress:  # it is resuming from a pause
            continue_if_ready(now, job, fleet_state)
            return True
        if entry.file.privacy.is_enabled and (problems := privacy_problems(job, entry.file, node_table)):
            return self._refuse_job(now, entry, problems)
        pending, problems = preflight(job, node_table)
        if problems:
            # If the root's node forbids the job's aggregation strategy, another node may allow it.
            if log_line := place_root_elsewhere(job, node_table, fleet_state.occupied_by_others(job)):
                fleet_state.raise_view(now, job, log_line)
                return True
            if not any(pending_node.online for pending_node in pending):
                return self._refuse_job(now, entry, problems)
        skipped_nodes = skippable_nodes(now, job, entry.file, pending, fleet_state.rules)
        if skipped_nodes is not None and not problems:  # None means that the job must wait for the pending nodes
            # The workers' measurements may show that another placement, or another cut of the model, is better.
            busy_nodes = fleet_state.occupied_by_others(job)
            try:
                log_line = replan(job, entry.file, entry.method, node_table, busy_nodes)
            except StillPlanning:
                return True
            except ConfigError as error:
                if not may_fit_later(job, entry.file, node_table, busy_nodes):
                    return self._refuse_job(now, entry, [str(error)])
                # It frees its nodes, because two such jobs could wait for each other.
                pause(now, job, fleet_state, "measured: the free nodes have too little memory")
                job.assignments = []
                resume(now, job, fleet_state, "waiting for nodes that other jobs use")
                return False
            if log_line:
                entry.invalidate_index()
                fleet_state.raise_view(now, job, log_line)  # the workers' job file has changed, if not their table
                return True
            if problems := measured_memory_problems(job, entry.method, node_table):
                return self._refuse_job(now, entry, problems)
            if reason := oversize_reason(entry.file, entry.method, job.blocks, node_table):
                return self._refuse_job(now, entry, [reason])
            try:
                # A job written for the Flower framework takes on the aggregation strategy of its app.
                amendments = (
                    amend(entry, node_table) for amend in (apply_flower_strategy, apply_file_order, apply_measured_pace)
                )
                if log_line := "; ".join(filter(None, amendments)):
                    fleet_state.raise_view(now, job, log_line)
                    return True
                job.inputs = job.inputs or encoded_inputs(job, node_table, fleet_state.credentials.keys)
            except ConfigError as error:
                return self._refuse_job(now, entry, [str(error)])
            job.enter(now, RUNNING)
            job.started_at = now
            job.worker_crashes = {}
            fix_shared_facts(job, node_table)
            recompute_layout(entry)  # encoding categorical columns may have changed the shapes of the model's arrays
            # This line says whether the base (the frozen weights) is sent. That is moot if the method's settings name
            # the layers to share.
            if (base_line := agree_on_base(job, node_table)) and not entry.method.shared(plan_of(entry.file)[1]):
                fleet_state.log(now, job, base_line)
            node_count = len(job.occupied_nodes())
            if skipped_nodes:
                passed = f"{node_count - len(skipped_nodes)} of {node_count} nodes, without {', '.join(skipped_nodes)}"
            else:
                passed = f"{node_count} nodes"
            activity = "training" if job.rounds else "the job"
            fleet_state.log(now, job, f"preflight passed on {passed}: {activity} begins{strategy_suffix(entry)}")
        return True

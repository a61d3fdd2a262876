"""Runs the coordinator's periodic checks for what no event announces, such as silent nodes and overdue tasks.

One pass of these checks is a *sweep*. It also hands out free slots, whose nodes `job.roster` lists. To *reconcile* a
job is to bring its placement table up to date. This module does no I/O.
"""

from __future__ import annotations

from typing import Final

from fog_common.wire.api.states import CANCELLED, PLACED_STATES, PREPARING, QUEUED, RUNNING, WAITING
from fog_coordinator.fleet.fleet_state import FleetState
from fog_coordinator.jobs import late_join
from fog_coordinator.jobs.budgets import enforce_budgets
from fog_coordinator.jobs.pacing import compress_if_link_turned_thin
from fog_coordinator.jobs.replan import relocate
from fog_coordinator.placement.eligible import is_available
from fog_coordinator.serving.members import update_members
from fog_coordinator.serving.rollout_controller import RolloutController
from fog_coordinator.serving.split_controller import SplitController
from fog_coordinator.serving.takeover_controller import TakeoverController
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.job_table import JobEntry
from fog_coordinator.state.jobs.worker_reports import worker_of
from fog_coordinator.state.nodes.node import Node
from fog_coordinator.state.nodes.node_table import NodeTable
from fog_learning.core.registry import personalised_model_policy

SWEEPS_PER_FULL_CHECK: Final = 10
"""After this many sweeps every job that has tasks on nodes is reconciled in full, even without a change."""
NODES_PER_SWEEP: Final = 100
"""A routine pass over the whole fleet waits one sweep per this many nodes, which bounds a sweep's mean cost."""
CANCELLED_BY_USER: Final = "cancelled by its user"


class Watchdog:
    """Sweeps every `sweep_s`, and schedules the work that follows from changes of nodes.

    The silence of nodes does not count while `connected` is False, that is, while the broker is unreachable.
    """

    def __init__(self, fleet_state: FleetState) -> None:
        self._fleet_state = fleet_state
        self.rollout_controller = RolloutController(fleet_state)
        self._split_controller = SplitController(fleet_state)
        """Reviews where serving jobs cut their models to spread the layers over several nodes."""
        self._takeover_controller = TakeoverController(fleet_state)
        self.connected = True
        self.next_sweep_at: float | None = None
        """The time of the next sweep, or None before the first event."""
        self._sweeps = 0

    def sweep(self, now: float) -> None:
        """Check for silent nodes, overdue tasks, free slots, and jobs that have used up a budget of their job file.

        A node that has not confirmed its desired state, the list of what it should run, is sent it again.
        """
        fleet_state, rules = self._fleet_state, self._fleet_state.rules
        self.next_sweep_at = now + rules.sweep_s
        if self.connected:
            for node in fleet_state.node_table.expire_silent_nodes(now):
                self.on_node_changed(now, node)
            self.rollout_controller.sweep(now)
            self._split_controller.sweep(now)
        self.place_machines(now)
        self._sweeps += 1
        sweep_stride = max(1, len(fleet_state.node_table) // NODES_PER_SWEEP)
        is_full_check = self._sweeps >= max(SWEEPS_PER_FULL_CHECK, sweep_stride)
        if is_full_check:
            self._sweeps = 0
        # Ended jobs are skipped, because an older release may have written their job files.
        for entry in fleet_state.job_table.placed:
            job = entry.job
            if job.state == PREPARING or is_full_check or needs_reconcile(entry, fleet_state.node_table):
                # None examines all assignments, and '' only those with a move or a timeout pending.
                fleet_state.schedule_reconcile(now, job, None if is_full_check else "")
            enforce_budgets(now, entry, fleet_state)
            # `cancel_by` is the time by which the root task of a cancelled job must have stopped.
            if (
                job.state == RUNNING
                and job.cancel_by is not None
                and now >= job.cancel_by
                and not has_root_finished(job, fleet_state.node_table)
            ):
                personalisation = personalised_model_policy(entry.file)
                # A job that collects personalised models from its nodes needs longer to deliver.
                extra_wait_s = 0.0 if personalisation is None else personalisation.wait_s
                if now >= job.cancel_by + extra_wait_s:
                    reason = (
                        f"{job.root} did not deliver its model within {rules.cancel_s + extra_wait_s:.0f} s, "
                        "so none is kept"
                    )
                    fleet_state.end_job(now, job, CANCELLED, f"{CANCELLED_BY_USER}; {reason}")
            if is_full_check and job.state == RUNNING and not job.serves:
                busy_nodes = fleet_state.occupied_by_others(job)
                if text := relocate(now, job, entry.file, entry.method, fleet_state.node_table, busy_nodes):
                    fleet_state.log(now, job, text)
                    fleet_state.schedule_reconcile(now, job)
            if is_full_check or late_join.free_slots(entry, fleet_state.node_table, rules, now):
                self._assign_slots(now, entry, fleet_state.node_table.all_except(job.roster))
            if is_full_check and job.state == RUNNING:
                compress_if_link_turned_thin(now, entry, fleet_state)
        fleet_state.resend_unconfirmed()
        if self._sweeps % sweep_stride == 0 and any(
            job.state in {WAITING, QUEUED} for job in fleet_state.job_table.jobs
        ):
            fleet_state.schedule_admission(now)

    def place_machines(self, now: float) -> None:
        if self.connected:
            self._takeover_controller.sweep(now)

    def on_node_changed(self, now: float, node: Node) -> None:
        """Handle a node that has come, gone, begun to drain or changed its profile (what it reports about itself).

        This schedules reconciliation, and admission, which is the attempt to start waiting jobs.
        """
        for job in self._fleet_state.job_table.jobs:
            if job.state in PLACED_STATES:
                self._fleet_state.schedule_reconcile(now, job, node.node)
            elif job.state in {WAITING, QUEUED}:
                self._fleet_state.schedule_admission(now)

    def on_drain_changed(self, now: float, node: Node) -> None:
        """Handle the start or the end of a node's drain, the orderly removal of its tasks."""
        node.leaving_since = now
        self.place_machines(now)
        self.on_node_changed(now, node)
        # Sending the node its desired state again makes its workers report their current round.
        self._fleet_state.desired_state.mark_changed(node.node, force=True)

    def on_node_announced(self, now: float, node: Node) -> None:
        """Handle a node that has announced itself or that an operator has edited, and so may now take a slot."""
        if node.certificate_holder is not None:
            self._fleet_state.revocations.record_certificate(node.certificate_holder)
        self.on_node_changed(now, node)
        for entry in self._fleet_state.job_table.placed:
            if not late_join.has_slot(entry.job, node.node):
                entry.newcomers.add(node.node)

    def admit_newcomers(self, now: float, entry: JobEntry) -> None:
        """Give slots to the nodes that have newly appeared.

        Those for which none is free are logged and put on standby.
        """
        job, fleet_state = entry.job, self._fleet_state
        nodes = fleet_state.node_table.known(sorted(entry.newcomers))
        entry.newcomers.clear()
        if not nodes:
            return
        if new_standby_nodes := sorted(self._assign_slots(now, entry, nodes).difference(job.standby_nodes)):
            still_known = [name for name in job.standby_nodes if fleet_state.node_table.get(name)]
            job.standby_nodes = still_known + new_standby_nodes
            for name in new_standby_nodes:
                fleet_state.log(now, job, f"{name} is online, but no slot is free: it stands by for the next one")
            fleet_state.write_job_soon(now, job)

    def _assign_slots(self, now: float, entry: JobEntry, nodes: list[Node]) -> set[str]:
        """Give slots to the eligible ones of these nodes in one change of the table, and return those that got none."""
        job, fleet_state = entry.job, self._fleet_state
        if (
            not (nodes or job.serves)
            or job.state not in PLACED_STATES
            or not job.view
            or fleet_state.desired_state.may_have_newer_table(job)  # some node may be ahead of the coordinator
        ):
            return set()
        if job.serves:  # a serving job adds the nodes that may join, and removes those that it may no longer use
            update_members(now, entry, nodes, fleet_state)
            return set()
        claimed_by_waiting_jobs = {
            name
            for waiting_job in fleet_state.job_table.jobs
            if waiting_job.state in {WAITING, QUEUED}
            for name in waiting_job.roster
        }
        eligible_nodes = late_join.eligible_newcomers(
            entry,
            (node for node in nodes if node.node not in claimed_by_waiting_jobs),
            fleet_state.occupied_by_others(job),
            fleet_state.node_table,
        )
        slots = late_join.free_slots(entry, fleet_state.node_table, fleet_state.rules, now)
        log_line_by_node = {
            node.node: late_join.assign_slot(entry, node, slots, fleet_state.node_table) for node in eligible_nodes
        }
        if lines := [text for text in log_line_by_node.values() if text]:
            for text in lines[:-1]:
                fleet_state.log(now, job, text)
            fleet_state.raise_view(now, job, lines[-1])
            fleet_state.schedule_reconcile(now, job)
        return {name for name, text in log_line_by_node.items() if not text}


def has_root_finished(job: Job, node_table: NodeTable) -> bool:
    """Whether the root task, which delivers the job's result, has finished and its node is available."""
    node = node_table.get(job.root_node)
    worker = worker_of(job, node)
    return (
        is_available(node)
        and worker is not None
        and any(state.task == job.root and state.finished for state in worker.tasks)
    )


def needs_reconcile(entry: JobEntry, node_table: NodeTable) -> bool:
    """Whether a node of the job is gone or leaving.

    A task or a replica may then have to move, or a round may have to continue without a task.
    """
    job, assignments = entry.job, entry.watched_assignments
    # A task with data has lost its worker (`gone_since`), or is finishing a round on a draining node (`drain_round`).
    if any(assignment.gone_since is not None or assignment.drain_round is not None for assignment in assignments):
        return True
    # A movable task has no data. An inheritable one has data that a neighbouring node can take over. Either needs
    # attention while its node is away, a `successor` node is being prepared for it, or it is fetching its checkpoint.
    if any(
        (assignment.movable or assignment.inheritable)
        and (assignment.away_since is not None or assignment.successor or assignment.pending_source)
        for assignment in assignments
    ):
        return True
    movable_task_nodes = (assignment.node for assignment in assignments if assignment.movable)
    return any(not is_available(node_table.get(name)) for name in (*job.replica_holders.values(), *movable_task_nodes))

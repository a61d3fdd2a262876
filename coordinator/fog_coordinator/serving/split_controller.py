"""Drives split inference: reviews where serving jobs cut their models, and stores and publishes the changes (ADR 33).

A chain is the sequence of helpers that a request passes. Changes are published by raising the job's view. A `JobEntry`
is unrelated to entry nodes: it is the coordinator's record of a job.

The work is done in sweeps, the coordinator's periodic passes, and never on a heartbeat. A sweep reviews a bounded
number of entries: first the urgent ones, which a change has affected, then the next ones in round-robin order. This
module does no I/O.
"""

from __future__ import annotations

from itertools import islice
from typing import Final

from fog_common.wire.api.states import OFFLINE
from fog_common.wire.text import format_list
from fog_coordinator.fleet.fleet_state import FleetState
from fog_coordinator.placement.eligible import is_available
from fog_coordinator.serving.members import drop_assignments
from fog_coordinator.serving.segment_nodes import HelperPool
from fog_coordinator.serving.split_choice import CutChooser
from fog_coordinator.state.jobs.assignments import Assignment
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.job_table import JobEntry
from fog_coordinator.state.jobs.serving_reports import serving_state
from fog_coordinator.state.serving.splits import SplitState
from fog_learning.job.sections import PlacementSection

MAX_ROUTINE_PER_SWEEP: Final = 20
"""The number of a job's entries that one sweep reviews in round-robin order."""
MAX_URGENT_PER_SWEEP: Final = 100
"""The number of a job's urgent entries that one sweep reviews."""
NODES_PER_S: Final = 100
"""The helper pool is rebuilt every (nodes in the fleet / NODES_PER_S) seconds."""
MIN_RATE_WINDOW_S: Final = 10.0
"""The shortest window over which an entry's rate of input rows is measured."""
MAX_LOG_LINES: Final = 5
"""The maximum number of changed cuts that one sweep lists in the job's log."""


class _SweepState:
    """What the sweeps remember about one job. It is kept in memory only."""

    def __init__(self, pool: HelperPool, now: float) -> None:
        self.pool = pool
        self.pool_built_at = now
        self.round_robin: dict[str, None] = {}
        self.urgent: dict[str, None] = {}
        """The entries to review first. Like `round_robin`, this is an ordered set."""
        self.queued_for: object = None
        """The job's view and the state of its rollout (version switch) when `round_robin` was last filled."""
        self.was_running: dict[str, bool] = {}
        """For each helper task, whether it was running at the last sweep."""
        self.used_at: dict[str, float] = {}
        """For each helper task, when an entry last had it as a helper."""
        self.row_rates: dict[str, tuple[float, int, float]] = {}
        """For each entry, the time of the last count, its total of rows then, and its rows per second up to then."""
        self.loads: dict[str, dict[str, float]] = {}
        """For each entry, the fraction of each helper's time that it takes."""
        self.utilisation: dict[str, float] = {}
        """For each helper task, the sum of `loads` over all entries."""

    def set_load(self, entry: str, fractions: dict[str, float]) -> None:
        previous = self.loads.get(entry, {})
        self.loads[entry] = fractions
        for task in previous | fractions:
            self.utilisation[task] = (
                self.utilisation.get(task, 0.0) - previous.get(task, 0.0) + fractions.get(task, 0.0)
            )


def _entries_of(helper: str, split_state: SplitState) -> list[str]:
    """Return the tasks of the entries that have this task as a helper, in order."""
    adjacent_tasks = split_state.index.partners.get(helper, ())  # those that it may send to or receive from
    return sorted(task for task in adjacent_tasks if task in split_state.entries)


class SplitController:
    """Keeps the cuts and helpers of all jobs with split inference up to date."""

    def __init__(self, fleet_state: FleetState) -> None:
        self._fleet_state = fleet_state
        self._jobs: dict[str, _SweepState] = {}

    def sweep(self, now: float) -> None:
        """Review the next entries of each job. Call this at every sweep while the broker is connected."""
        fleet_state = self._fleet_state
        old_states, self._jobs = self._jobs, {}
        for entry in fleet_state.job_table.placed:
            job = entry.job
            if (split_state := job.split_state) is None or not split_state.plan.is_cut:
                continue
            sweep_state = self._jobs[job.id] = old_states.get(job.id) or _SweepState(self._build_pool(entry), now)
            if now - sweep_state.pool_built_at >= len(fleet_state.node_table) / NODES_PER_S:
                sweep_state.pool = self._build_pool(entry)
                sweep_state.pool_built_at = now
            # Wait until a table is published, and while some node may know a newer table than the coordinator does.
            if job.view and not fleet_state.desired_state.may_have_newer_table(job):
                self._step(now, entry, split_state, sweep_state)

    def _build_pool(self, entry: JobEntry) -> HelperPool:
        return HelperPool(entry.job, entry.file, entry.method, self._fleet_state.node_table)

    def _step(self, now: float, entry: JobEntry, split_state: SplitState, sweep_state: _SweepState) -> None:
        job, fleet_state = entry.job, self._fleet_state
        dropped_nodes = self._drop_unused_helpers(now, job, split_state, sweep_state)
        self._queue_affected_entries(job, split_state, sweep_state)
        # A helper that has failed with a model version may be chosen for it again after a while.
        for key in [key for key, failure in split_state.failures.items() if failure.retry_at <= now]:
            del split_state.failures[key]
        lines: list[str] = []
        known_helpers = set(sweep_state.was_running)
        changed = False
        helpers_changed = False
        urgent = islice(sweep_state.urgent, MAX_URGENT_PER_SWEEP)
        routine = islice(sweep_state.round_robin, MAX_ROUTINE_PER_SWEEP)
        for task in dict.fromkeys([*urgent, *routine]):
            sweep_state.urgent.pop(task, None)
            sweep_state.round_robin[task] = sweep_state.round_robin.pop(task, None)  # move it to the end
            assignment = job.assignment_of(task)
            helpers = list(split_state.entries[task].helpers) if task in split_state.entries else []
            if assignment is None or not self._has_fresh_reports(job, assignment, helpers):
                continue
            entry_load = sweep_state.loads.get(task, {})
            utilisation = {
                helper: max(0.0, sweep_state.utilisation.get(helper, 0.0) - entry_load.get(helper, 0.0))
                for helper in helpers
            }
            chooser = CutChooser(
                now,
                job,
                assignment,
                node_table=fleet_state.node_table,
                pool=sweep_state.pool,
                placement=entry.file.placement or PlacementSection(),
                utilisation=utilisation,
            )
            if chooser.update_cuts():
                changed = True
                lines += chooser.log_lines
                helpers_changed |= helpers != split_state.entries[task].helpers
            self._record_load(now, job, assignment, sweep_state, chooser.compute_s)
        for line in lines[:MAX_LOG_LINES]:
            fleet_state.log(now, job, line)
        if len(lines) > MAX_LOG_LINES:
            fleet_state.log(now, job, f"and {len(lines) - MAX_LOG_LINES} more cuts")
        if changed:
            split_state.invalidate_index()
        new_helpers = [
            assignment.node for assignment in job.assignment_index.without_slot if assignment.task not in known_helpers
        ]
        if helpers_changed or new_helpers or dropped_nodes:
            changes = [
                f"{format_list(nodes)} {verb}"
                for nodes, verb in ((new_helpers, "may compute segments"), (dropped_nodes, "left the job"))
                if nodes
            ]
            fleet_state.raise_view(now, job, "; ".join(changes) or "entries have other helpers")
            fleet_state.schedule_reconcile(now, job)
        elif changed:
            fleet_state.reindex_job(now, job)
            fleet_state.write_job(job)

    def _has_fresh_reports(self, job: Job, assignment: Assignment, helpers: list[str]) -> bool:
        """Whether the entry is available, and it and its helpers have reported since the coordinator started."""
        assignments = (assignment, *map(job.assignment_of, helpers))
        nodes = [self._fleet_state.node_table.get(member.node) for member in assignments if member is not None]
        return is_available(nodes[0]) and not any(
            node is None or (node.state != OFFLINE and node.awaits_heartbeat and not node.needs_upgrade)
            for node in nodes
        )

    def _drop_unused_helpers(
        self, now: float, job: Job, split_state: SplitState, sweep_state: _SweepState
    ) -> list[str]:
        """Drop the helpers that no entry has needed for long or whose nodes are leaving, and return their nodes.

        A helper that is in use gets `rules.finish_s` seconds after its node began to leave. An unused one is kept for
        `rules.orphan_after_s` seconds, unless the job selects its node as an entry (`pool.entries`).
        """
        rules = self._fleet_state.rules
        dropped_nodes = []
        for assignment in job.assignment_index.without_slot:
            node = self._fleet_state.node_table.get(assignment.node)
            used = assignment.task in split_state.index.partners
            used_at = sweep_state.used_at[assignment.task] = (
                now if used else sweep_state.used_at.get(assignment.task, now)
            )
            drained = node is not None and node.leaving and (not used or now >= node.leaving_since + rules.finish_s)
            unneeded = not used and (
                now - used_at >= rules.orphan_after_s or assignment.node in sweep_state.pool.entries
            )
            # If the job was recovered from its nodes after a loss of the database, a node may just not be known yet.
            in_grace_period = job.adopted and now < self._fleet_state.node_table.listening_since + rules.offline_after_s
            excluded = not in_grace_period if node is None else bool(node.exclusion_reason)
            if excluded or drained or unneeded:
                sweep_state.urgent |= dict.fromkeys(_entries_of(assignment.task, split_state))
                dropped_nodes.append(assignment.node)
                del sweep_state.used_at[assignment.task]
        if dropped_nodes:
            drop_assignments(job, dropped_nodes)
        return dropped_nodes

    def _queue_affected_entries(self, job: Job, split_state: SplitState, sweep_state: _SweepState) -> None:
        """Mark as urgent the entries whose helpers started or stopped, and those that lack a chain for a version."""
        assert job.serving is not None
        rollout = job.serving.rollout
        previous = sweep_state.was_running
        # A task's `incarnation` is the start number of the worker process that runs it, or 0 if none does.
        sweep_state.was_running = {
            assignment.task: assignment.incarnation > 0
            and is_available(self._fleet_state.node_table.get(assignment.node))
            for assignment in job.assignment_index.without_slot
        }
        for task, is_running in sweep_state.was_running.items():
            if is_running != previous.get(task):
                sweep_state.urgent |= dict.fromkeys(_entries_of(task, split_state))
        rollout_state = None if rollout is None else (rollout.phase, rollout.attempt, len(rollout.transitions))
        state_key = (job.view, rollout_state)
        if state_key != sweep_state.queued_for:
            entries = {assignment.task: assignment for assignment in job.assignments if assignment.slot >= 0}
            sweep_state.queued_for = state_key
            sweep_state.round_robin = dict.fromkeys(
                task for task in (*sweep_state.round_robin, *entries) if task in entries
            )
            for task in sweep_state.loads.keys() - entries.keys():
                sweep_state.set_load(task, {})
                del sweep_state.loads[task], sweep_state.row_rates[task]
            for task, assignment in entries.items():
                cuts = split_state.entries.get(task)
                if cuts is None or not cuts.versions.keys() >= set(job.serving.versions_of(assignment.node)):
                    sweep_state.urgent[task] = None

    def _record_load(
        self, now: float, job: Job, assignment: Assignment, sweep_state: _SweepState, compute_s: dict[str, float]
    ) -> None:
        """Update the entry's rate of input rows, and from it the load that it puts on its helpers.

        `compute_s` gives the seconds that each task computes for one row of this entry.
        """
        node = self._fleet_state.node_table.get(assignment.node)
        state = serving_state(job, node)
        rows = state.split.rows if state is not None and state.split is not None else 0
        counted_at, previous_rows, rate = sweep_state.row_rates.setdefault(assignment.task, (now, rows, 0.0))
        # A node that sends heartbeats rarely may not have reported since the last count.
        count_is_stale = node is not None and node.slow_heartbeats and node.last_heartbeat_at <= counted_at
        if now - counted_at >= MIN_RATE_WINDOW_S and not count_is_stale:
            rate = max(0, rows - previous_rows) / (now - counted_at)
            sweep_state.row_rates[assignment.task] = (now, rows, rate)
        sweep_state.set_load(
            assignment.task,
            {task: min(1.0, rate * seconds) for task, seconds in compute_s.items() if task != assignment.task},
        )

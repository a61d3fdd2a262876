"""Drives the cuts of serving jobs: looks at their entries in turns, journals what changes, and has the nodes told (ADR 33). Pure.

Sweeps do this, and heartbeats nothing. A sweep looks at a bounded number of entries: first at those that news concern, then at the next in turn.
"""

from __future__ import annotations

from itertools import islice
from typing import Final

from fog_common.wire.api.states import UNKNOWN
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
MAX_URGENT_PER_SWEEP: Final = 100
"""Entries of a job that one sweep looks at without news, and with news."""
NODES_PER_S: Final = 100
"""The pool of helpers is made anew after a second for so many nodes of the fleet."""
MIN_RATE_WINDOW_S: Final = 10.0
"""Least time over which an entry's rows are counted."""
MAX_LOG_LINES: Final = 5
"""Of one sweep in the job's log."""


class _SweepState:
    """The sweeps' facts about a job, beside its row."""

    def __init__(self, pool: HelperPool, now: float) -> None:
        self.pool, self.pool_built_at = pool, now
        self.round_robin: dict[str, None] = {}
        self.urgent: dict[str, None] = {}
        """Entries, in order."""
        self.queued_for: object = None
        """View and rollout for which `round_robin` has the job's entries."""
        self.was_running: dict[str, bool] = {}
        """Segment -> whether it ran at the last sweep."""
        self.used_at: dict[str, float] = {}
        """Segment -> time at which it last was the helper of an entry."""
        self.row_rates: dict[str, tuple[float, int, float]] = {}
        """Entry -> (time, its rows then, rows a second before)."""
        self.loads: dict[str, dict[str, float]] = {}
        self.utilisation: dict[str, float] = {}
        """Segment -> share of the time in which it computes: by entry, and for all."""

    def set_load(self, entry: str, fractions: dict[str, float]) -> None:
        previous, self.loads[entry] = self.loads.get(entry, {}), fractions
        for task in previous | fractions:
            self.utilisation[task] = (
                self.utilisation.get(task, 0.0) - previous.get(task, 0.0) + fractions.get(task, 0.0)
            )


class SplitController:
    """Keeps the cuts and helpers of all jobs with split inference up to date."""

    def __init__(self, fleet_state: FleetState) -> None:
        self._fleet_state = fleet_state
        self._jobs: dict[str, _SweepState] = {}

    def sweep(self, now: float) -> None:
        """Call at every sweep while the bus is connected."""
        old_states, self._jobs, fleet_state = self._jobs, {}, self._fleet_state
        for entry in fleet_state.job_table.placed:
            job = entry.job
            if job.serving is None or (split_state := job.serving.split_state) is None or not split_state.plan.is_cut:
                continue
            sweep_state = self._jobs[job.id] = old_states.get(job.id) or _SweepState(self._build_pool(entry), now)
            if now - sweep_state.pool_built_at >= len(fleet_state.node_table) / NODES_PER_S:
                sweep_state.pool, sweep_state.pool_built_at = self._build_pool(entry), now
            if job.view and not fleet_state.desired_state.may_have_newer_table(job):
                self._step(now, entry, split_state, sweep_state)

    def _build_pool(self, entry: JobEntry) -> HelperPool:
        return HelperPool(entry.job, entry.file, entry.method, self._fleet_state.node_table)

    def _step(self, now: float, entry: JobEntry, split_state: SplitState, sweep_state: _SweepState) -> None:
        job, fleet_state = entry.job, self._fleet_state
        dropped_nodes = self._drop_unused_helpers(now, job, split_state, sweep_state)
        self._queue_affected_entries(job, split_state, sweep_state)
        for key in [key for key, failure in split_state.failures.items() if failure.retry_at <= now]:
            del split_state.failures[key]
        lines: list[str] = []
        segments, changed, helpers_changed = set(sweep_state.was_running), False, False
        for task in dict.fromkeys(
            [*islice(sweep_state.urgent, MAX_URGENT_PER_SWEEP), *islice(sweep_state.round_robin, MAX_ROUTINE_PER_SWEEP)]
        ):
            sweep_state.urgent.pop(task, None)
            sweep_state.round_robin[task] = sweep_state.round_robin.pop(task, None)
            if (assignment := job.assignment_of(task)) is None or not self._has_fresh_reports(
                job, assignment, split_state
            ):
                continue
            helpers, entry_load = (
                list(split_state.entries[task].helpers) if task in split_state.entries else [],
                sweep_state.loads.get(task, {}),
            )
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
                changed, lines = True, lines + chooser.log_lines
                helpers_changed |= helpers != split_state.entries[task].helpers
            self._record_load(now, job, assignment, sweep_state, chooser.compute_s)
        for line in [
            *lines[:MAX_LOG_LINES],
            *([f"and {len(lines) - MAX_LOG_LINES} more cuts"] if lines[MAX_LOG_LINES:] else []),
        ]:
            fleet_state.log(now, job, line)
        if changed:
            split_state.invalidate_index()
        new_helpers = [
            assignment.node for assignment in job.assignment_index.without_slot if assignment.task not in segments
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

    def _has_fresh_reports(self, job: Job, assignment: Assignment, split_state: SplitState) -> bool:
        """Whether the entry is there, and it and its helpers have been heard since the coordinator's start."""
        helpers = map(
            job.assignment_of,
            split_state.entries[assignment.task].helpers if assignment.task in split_state.entries else (),
        )
        nodes = [self._fleet_state.node_table.get(each.node) for each in (assignment, *helpers) if each is not None]
        return is_available(nodes[0]) and not any(
            node is None or node.state == UNKNOWN or (node.online and node.awaits_heartbeat) for node in nodes
        )

    def _drop_unused_helpers(
        self, now: float, job: Job, split_state: SplitState, sweep_state: _SweepState
    ) -> list[str]:
        """Drop the segments that no entry has needed for long, or whose nodes go; returns these nodes."""
        rules, dropped_nodes = self._fleet_state.rules, []
        for assignment in job.assignment_index.without_slot:
            node, used = (
                self._fleet_state.node_table.get(assignment.node),
                assignment.task in split_state.index.partners,
            )
            used_at = sweep_state.used_at[assignment.task] = (
                now if used else sweep_state.used_at.get(assignment.task, now)
            )
            drained = node is not None and node.leaving and (not used or now >= node.leaving_since + rules.finish_s)
            unneeded = not used and (
                now - used_at >= rules.orphan_after_s or assignment.node in sweep_state.pool.entries
            )
            in_grace_period = (
                job.adopted and now < self._fleet_state.node_table.listening_since + rules.offline_after_s
            )  # its record was lost with the journal
            if (not in_grace_period if node is None else node.exclusion_reason) or drained or unneeded:
                sweep_state.urgent |= dict.fromkeys(
                    sorted(
                        task
                        for task in split_state.index.partners.get(assignment.task, ())
                        if task in split_state.entries
                    )
                )
                dropped_nodes.append(assignment.node)
                del sweep_state.used_at[assignment.task]
        if dropped_nodes:
            drop_assignments(job, dropped_nodes)
        return dropped_nodes

    def _queue_affected_entries(self, job: Job, split_state: SplitState, sweep_state: _SweepState) -> None:
        assert job.serving is not None
        rollout, previous = job.serving.rollout, sweep_state.was_running
        sweep_state.was_running = {
            assignment.task: assignment.incarnation > 0
            and is_available(self._fleet_state.node_table.get(assignment.node))
            for assignment in job.assignment_index.without_slot
        }
        for task in (task for task, is_running in sweep_state.was_running.items() if is_running != previous.get(task)):
            sweep_state.urgent |= dict.fromkeys(
                sorted(other for other in split_state.index.partners.get(task, ()) if other in split_state.entries)
            )
        if (
            state_key := (
                job.view,
                None if rollout is None else (rollout.phase, rollout.attempt, len(rollout.transitions)),
            )
        ) != sweep_state.queued_for:
            entries, sweep_state.queued_for = (
                {assignment.task: assignment for assignment in job.assignments if assignment.slot >= 0},
                state_key,
            )
            sweep_state.round_robin = dict.fromkeys(
                task for task in (*sweep_state.round_robin, *entries) if task in entries
            )
            for task in sweep_state.loads.keys() - entries.keys():
                sweep_state.set_load(task, {})
                del sweep_state.loads[task], sweep_state.row_rates[task]
            sweep_state.urgent |= {
                task: None for task, assignment in entries.items() if self._lacks_choice(job, assignment, split_state)
            }

    def _lacks_choice(self, job: Job, assignment: Assignment, split_state: SplitState) -> bool:
        assert job.serving is not None
        return assignment.task not in split_state.entries or not split_state.entries[
            assignment.task
        ].versions.keys() >= set(job.serving.versions_of(assignment.node))

    def _record_load(
        self, now: float, job: Job, assignment: Assignment, sweep_state: _SweepState, compute_s: dict[str, float]
    ) -> None:
        node = self._fleet_state.node_table.get(assignment.node)
        state = serving_state(job, node)
        rows = state.split.rows if state is not None and state.split is not None else 0
        counted_at, previous, rate = sweep_state.row_rates.setdefault(assignment.task, (now, rows, 0.0))
        if now - counted_at >= MIN_RATE_WINDOW_S and not (
            node is not None and node.slow_heartbeats and node.last_heartbeat_at <= counted_at
        ):
            sweep_state.row_rates[assignment.task] = now, rows, (rate := max(0, rows - previous) / (now - counted_at))
        sweep_state.set_load(
            assignment.task,
            {task: min(1.0, rate * seconds) for task, seconds in compute_s.items() if task != assignment.task},
        )

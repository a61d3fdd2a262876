"""Drives the cuts of serving jobs: looks at their entries in turns, journals what changes, and has the nodes told (ADR 33). Pure.

Sweeps do this, and heartbeats nothing. A sweep looks at a bounded number of entries: first at those that news concern, then at the next in turn.
"""

from __future__ import annotations

from itertools import islice
from typing import Final

from fog_common.wire.api.states import UNKNOWN
from fog_common.wire.text import listed
from fog_coordinator.fleet.fleet_state import FleetState
from fog_coordinator.placement.eligible import is_there
from fog_coordinator.serving.members import drop_seats
from fog_coordinator.serving.segment_nodes import HelperPool
from fog_coordinator.serving.split_choice import CutChooser
from fog_coordinator.state.jobs.assignments import Seat
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.job_table import Entry
from fog_coordinator.state.jobs.serving_reports import serving_state
from fog_coordinator.state.serving.splits import Cutting
from fog_learning.job.sections import Placing

IN_TURN: Final = 20
URGENT: Final = 100
"""Entries of a job that one sweep looks at without news, and with news."""
NODES_PER_S: Final = 100
"""The pool of helpers is made anew after a second for so many nodes of the fleet."""
RATE_S: Final = 10.0
"""Least time over which an entry's rows are counted."""
LINES: Final = 5
"""Of one sweep in the job's log."""


class _Memory:
    """The sweeps' facts about a job, beside its row."""

    def __init__(self, pool: HelperPool, now: float) -> None:
        self.pool, self.pool_at = pool, now
        self.turn: dict[str, None] = {}
        self.urgent: dict[str, None] = {}
        """Entries, in order."""
        self.seen: object = None
        """View and rollout for which `turn` has the job's entries."""
        self.fit: dict[str, bool] = {}
        """Segment -> whether it ran at the last sweep."""
        self.used_at: dict[str, float] = {}
        """Segment -> time at which it last was the helper of an entry."""
        self.rows: dict[str, tuple[float, int, float]] = {}
        """Entry -> (time, its rows then, rows a second before)."""
        self.loads: dict[str, dict[str, float]] = {}
        self.busy: dict[str, float] = {}
        """Segment -> share of the time in which it computes: by entry, and for all."""

    def load(self, entry: str, shares: dict[str, float]) -> None:
        before, self.loads[entry] = self.loads.get(entry, {}), shares
        for task in before | shares:
            self.busy[task] = self.busy.get(task, 0.0) - before.get(task, 0.0) + shares.get(task, 0.0)


class Cutter:
    """Keeps the cuts and helpers of all jobs with split inference up to date."""

    def __init__(self, fleet_state: FleetState) -> None:
        self._fleet_state = fleet_state
        self._jobs: dict[str, _Memory] = {}

    def sweep(self, now: float) -> None:
        """Call at every sweep while the bus is connected."""
        known, self._jobs, fleet_state = self._jobs, {}, self._fleet_state
        for entry in fleet_state.book.placed:
            job = entry.job
            if job.serving is None or (cutting := job.serving.cutting) is None or not cutting.plan.is_cut:
                continue
            memory = self._jobs[job.id] = known.get(job.id) or _Memory(self._pool(entry), now)
            if now - memory.pool_at >= len(fleet_state.registry) / NODES_PER_S:
                memory.pool, memory.pool_at = self._pool(entry), now
            if job.view and not fleet_state.desk.is_behind(job):
                self._step(now, entry, cutting, memory)

    def _pool(self, entry: Entry) -> HelperPool:
        return HelperPool(entry.job, entry.file, entry.method, self._fleet_state.registry)

    def _step(self, now: float, entry: Entry, cutting: Cutting, memory: _Memory) -> None:
        job, fleet_state = entry.job, self._fleet_state
        gone = self._let_go(now, job, cutting, memory)
        self._note_news(job, cutting, memory)
        for key in [key for key, failure in cutting.failures.items() if failure.until <= now]:
            del cutting.failures[key]
        lines: list[str] = []
        segments, changed, regrouped = set(memory.fit), False, False
        for task in dict.fromkeys([*islice(memory.urgent, URGENT), *islice(memory.turn, IN_TURN)]):
            memory.urgent.pop(task, None)
            memory.turn[task] = memory.turn.pop(task, None)
            if (seat := job.seat(task)) is None or not self._is_known(job, seat, cutting):
                continue
            helpers, own = list(cutting.entries[task].helpers) if task in cutting.entries else [], memory.loads.get(task, {})
            busy = {helper: max(0.0, memory.busy.get(helper, 0.0) - own.get(helper, 0.0)) for helper in helpers}
            chooser = CutChooser(now, job, seat, registry=fleet_state.registry, pool=memory.pool, rules=entry.file.placement or Placing(), busy=busy)
            if chooser.look():
                changed, lines = True, lines + chooser.lines
                regrouped |= helpers != cutting.entries[task].helpers
            self._note_load(now, job, seat, memory, chooser.compute_s)
        for line in [*lines[:LINES], *([f"and {len(lines) - LINES} more cuts"] if lines[LINES:] else [])]:
            fleet_state.log(now, job, line)
        if changed:
            cutting.changed()
        came = [seat.node for seat in job.seating.free if seat.task not in segments]
        if regrouped or came or gone:
            news = [f"{listed(nodes)} {verb}" for nodes, verb in ((came, "may compute segments"), (gone, "left the job")) if nodes]
            fleet_state.raise_view(now, job, "; ".join(news) or "entries have other helpers")
            fleet_state.touch(now, job)
        elif changed:
            fleet_state.index(now, job)
            fleet_state.write(job)

    def _is_known(self, job: Job, seat: Seat, cutting: Cutting) -> bool:
        """Whether the entry is there, and it and its helpers have been heard since the coordinator's start."""
        helpers = map(job.seat, cutting.entries[seat.task].helpers if seat.task in cutting.entries else ())
        nodes = [self._fleet_state.registry.get(each.node) for each in (seat, *helpers) if each is not None]
        return is_there(nodes[0]) and not any(node is None or node.state == UNKNOWN or (node.online and node.held) for node in nodes)

    def _let_go(self, now: float, job: Job, cutting: Cutting, memory: _Memory) -> list[str]:
        """Drop the segments that no entry has needed for long, or whose nodes go; returns these nodes."""
        rules, gone = self._fleet_state.rules, []
        for seat in job.seating.free:
            node, used = self._fleet_state.registry.get(seat.node), seat.task in cutting.index.partners
            used_at = memory.used_at[seat.task] = now if used else memory.used_at.get(seat.task, now)
            drained = node is not None and node.leaving and (not used or now >= node.leaving_since + rules.finish_s)
            unneeded = not used and (now - used_at >= rules.orphan_after_s or seat.node in memory.pool.entries)
            unheard = job.adopted and now < self._fleet_state.registry.listening_since + rules.silent_s  # its record was lost with the journal
            if (not unheard if node is None else node.shut) or drained or unneeded:
                memory.urgent |= dict.fromkeys(sorted(task for task in cutting.index.partners.get(seat.task, ()) if task in cutting.entries))
                gone.append(seat.node)
                del memory.used_at[seat.task]
        if gone:
            drop_seats(job, gone)
        return gone

    def _note_news(self, job: Job, cutting: Cutting, memory: _Memory) -> None:
        assert job.serving is not None
        rollout, before = job.serving.rollout, memory.fit
        memory.fit = {seat.task: seat.incarnation > 0 and is_there(self._fleet_state.registry.get(seat.node)) for seat in job.seating.free}
        for task in (task for task, fit in memory.fit.items() if fit != before.get(task)):
            memory.urgent |= dict.fromkeys(sorted(other for other in cutting.index.partners.get(task, ()) if other in cutting.entries))
        if (seen := (job.view, None if rollout is None else (rollout.phase, rollout.attempt, len(rollout.trials)))) != memory.seen:
            entries, memory.seen = {seat.task: seat for seat in job.seats if seat.slot >= 0}, seen
            memory.turn = dict.fromkeys(task for task in (*memory.turn, *entries) if task in entries)
            for task in memory.loads.keys() - entries.keys():
                memory.load(task, {})
                del memory.loads[task], memory.rows[task]
            memory.urgent |= {task: None for task, seat in entries.items() if self._lacks_choice(job, seat, cutting)}

    def _lacks_choice(self, job: Job, seat: Seat, cutting: Cutting) -> bool:
        assert job.serving is not None
        return seat.task not in cutting.entries or not cutting.entries[seat.task].versions.keys() >= set(job.serving.versions_of(seat.node))

    def _note_load(self, now: float, job: Job, seat: Seat, memory: _Memory, compute_s: dict[str, float]) -> None:
        node = self._fleet_state.registry.get(seat.node)
        state = serving_state(job, node)
        rows = state.split.rows if state is not None and state.split is not None else 0
        at, before, rate = memory.rows.setdefault(seat.task, (now, rows, 0.0))
        if now - at >= RATE_S and not (node is not None and node.slow and node.reported_at <= at):
            memory.rows[seat.task] = now, rows, (rate := max(0, rows - before) / (now - at))
        memory.load(seat.task, {task: min(1.0, rate * seconds) for task, seconds in compute_s.items() if task != seat.task})

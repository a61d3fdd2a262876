"""Watch over time and absence: silent nodes, overdue tasks and moves, free slots, budgets. Pure."""

from __future__ import annotations

from typing import Final

from fog_common.wire.api.states import CANCELLED, PLACED, PREPARING, QUEUED, RUNNING, WAITING
from fog_coordinator.fleet.fleet_state import FleetState
from fog_coordinator.jobs import late_join
from fog_coordinator.jobs.budgets import spend
from fog_coordinator.jobs.replan import relocate
from fog_coordinator.placement.eligible import is_there
from fog_coordinator.serving.members import review
from fog_coordinator.serving.rollout_controller import Director
from fog_coordinator.serving.split_controller import Cutter
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.job_table import Entry
from fog_coordinator.state.jobs.worker_reports import worker_of
from fog_coordinator.state.nodes.node import Node
from fog_coordinator.state.nodes.node_table import Registry
from fog_learning.core.registry import own_terms

LOOK_AGAIN: Final = 10
"""Number of sweeps after which every table is settled again, even without a change."""
NODES_PER_SWEEP: Final = 100
"""A look at the whole fleet without news waits one sweep for so many nodes, so that the mean cost of a sweep does not grow."""
BY_USER: Final = "cancelled by its user"


class Watchdog:
    """Sweeps every `sweep_s`. Silence of nodes does not count while the bus is down (`connected`)."""

    def __init__(self, fleet_state: FleetState) -> None:
        self._fleet_state = fleet_state
        self.director = Director(fleet_state)
        self._cutter = Cutter(fleet_state)
        self.connected = True
        self.sweep_at: float | None = None
        """Time of the next sweep; None before the first event."""
        self._sweeps = 0

    def sweep(self, now: float) -> None:
        """Check for silent nodes, overdue tasks, budgets, free slots, and nodes whose Desired is unconfirmed."""
        fleet_state, rules = self._fleet_state, self._fleet_state.rules
        self.sweep_at = now + rules.sweep_s
        if self.connected:
            for node in fleet_state.registry.silent(now):
                self.node_changed(now, node)
            self.director.sweep(now)
            self._cutter.sweep(now)
        self._sweeps += 1
        every = max(1, len(fleet_state.registry) // NODES_PER_SWEEP)
        if again := self._sweeps >= max(LOOK_AGAIN, every):
            self._sweeps = 0
        for entry in fleet_state.book.placed:  # this version may be unable to read the file of an ended job
            job = entry.job
            if job.state == PREPARING or again or overdue(entry, fleet_state.registry):
                fleet_state.touch(now, job, None if again else "")
            spend(now, entry, fleet_state)
            if job.state == RUNNING and job.cancel_by is not None and now >= job.cancel_by and not stopped(job, fleet_state.registry):
                more_s = 0.0 if (terms := own_terms(entry.file)) is None else terms.wait_s
                if now >= job.cancel_by + more_s:
                    why = f"{job.root} did not deliver its model within {rules.cancel_s + more_s:.0f} s, so none is kept"
                    fleet_state.end(now, job, CANCELLED, f"{BY_USER}; {why}")
            if again and job.state == RUNNING and not job.serves:
                self._relocate(now, entry)
            if again or late_join.free_slots(entry, fleet_state.registry, rules, now):
                self._join(now, entry, fleet_state.registry.besides(job.roster))
        fleet_state.repeat()
        if self._sweeps % every == 0 and any(job.state in {WAITING, QUEUED} for job in fleet_state.book.jobs):
            fleet_state.admit_soon(now)

    def node_changed(self, now: float, node: Node) -> None:
        """A node came, went, began to drain, or announced other facts: its tasks, and tasks that wait for a node, may have to change."""
        for job in self._fleet_state.book.jobs:
            if job.state in PLACED:
                self._fleet_state.touch(now, job, node.node)
            elif job.state in {WAITING, QUEUED}:
                self._fleet_state.admit_soon(now)

    def leaving(self, now: float, node: Node) -> None:
        """The node begins or ends a drain."""
        node.leaving_since = now
        self.node_changed(now, node)
        self._fleet_state.desk.changed(node.node, renew=True)  # its workers answer with their present round

    def node_came(self, now: float, node: Node) -> None:
        """The node has announced itself, or has a new record: it may take a slot."""
        if node.holder is not None:
            self._fleet_state.revocations.issued(node.holder)
        self.node_changed(now, node)
        for entry in self._fleet_state.book.placed:
            if not late_join.has_slot(entry.job, node.node):
                entry.newcomers.add(node.node)

    def welcome(self, now: float, entry: Entry) -> None:
        """Give slots to the job's newcomers; the log names those for which none is free."""
        job, fleet_state = entry.job, self._fleet_state
        nodes = [node for name in sorted(entry.newcomers) if (node := fleet_state.registry.get(name)) is not None]
        entry.newcomers.clear()
        if nodes and (left := self._join(now, entry, nodes)) and (watchers := sorted(left.difference(job.watching))):
            job.watching = [*(name for name in job.watching if fleet_state.registry.get(name)), *watchers]
            for name in watchers:
                fleet_state.log(now, job, f"{name} is online, but no slot is free: it stands by for the next one")
            fleet_state.write_soon(now, job)

    def _join(self, now: float, entry: Entry, nodes: list[Node]) -> set[str]:
        """Give slots to the eligible ones of these nodes, all in one view; returns those for which none is free."""
        job, fleet_state = entry.job, self._fleet_state
        if not (nodes or job.serves) or job.state not in PLACED or not job.view or fleet_state.desk.is_behind(job):
            return set()
        if job.serves:
            review(now, entry, nodes, fleet_state)
            return set()
        claimed = {name for other in fleet_state.book.jobs if other.state in {WAITING, QUEUED} for name in other.roster}
        fit = late_join.newcomers(entry, (node for node in nodes if node.node not in claimed), fleet_state.busy_beside(job))
        slots = late_join.free_slots(entry, fleet_state.registry, fleet_state.rules, now)
        texts = {node.node: late_join.join(entry, node, slots, fleet_state.registry) for node in fit}
        if lines := [text for text in texts.values() if text]:
            for text in lines[:-1]:
                fleet_state.log(now, job, text)
            fleet_state.raise_view(now, job, lines[-1])
            fleet_state.touch(now, job)
        return {name for name, text in texts.items() if not text}

    def _relocate(self, now: float, entry: Entry) -> None:
        """Move the job's free tasks, in order, to places that have been clearly better for long enough."""
        job, fleet_state = entry.job, self._fleet_state
        if text := relocate(now, job, entry.file, entry.method, fleet_state.registry, fleet_state.busy_beside(job)):
            fleet_state.log(now, job, text)
            fleet_state.touch(now, job)


def stopped(job: Job, registry: Registry) -> bool:
    """Whether the root has finished, and its node is there to hand in the result."""
    seat = job.seat(job.root)
    node = registry.get(seat.node) if seat is not None else None
    worker = worker_of(job, node)
    return is_there(node) and worker is not None and any(state.task == job.root and state.finished for state in worker.tasks)


def overdue(entry: Entry, registry: Registry) -> bool:
    """Whether a node of the job is gone or leaves, so that a task or copy may have to move, or a round to go on without a task."""
    job, seats = entry.job, entry.watched
    if any(seat.gone_since is not None or seat.leaves_in is not None for seat in seats):
        return True
    if any((seat.movable or seat.heir) and (seat.away_since is not None or seat.successor or (seat.fetch and not seat.fetched)) for seat in seats):
        return True
    return any(not is_there(registry.get(name)) for name in (*job.buddies.values(), *(seat.node for seat in seats if seat.movable)))

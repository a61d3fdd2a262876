"""Intake of heartbeats: reports of nodes and their workers enter the sums, the histories and the tables. Pure."""

from __future__ import annotations

from typing import Final

from msgspec import UNSET
from msgspec.structs import replace

from fog_common.runtime.machine import RoundRecord
from fog_common.wire.api.states import ENDED, FAILED, PAUSED, PLACED, PREPARING, RUNNING
from fog_common.wire.control.messages import Heartbeat, TaskState, WorkerState
from fog_coordinator.fleet.fleet_state import FleetState
from fog_coordinator.jobs.budgets import spend
from fog_coordinator.jobs.watchdog import Watchdog
from fog_coordinator.security.rate_limit import RateLimit
from fog_coordinator.state.counters import flat
from fog_coordinator.state.jobs.assignments import Seat
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.job_table import Entry
from fog_coordinator.state.jobs.job_warnings import record_warnings
from fog_coordinator.state.jobs.privacy_spent import note_noise
from fog_coordinator.state.jobs.worker_reports import READY, finite_rounds, note_saves, possible
from fog_coordinator.state.nodes.node import Node
from fog_coordinator.state.problem_texts import cut, with_nodes
from fog_coordinator.telemetry.energy import forget_readings, share_energy
from fog_coordinator.telemetry.missing_updates import judge, note_end, note_faults

MAX_CRASHES: Final = 5
"""Ends of a worker before it is ready that fail its job."""
LINES: Final = 50
"""Lines that a node may cause at once in the log of a job, so that the words of one do not push out those of all others."""
LINE_EVERY_S: Final = 30.0
"""Time after which one more is allowed."""
HISTORY_LAG: Final = 4
"""Rounds that a root repeats in its heartbeats before a Desired acknowledges them."""


class Intake:
    """Applies a heartbeat to its node, and each worker's report in it to that worker's job."""

    def __init__(self, fleet_state: FleetState, watchdog: Watchdog) -> None:
        self._fleet_state, self._watchdog = fleet_state, watchdog
        self._ration = RateLimit(LINES, 1.0 / LINE_EVERY_S)

    def heartbeat(self, now: float, beat: Heartbeat) -> Node | None:
        """Take in a heartbeat and return its node; None for a node that must announce itself first."""
        fleet_state = self._fleet_state
        book, registry = fleet_state.book, fleet_state.registry
        known = registry.get(beat.node)
        was = (known.online, known.held, known.goodbye) if known else (False, True, False)
        counting = known.totals.process if known else ""
        heard = known.reported_at if known else 0.0
        node = registry.heartbeat(now, beat)
        if node is None:
            return None
        beat = self._without_obsolete(node, beat)
        fleet_state.desk.note_held(node, beat.held)
        before, node.workers = node.workers, {worker.job: worker for worker in beat.workers}
        entries = [entry for name in node.workers if (entry := book.get(name)) is not None and self._has_part(entry, node)]
        placed = [entry for entry in entries if entry.job.state in PLACED]
        paused = [entry for entry in entries if entry.job.state not in (*PLACED, *ENDED)]
        if was[1] or before.keys() != node.workers.keys():
            forget_readings(book.jobs, beat)
        heard = heard or min((entry.job.submitted_at for entry in placed), default=now)  # 0: not since the coordinator's start
        ending = fleet_state.ending.heard(node)
        # the last reports of a job that has failed or was cancelled count as well
        ended = [
            entry
            for entry in entries
            if entry.job.id in ending or (entry.job.state in ENDED and now < entry.job.since + fleet_state.rules.closing_s(len(entry.job.seats)))
        ]
        paying = [entry.job for entry in (*placed, *paused, *ended)]
        node.reading = share_energy(now, paying, beat, node.reading, now - heard)
        node.energy_j = dict(beat.energy_j)
        node.ledgers = beat.ledgers or ()
        if counting not in ("", node.totals.process):
            fleet_state.out.write(node.row())
        for entry in placed:
            self._worker(now, entry, node, before.get(entry.job.id), node.workers[entry.job.id])
        for entry in paused:
            self._of_paused(now, entry, node, node.workers[entry.job.id])
        for entry in ended:
            self._of_ended(now, entry, node, node.workers[entry.job.id], entry.job.id in ending)
        if was != (True, False, node.goodbye):
            self._watchdog.node_changed(now, node)
        if node.goodbye and not was[2]:
            node.leaving_since = now
            fleet_state.desk.changed(node.node)
        for name in before.keys() - node.workers.keys():
            if name in book:
                fleet_state.touch(now, book[name].job, node.node)
                if book[name].job.state == PAUSED and self._has_part(book[name], node) and self._ration.take(now, name, node.node):
                    fleet_state.write_soon(now, book[name].job)  # with the last report of its worker
        fleet_state.tell(now, node)
        return node

    def history(self, now: float, entry: Entry, records: tuple[RoundRecord, ...]) -> None:
        """Take in closed rounds that the root reports."""
        job = entry.job
        finite, lines = finite_rounds(job, records)
        for text in lines:
            self._fleet_state.log(now, job, text)
        rows = entry.history.add(now, finite, most=job.rounds)
        if rows:
            self._fleet_state.out.write(*rows)
            job.adopted_round = 0
            self._fleet_state.write_soon(now, job)
            if job.tree is not UNSET:
                entry.round_closed = True
                self._fleet_state.touch(now, job, "")

    def _without_obsolete(self, node: Node, beat: Heartbeat) -> Heartbeat:
        """The heartbeat without workers of removed jobs. A node that has none and has applied its Desired has deleted their files."""
        workers = [worker for worker in beat.workers if not self._fleet_state.desk.is_obsolete(node, worker)]
        if len(workers) < len(beat.workers):
            return replace(beat, workers=tuple(workers))
        if node.removed and node.told is not None and node.desired_heard == node.number:
            node.removed = {}
            self._fleet_state.out.write(node.row())
        return beat

    def _of_ended(self, now: float, entry: Entry, node: Node, worker: WorkerState, awaited: bool) -> None:
        """The last reports of an ended job's worker. awaited: its faults may still fail the job."""
        self._count(now, entry, node.node, worker)
        if awaited:
            note_faults(entry, node.node, worker)
            if any(state.fault is not None for state in worker.tasks):
                judge(now, entry, self._fleet_state)
        self._fleet_state.write_soon(now, entry.job)

    def _of_paused(self, now: float, entry: Entry, node: Node, worker: WorkerState) -> None:
        """The last reports of a paused job's worker: its sums, the Saves with which the job goes on, and the root's rounds."""
        self._count(now, entry, node.node, worker)
        if worker.phase == READY:
            note_saves(entry, node.node, None, worker)
        root = entry.seats.get(entry.job.root)
        for state in worker.tasks:
            if root is not None and (root.task, root.since, root.last) == (state.task, state.since, (node.node, worker.incarnation)):
                self._of_root(now, entry, state)

    def _of_root(self, now: float, entry: Entry, state: TaskState) -> None:
        """Take in the root's rounds. It reports none beyond its checkpoints, so any such round in the history is not in its model."""
        newest, last = entry.history.newest, max([0, *state.labels])
        if state.labels and last < newest:
            self._fleet_state.out.write(*entry.history.cut(last))
            start = f"resumes after round {last}" if last else "restarts from scratch"
            lost = f"round {newest}" if last + 1 == newest else f"rounds {last + 1} to {newest}"
            self._fleet_state.log(now, entry.job, f"{state.task} {start}: no later checkpoint is available, so it repeats {lost}")
        if state.history:
            self.history(now, entry, state.history)

    def _worker(self, now: float, entry: Entry, node: Node, old: WorkerState | None, new: WorkerState) -> None:
        job, fleet_state = entry.job, self._fleet_state
        self._count(now, entry, node.node, new)
        if fleet_state.desk.lacks_seat(job, node.node):
            return
        job.tops[node.node] = max(job.tops.get(node.node, 0), new.incarnation)
        newest = max((seat.last[1] for seat in job.seating.naming(node.node) if seat.last[0] == node.node), default=0)
        if 0 < new.incarnation < newest and not job.is_stale(node.node, new.incarnation):  # 0: this agent has started none yet
            job.stale[node.node] = new.incarnation
            self._quote(now, job, node.node, "the worker on {} restarts", "a newer one has run on another machine with this id")
            fleet_state.desk.changed(node.node, renew=True)
        for note in new.classes.notes if new.classes is not None else ():
            if note not in job.warned and self._ration.take(now, job.id, node.node):
                job.warned.add(note)
                fleet_state.out.write(entry.quotes.add(now, node.node, "{}", note))
        for text in note_faults(entry, node.node, new):
            self._quote(now, job, node.node, "{} contributed nothing to this round", text)
        if new.advanced:
            job.ends.pop(node.node, None)
        if new.start_s is not None:
            job.starts[node.node] = new.start_s
        if old is None or (old.phase, old.incarnation, old.problems) != (new.phase, new.incarnation, new.problems):
            fleet_state.touch(now, job, node.node)
            if new.phase == "exited" or new.given_up:
                self._crashed(now, entry, node, new)
        if new.phase == READY:
            note_saves(entry, node.node, old if old is not None and old.phase == READY else None, new)
        for state in new.tasks:
            seat = entry.seats.get(state.task) if state.since else None
            if seat is None or (seat.node, seat.since, seat.incarnation) != (node.node, state.since, new.incarnation):
                continue
            if seat.fetch and not seat.fetched:
                seat.fetched = True  # the task runs, so that the source of its Save may leave
                if not state.labels:
                    reason = f"neither {seat.fetch} nor its replica holder has a checkpoint of it"
                    fleet_state.log(now, job, f"{seat.task} restarts from scratch on {node.node}: {reason}")
                fleet_state.index(now, job)
            if state.task == job.root:
                self._of_root(now, entry, state)
                if len(state.history) > HISTORY_LAG:
                    fleet_state.desk.changed(node.node, renew=True)
            if state.task == job.root and state.finished and not (state.busy or state.why) and job.state == RUNNING and new.view >= job.view:
                fleet_state.raise_view(now, job, f"an earlier coordinator had the result; {state.task} delivers it again")
            if state.finished and state.why and job.state == RUNNING and (seat.movable or not self._goes_on(now, entry, seat, state.why)):
                fleet_state.end(now, job, job.ends_as(state.why), f"{state.task} on {node.node}: {with_nodes(state.why, job.owners)}")
        if node.leaving:
            fleet_state.touch(now, job, node.node)
        spend(now, entry, fleet_state, node.node)

    def _has_part(self, entry: Entry, node: Node) -> bool:
        """Whether the node runs the job by the table, or did: what any other says of it counts nowhere."""
        return self._fleet_state.desk.wants(node.node, entry.job.id) or entry.tally.knows(node.node)

    def _count(self, now: float, entry: Entry, node: str, worker: WorkerState) -> None:
        """Take over a worker's sums, if they are possible."""
        entry.reported, counters = True, flat(worker)
        if worker.epsilon_spent:
            entry.job.epsilon_spent = max(entry.job.epsilon_spent or 0.0, worker.epsilon_spent)
        note_noise(entry, worker)
        for text in record_warnings(entry.job, node, worker.warnings or ()):
            self._quote(now, entry.job, node, "warning of {}", text)
            self._fleet_state.write_soon(now, entry.job)
        if possible(now, entry, node, worker, counters):
            entry.job.metering.update(node, worker)
            entry.tally.update(now, node, worker.incarnation, counters)
            entry.usage.update(node, worker, len(entry.history.rounds))

    def _goes_on(self, now: float, entry: Entry, seat: Seat, why: str) -> bool:
        """Whether the job goes on without a task with data that has failed: other nodes have data, too, or it serves, and the worker is replaced."""
        job = entry.job
        if _failure(seat) not in job.warned:
            job.warned = {*(name for name in job.warned if not name.startswith(f"{seat.task} failed")), _failure(seat)}
            self._quote(now, job, seat.node, f"the {seat.role} on {{}} has failed", with_nodes(why.removeprefix(f"{seat.task} "), job.owners))
            self._fleet_state.touch(now, job, seat.node)
            if job.serves:
                job.stale[seat.node] = seat.incarnation
                self._fleet_state.desk.changed(seat.node, renew=True)
        return job.serves or any(_failure(other) not in job.warned for other in job.seats if other.slot >= 0)

    def _quote(self, now: float, job: Job, node: str, lead: str, words: str) -> None:
        """A line of the job's log with a node's words, see Quotes.add."""
        if self._ration.take(now, job.id, node):
            self._fleet_state.out.write(self._fleet_state.book[job.id].quotes.add(now, node, lead, words))

    def _crashed(self, now: float, entry: Entry, node: Node, worker: WorkerState) -> None:
        job = entry.job
        why = "; ".join(worker.problems) or "no reason given"
        count = note_end(entry, node.node, worker, why)
        if not count:
            return
        self._quote(now, job, node.node, "{} gave up the job" if worker.given_up else "the worker on {} ended", why)
        if job.serving is not None and job.serving.rollout is not None:
            job.serving.rollout.crashed(node.node, why, worker.given_up)
        if job.state == PREPARING and not (job.under_way or job.serves) and count >= MAX_CRASHES:
            job.problems = [cut(f"{node.node}: its worker ended {count} times: {why}")]
            self._fleet_state.end(now, job, FAILED, job.problems[0])


def _failure(seat: Seat) -> str:
    """Name of the failure of this instance of a task; a later one may do better."""
    return f"{seat.task} failed/{seat.since}"

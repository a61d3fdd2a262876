"""Jobs of which nodes know more than the coordinator, because its state was lost or replaced by an older copy. Pure.

Such a job goes on as it is (`Desired.untouched`). The coordinator asks a node for the job's table, and takes it over once every node with a
live task was heard of, so that no task seems lost; nodes that are away hold this up no longer than `silent_s` after the start.

Few nodes have the whole table (ADR 23). If none of them shows it within SHOW_S, the part that another node shows replaces those rows of the older
table that is here; a job that is unknown here waits for one of them.

Nodes store their tables, so a job without workers is taken over too, as a paused one. They also keep the ends of their jobs, and one end
outweighs all tables of its job (ADR 55). A job that runs is left alone until an operator has admitted its nodes, which would get no key.

No node has the whole table of a serving job. Each shows its own row, and the newest view says which version is served. Nodes that
compute a split model together are taken over together: a helper that was told of some of its entries only would drop the chains of the others.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Final, TypeVar

from msgspec import UNSET
from msgspec.structs import replace

from fog_common.errors import ConfigError, WireError
from fog_common.runtime.machine import Peer
from fog_common.wire.api.states import CANCELLED, ENDED, PAUSED, PREPARING, RUNNING, UNKNOWN
from fog_common.wire.control.messages import DesiredJob, Identify, Placement
from fog_common.wire.control.retained_jobs import JobEnd, Pause
from fog_common.wire.text import listed
from fog_coordinator.fleet.fleet_state import FleetState
from fog_coordinator.jobs.admission import mark_heirs, unadmitted
from fog_coordinator.jobs.pausing import halt, resume
from fog_coordinator.placement.eligible import role_needs
from fog_coordinator.planning.free_tasks import free_tasks
from fog_coordinator.preflight.consistency import agree
from fog_coordinator.preflight.vocabulary import note_layout
from fog_coordinator.registry.lineage import inherited_account
from fog_coordinator.restart.serving_adoption import adopt_cuts, adopted_serving
from fog_coordinator.serving.members import add_seat, drop_seats
from fog_coordinator.serving.segment_nodes import restore_rooms
from fog_coordinator.serving.versions import cutting_of, restore_scales
from fog_coordinator.state.effects import Tell
from fog_coordinator.state.jobs.assignments import Seat
from fog_coordinator.state.jobs.job import Job, new_job
from fog_coordinator.state.jobs.job_table import Entry
from fog_coordinator.state.jobs.worker_reports import READY, note_saves
from fog_coordinator.state.nodes.node import Node
from fog_learning.core.method import Method
from fog_learning.job.sections import JobFile

SHOW_S: Final = 10.0
"""Time in which a node shows a newer table that it claims to know."""
MOST: Final = 10_000
"""Names that are remembered, as nodes can make them up."""
UNATTENDED: Final = "paused by the coordinator, which found no worker of it"
K = TypeVar("K")
V = TypeVar("V")


@dataclass(slots=True)
class _Showing:
    """Tables of one serving job that wait for those of the other nodes which they name."""

    since: float
    submitted_at: float
    tables: dict[str, DesiredJob] = field(default_factory=dict)
    awaited: set[str] = field(default_factory=set)


class Adoption:
    """Asks nodes for the tables of jobs that the journal lacks or has in an older state, and takes these jobs over."""

    def __init__(self, fleet_state: FleetState) -> None:
        self._fleet_state = fleet_state
        self._asked: dict[tuple[str, bool], float] = {}
        """(job, whether the node has only a part of its table) -> time of the last question for that; `job/node` if it serves."""
        self._part_since: dict[str, float] = {}
        """Job -> time since which nodes show parts of a newer table, and none the whole."""
        self._since: dict[tuple[str, str], float] = {}
        """(node, job) -> time of the first question for it since the node last showed it."""
        self._showings: dict[str, _Showing] = {}
        self.strange: dict[str, str] = {}
        """Job that cannot be taken over -> reason, for a person."""

    def ask(self, now: float, node: Node) -> None:
        """Ask the node for the tables of jobs of which it knows more, one node at a time; of a job that serves, every node."""
        book, rules = self._fleet_state.book, self._fleet_state.rules
        for worker in node.workers.values():
            if worker.phase == READY and (entry := book.get(worker.job)) is not None and 0 < worker.view <= entry.job.view:
                entry.abreast.add(node.node)
        jobs, claims = [], self._fleet_state.desk.claims(node)
        for job in self._fleet_state.desk.untouched(node):
            serves = job in self._showings or (job in book and book[job].job.serves)
            question = (f"{job}/{node.node}" if serves else job, claims[job].partial)
            if now - self._asked.get(question, float("-inf")) < rules.resend_s:
                continue
            jobs.append(job)
            _note(self._asked, question, now)
            if (entry := book.get(job)) is None:
                continue
            if (since := self._since.get((node.node, job))) is None:
                _note(self._since, (node.node, job), now)
            elif now - since > SHOW_S:
                entry.doubted.add(node.node)  # the job does not wait for it any more
        if jobs:
            self._fleet_state.out.emit(Tell(node.node, node.profile.site, Identify(tuple(jobs))))

    def take_ends(self, now: float, ends: Iterable[JobEnd]) -> None:
        """Take in the ends that a node keeps. What the journal says of a job stands, unless that came from a node too."""
        fleet_state = self._fleet_state
        for end in ends:
            entry = fleet_state.book.get(end.job)
            job = entry.job if entry is not None and entry.job.submitted_at == end.submitted_at else None
            heeded = (end.job, end.submitted_at) not in fleet_state.desk.ended if job is None else job.adopted and job.state not in ENDED
            if not heeded or not fleet_state.desk.seal.has_made(end):
                continue
            if job is None:
                _note(fleet_state.desk.ended, (end.job, end.submitted_at), None)
            else:
                fleet_state.end(now, job, CANCELLED, "it had ended before the journal was lost, and was taken over from a node that had missed that")

    def holders(self, name: str) -> list[Node]:
        """Nodes that run or hold a job that is not taken over."""
        if name in self._fleet_state.book:
            return []
        return [node for node in self._fleet_state.registry if name in self._fleet_state.desk.untouched(node)]

    def dismiss(self, name: str) -> bool:
        """End a job that nodes have and that is not taken over; False if there is none."""
        desk, nodes = self._fleet_state.desk, self.holders(name)
        for node in nodes:
            _note(desk.ended, (name, desk.claims(node)[name].submitted_at), None)
            desk.changed(node.node)
        return bool(nodes)

    def take(self, now: float, node: Node, tables: Iterable[DesiredJob], patient: bool) -> None:
        """Take over tables that this node was asked for. patient: nodes that were not heard of yet may still come."""
        fleet_state = self._fleet_state
        for table in tables:
            entry = fleet_state.book.get(table.job)
            fits = fleet_state.desk.seal.fits(table)
            if fits and entry is not None and table.placement.view > entry.job.view:
                entry.doubted.discard(node.node)
                self._since.pop((node.node, table.job), None)
            if table.job not in fleet_state.desk.untouched(node):
                continue
            if fits and entry is not None and entry.job.state in ENDED:
                if table.submitted_at <= entry.job.submitted_at or table.job in fleet_state.ending:
                    continue
                fleet_state.remove(entry.job)  # this state is older than the removal that freed the name
                fleet_state.book.forgotten.discard(table.job)
                entry = None
            live = (peer.node for peer in table.placement.tasks if peer.live)
            if not fits:
                why = "its table was not made by this coordinator; the one that made it had another password at the broker, or ran another version"
                _note(self.strange, table.job, why)
            elif entry is None and fleet_state.book.is_older(table.submitted_at, fleet_state.rules.keep_jobs):
                fleet_state.book.forgotten.add(table.job)
                fleet_state.desk.changed(node.node)
            elif entry is not None and entry.job.submitted_at != table.submitted_at:  # an earlier job of this name: its worker ends
                entry.job.view = max(entry.job.view, table.placement.view)
                fleet_state.raise_view(now, entry.job, f"{node.node} still ran an earlier job of this name")
                if fleet_state.desk.claims(node)[table.job].view > entry.job.view:
                    entry.doubted.add(node.node)
            elif not (idle := self._is_idle(table)) and (strangers := unadmitted(fleet_state.registry, live)):
                _note(self.strange, table.job, f"it is taken over when an operator has admitted or revoked {listed(strangers)}")
                self._since.pop((node.node, table.job), None)
            elif table.deployment is not None and not idle:
                self._take_row(now, node, table)
            elif entry is not None and table.placement.view <= entry.job.view:  # an old table: what the node says of its view is not true
                entry.doubted.add(node.node)
            elif table.placement.partial and table.deployment is None:
                self._take_part(now, node, table, patient)
            elif not patient or self._all_heard(table, idle):
                self._adopt(now, node.node, table)

    def _is_idle(self, table: DesiredJob) -> bool:
        """Whether the job is to be paused. Without a worker it may have been paused or stopped while this node was away, so a person decides.

        A job that serves runs on: its entries answer by their stored tables, also if they are away and only a helper shows its own.
        """
        if table.pause is not UNSET:
            return True
        entry = self._fleet_state.book.get(table.job)
        if table.deployment is not None or table.placement.stop or (entry is not None and entry.job.state != PAUSED):
            return False
        return not any(node.online and not node.held and table.job in node.workers for node in self._fleet_state.registry)

    def _take_part(self, now: float, node: Node, table: DesiredJob, patient: bool) -> None:
        """A node has shown a part of a newer table: it counts once the whole does not come."""
        fleet_state, part = self._fleet_state, table.placement
        _note(self._part_since, table.job, self._part_since.get(table.job, now))
        if patient or now - self._part_since[table.job] <= SHOW_S:
            return
        entry = fleet_state.book.get(table.job)
        if entry is not None and entry.job.seats and (whole := _merged(fleet_state.desk.placement(entry.job), part)) is not None:
            self._adopt(now, node.node, replace(table, placement=whole))
            return
        keepers = [*(peer.node for peer in part.tasks if peer.task == part.root), *filter(None, [part.buddies.get(part.root)])]
        _note(self.strange, table.job, f"it is taken over when {' or '.join(keepers)} is back with its table and its model")
        if entry is not None:
            entry.doubted.add(node.node)

    def _take_row(self, now: float, node: Node, table: DesiredJob) -> None:
        """A node has shown its part of a serving job."""
        fleet_state, entry = self._fleet_state, self._fleet_state.book.get(table.job)
        news = entry is None or table.placement.view > entry.job.view or fleet_state.desk.lacks_seat(entry.job, node.node)
        if not news or [peer.node for peer in _own_rows(table)] != [node.node]:
            if entry is not None:
                entry.doubted.add(node.node)
            return
        self._since.pop((node.node, table.job), None)
        if not (tables := self._together(now, node, table)):
            return
        several = len(tables) > 1
        if entry is None or entry.job.state != RUNNING:
            first = min(tables, key=lambda name: _authority(tables[name]))
            self._adopt(now, first, tables.pop(first))
        if tables and (entry := fleet_state.book.get(table.job)) is not None:
            entry.shown |= tables
            fleet_state.touch(now, entry.job)
            if several:  # no Desired may leave in between
                self.gather(now, entry)

    def _together(self, now: float, node: Node, table: DesiredJob) -> dict[str, DesiredJob]:
        """Node -> table, of all that were shown, once the nodes that they name have shown theirs or SHOW_S are over; until then {}."""
        showing = self._showings.get(table.job)
        if showing is None or showing.submitted_at != table.submitted_at:
            showing = self._showings[table.job] = _Showing(now, table.submitted_at)
        first = not showing.tables
        showing.tables[node.node] = table
        showing.awaited.update(peer.node for peer in table.placement.tasks if peer.live and peer.node not in showing.tables)
        showing.awaited.discard(node.node)
        if now - showing.since <= SHOW_S and any(self._may_show(name, table.job) for name in showing.awaited):
            for other in self.holders(table.job) if first else ():  # their next heartbeats may come after SHOW_S
                if other.online and other is not node:
                    self.ask(now, other)
            return {}
        return self._showings.pop(table.job).tables

    def _may_show(self, name: str, job: str) -> bool:
        node = self._fleet_state.registry.get(name)
        return node is None or node.state == UNKNOWN or (node.online and (node.held or job in self._fleet_state.desk.untouched(node)))

    def gather(self, now: float, entry: Entry) -> None:
        """Take over the rows that nodes of a serving job have shown, all at once."""
        shown, entry.shown = entry.shown, {}
        if shown and entry.job.state == RUNNING:
            for table in sorted(shown.values(), key=_authority):
                _seat_row(now, entry.job, table, entry.file, entry.method)
            restore_scales(entry.job.serving, self._fleet_state.models)
            restore_rooms(entry.job, self._fleet_state.registry)
            self._fleet_state.log(now, entry.job, f"taken over from {listed(sorted(shown))}")
            if any(table.deployment is not None and table.deployment.active.split is not None for table in shown.values()):
                entry.job.view += 1  # helpers and entries have more rows, which a host reads only under a new view
            self._fleet_state.desk.forget_tables(entry.job)
            self._fleet_state.index(now, entry.job)
            self._fleet_state.write(entry.job)

    def unknown(self, node: Node) -> list[str]:
        """Jobs that the coordinator does not know and a node runs or holds, one line each, for a person."""
        jobs = [job for job in self._fleet_state.desk.untouched(node) if job not in self._fleet_state.book] if node.online else []
        lines = {job: f"{'runs' if job in node.workers else 'holds'} {job}, which this coordinator does not know" for job in jobs}
        return [
            f"{line}: {self.strange[job]}; `fogctl job cancel {job} --discard` ends it" if job in self.strange else f"{line} yet"
            for job, line in lines.items()
        ]

    def _all_heard(self, table: DesiredJob, idle: bool) -> bool:
        """Whether every node with a live task of the table has said what it runs; of an idle job, every node with a task."""
        nodes = [self._fleet_state.registry.get(peer.node) for peer in table.placement.tasks if peer.live or idle]
        return all(node is not None and node.online and not node.held for node in nodes)

    def _adopt(self, now: float, node: str, table: DesiredJob) -> None:
        fleet_state, name = self._fleet_state, table.job
        try:
            file, method = fleet_state.check(table.spec)
        except ConfigError as error:
            _note(self.strange, name, f"this version cannot read its job file: {error}")
            return
        try:
            table = replace(table, inputs=fleet_state.desk.keys.opened(table))
        except WireError:
            _note(self.strange, name, "its vocabulary was sealed by a coordinator with another key")
            return
        self.strange.pop(name, None)
        self._part_since.pop(name, None)
        entry, idle = fleet_state.book.get(name), self._is_idle(table)
        if entry is None:
            entry = fleet_state.book.add(_job_from_table(now, table, file, method))
            entry.job.inherited = inherited_account(table.spec, fleet_state.models)
            fleet_state.log(now, entry.job, f"taken over from {node}: this coordinator did not know it")
        else:
            fleet_state.log(now, entry.job, f"placement taken over from {node}: this coordinator had an older one")
        job = entry.job
        asked = job.stop  # by a person or a budget, while the newer table was not here yet
        seat_tasks(now, job, table, file, method)
        restore_scales(job.serving, fleet_state.models)
        restore_rooms(job, fleet_state.registry)
        job.tops[node] = max(job.tops.get(node, 0), table.floor)
        if idle:
            _pause(now, job, Pause(age_s=job.age_s(now)) if table.pause is UNSET else table.pause, fleet_state)
        entry.index()
        for other in fleet_state.registry:
            if other.online and name in other.workers:
                note_saves(entry, other.node, None, other.workers[name])
        agree(job, fleet_state.registry)
        note_layout(entry)
        fleet_state.desk.forget_tables(job)
        fleet_state.index(now, job)
        fleet_state.write(job)
        fleet_state.touch(now, job)
        if asked and job.under_way:
            fleet_state.stop(now, job, asked)
            if job.state == PAUSED:
                resume(now, job, fleet_state, "resumed to deliver its model")
        fleet_state.admit_soon(now)
        if job.serving is not None:
            self._end_superseded(now, job.serving.model)

    def _end_superseded(self, now: float, model: str) -> None:
        """A model has one serving job at a time, so all but the last had ended when that was submitted."""
        jobs = [entry.job for entry in self._fleet_state.book.live if entry.job.serves and entry.job.pinned and entry.job.pinned[0] == model]
        jobs.sort(key=lambda job: job.submitted_at)
        for job in jobs[:-1]:
            self._fleet_state.stop(now, job, f"the later job {jobs[-1].id} serves {model}")


def _note(known: dict[K, V], key: K, value: V) -> None:
    """Remember something of a name, the last MOST of them."""
    known.pop(key, None)
    known[key] = value
    if len(known) > MOST:
        del known[next(iter(known))]


def _pause(now: float, job: Job, pause: Pause, fleet_state: FleetState) -> None:
    """Pause a job that has just got its table. The view stays, so that any later table of a node still counts."""
    if job.under_way:
        job.started_at, job.paused_s = now - pause.age_s, 0.0
    job.tops |= {node: max(top, job.tops.get(node, 0)) for node, top in pause.stale.items()}
    for task, places in pause.saves.items():
        job.saves[task] = {node: labels for node, labels in places.items() if node not in fleet_state.revocations}
        for node in job.saves[task]:
            job.saved_on.setdefault(node, set()).add(task)
    job.adopted_round = pause.round
    halt(now, job, pause.why or UNATTENDED)
    fleet_state.log(now, job, job.why)


def _authority(table: DesiredJob) -> tuple[int, bool]:
    """Sorts first the table that says which version a job serves: the newest, and a helper's before that of an entry, which may be on trial."""
    return -table.placement.view, table.deployment is None or not table.deployment.segment


def _merged(old: Placement, part: Placement) -> Placement | None:
    """A whole table out of an older one and a part of a newer one, under a view of its own; None if a slot in between is in neither."""
    rows = {peer.task: peer for peer in (*old.tasks, *part.tasks)}
    slots = {peer.slot for peer in rows.values() if peer.slot >= 0}
    if slots != set(range(len(slots))):
        return None
    return replace(part, view=part.view + 1, tasks=tuple(rows.values()), buddies=old.buddies | part.buddies, partial=False)


def _job_from_table(now: float, table: DesiredJob, file: JobFile, method: Method) -> Job:
    """A job that is known only by its table. Its plan and its first rounds are lost."""
    token = f"{table.job}/{table.submitted_at}"
    job = new_job(file, method, table.spec, id=table.job, user=table.user, token=token, submitted_at=table.submitted_at or now)
    job.replanned = True
    job.sealed = table.grant is not None if table.pause is UNSET else table.pause.sealed
    return job


def seat_tasks(now: float, job: Job, table: DesiredJob, file: JobFile, method: Method) -> None:
    """Give the job the table's tasks, as if this coordinator had placed them."""
    told = table.placement
    live = method.serves or any(peer.live for peer in told.tasks)
    if job.state != RUNNING:
        begun = live or table.pause is not UNSET or any(peer.since for peer in told.tasks)
        job.state, job.since, job.why = (RUNNING if live else PREPARING), now, ""
        job.started_at = now - table.age_s if begun else None
        job.paused_at, job.paused_s = (now if begun and not live else None), 0.0
    index = {task.task: task.index for task in free_tasks(file, method)}
    job.spec, job.settled, job.needs = table.spec, {}, dict(role_needs(file, method))
    job.adopted, job.files = True, table.files
    job.heed(file, method)
    if job.serves:
        drop_seats(job, [seat.node for seat in job.seats])  # the other nodes show their rows themselves
        job.tops = {}
        _seat_row(now, job, table, file, method)
        return
    job.seats = [_seat(now, peer, method, told.fetch, index) for peer in told.tasks]
    mark_heirs(job.seats, file, method)
    nodes = {peer.slot: peer.node for peer in told.tasks if peer.slot >= 0}
    job.roster = [nodes[slot] for slot in sorted(nodes)]
    job.view, job.buddies, job.terms, job.stop = told.view, dict(told.buddies), dict(told.terms), told.stop
    job.tree = told.tree
    for seat in job.seats if told.tree is not UNSET else ():
        seat.stateful &= seat.bound != "tree"  # as in auto_tree.seat_tree
    job.ingress, job.ingress_told, job.inputs = dict(told.ingress), dict(told.ingress), table.inputs
    job.note_workers()


def _own_rows(table: DesiredJob) -> list[Peer]:
    """Of a serving job: the row of the node that the table was made for."""
    assert table.deployment is not None
    return [peer for peer in table.placement.tasks if peer.task == table.deployment.task]


def _seat_row(now: float, job: Job, table: DesiredJob, file: JobFile, method: Method) -> None:
    """Give a serving job the task of a node's table; with an entry also its helpers and its chains."""
    assert table.deployment is not None
    (peer,), shown = _own_rows(table), table.deployment
    cutting = (job.serving.cutting if job.serving is not None else None) or cutting_of(file)
    job.serving = adopted_serving(now, job, peer.node, shown, table.placement.view)
    job.serving.cutting, seat = cutting, _seat(now, peer, method, {}, {})
    if (known := job.seat(peer.task)) is None:
        if job.seating.on(peer.node):  # in another role, by an older table
            drop_seats(job, [peer.node])
        add_seat(job, seat)
    else:
        known.incarnation, known.since, known.last = seat.incarnation, seat.since, seat.last
    job.adopted, job.view = True, max(job.view, table.placement.view)
    job.tops[peer.node] = max(job.tops.get(peer.node, 0), peer.incarnation)
    if cutting is not None and cutting.plan.is_cut and not shown.segment:
        for helper in (row for row in table.placement.tasks if row.task in shown.links and not job.seating.on(row.node)):
            add_seat(job, _seat(now, helper, method, {}, {}))
        adopt_cuts(now, job, cutting, shown)


def _seat(now: float, peer: Peer, method: Method, fetch: Mapping[str, str], index: Mapping[str, int]) -> Seat:
    """A head counts as at home where it is; a task that is not live counts as one that ran, until its node says more (moves.live_workers.goes_on)."""
    role = method.role(peer.role)
    return Seat(
        task=peer.task,
        role=peer.role,
        slot=peer.slot,
        node=peer.node,
        site=peer.site,
        tier=peer.tier,
        stateful=role.stateful,
        parent=peer.parent,
        home=(peer.site, peer.tier) if role.bound == "tree" else ("", ""),
        layer=peer.layer,
        index=index.get(peer.task, 0),
        incarnation=peer.incarnation,
        since=peer.since,
        last=(peer.node, peer.incarnation) if peer.live else ("", int(peer.since > 0)),
        fetch=fetch.get(peer.task, ""),
        live_link=peer.link,
        examples=peer.examples,
        model=peer.model,
        live_at=now,
    )

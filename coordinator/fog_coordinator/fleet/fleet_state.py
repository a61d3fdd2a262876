"""The coordinator's state, and the few acts by which events change it. Pure.

An act on a job writes its row and its log, and marks the job as touched: its table is brought up to date `coalesce_s` later, together
with all changes until then; the desk then tells the nodes whose `Desired` has changed.
"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import islice
from typing import Final

from msgspec.structs import replace

from fog_common.wire.api.access_control import NodeRecord
from fog_common.wire.api.states import ENDED, FINISHED, PAUSED, PLACED
from fog_common.wire.text import listed
from fog_coordinator.fleet.desired_state import Desk
from fog_coordinator.placement.eligible import occupied
from fog_coordinator.registry.registry import ModelRegistry
from fog_coordinator.security.broker_users import BrokerUsers
from fog_coordinator.security.job_keys import JobKeys
from fog_coordinator.security.revocations import Revocations
from fog_coordinator.security.table_mac import Seal
from fog_coordinator.security.user_directories import ManagementApi
from fog_coordinator.state.credentials import Credentials
from fog_coordinator.state.effects import EffectQueue, Erase, Tables
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.job_table import Check, JobTable
from fog_coordinator.state.jobs.worker_reports import Ending
from fog_coordinator.state.nodes.node import Node
from fog_coordinator.state.nodes.node_table import Registry
from fog_coordinator.state.nodes.operator_records import Records
from fog_coordinator.state.problem_texts import cut
from fog_coordinator.state.timeouts import Rules

KEPT_PER_S: Final = 500
"""Nodes, and workers of each job, whose sums are written in a second."""
IDLE_KEEP_S: Final = 60.0
"""Time between two writes of the nodes' sums while no job runs. Heartbeats change them all the time, and each commit costs the disk tens of kB."""
MOST_REPEATED: Final = 250
"""Unconfirmed Desired messages that one sweep repeats, so that a coordinator that is behind does not add to its own load."""


class FleetState:
    """State of all jobs and nodes. next_timer: time at which the next touched job, or the next admission, is due."""

    def __init__(
        self,
        nonce: str,
        tables: Tables,
        rules: Rules,
        check: Check,
        secret: str,
        nodes: Mapping[str, NodeRecord] | None,
        credentials: Credentials,
    ) -> None:
        """tables: of the journal. nonce: of this process of the coordinator. secret: see Seal. nodes: see Records."""
        self.rules = rules
        self.check = check
        self.credentials = credentials
        self.out = EffectQueue()
        self.broker_users = BrokerUsers(
            credentials.dynamic_security or credentials.rabbitmq, nonce, self.out, ManagementApi() if credentials.rabbitmq else None
        )
        self.revocations = Revocations({str(name): body for (name, *_), body in tables.get("standings", [])}, self.broker_users, self.out)
        labels = {str(node): body for (node, *_), body in tables.get("labels", [])}
        records = Records(nodes, {str(node): body for (node, *_), body in tables.get("records", [])}, self.revocations, labels)
        keys = {str(node): body for (node, *_), body in tables.get("keys", [])}
        for name in records.askers():
            if (record := records.get(name)) is not None and not (records.is_only_given(name) and "infer" in record.allowed):  # see heed_bars
                self._note_device(name, record)
        self.registry = Registry(rules.silent_s, [body for _, body in tables.get("nodes", [])], records, credentials, keys, rules.slow_silent_s)
        self.book = JobTable(check, tables)
        self.models = ModelRegistry(tables, self.out)
        self.desk = Desk(nonce, self.registry, self.book, rules, Seal(secret), JobKeys(nonce, credentials.keys))
        self.ending = Ending(rules.closing_s)
        self.admit_at: float | None = None
        """Time of the next admission; None: no change could let a waiting job start."""
        self._touched: dict[str, float] = {}  # job -> time at which its table is brought up to date
        self._news: dict[str, set[str]] = {}  # touched job -> nodes that have changed
        self._rested_at: dict[str, float] = {}  # job -> time from which `write_soon` writes its row again
        self._unwritten: dict[str, float] = {}  # the same, of jobs whose row waits for it
        self._unconfirmed: dict[str, None] = {}  # nodes that may not have applied their last Desired
        self._nodes_due = 0  # rows of nodes that `keep_some` has yet to write
        self._nodes_due_at = 0.0  # time at which it looks for more while no job runs
        self._idle_at = 0.0
        for job in self.book.jobs:
            self.desk.index(job)
        for job in self.book.unreadable:
            self.write(job)

    def busy_beside(self, job: Job) -> Mapping[str, str]:
        """Node that has no room for a worker of this job -> another job that has it."""
        return occupied(self.book.jobs, self.rules, but=job.id)

    # -- acts --------------------------------------------------------------------------------

    def log(self, now: float, job: Job, text: str) -> None:
        self.out.write(self.book[job.id].log.add(now, text))

    def record(self, name: str, record: NodeRecord) -> None:
        """An operator's word on a node or a device."""
        self.out.write(self.registry.record(name, record))
        self.broker_users.admit(name, "device" if record.device else "node")
        self._note_device(name, record)

    def heed_bars(self) -> None:
        """A device of the configuration that the broker bars was revoked in a journal that is lost, and stays so."""
        records = self.registry.records
        for name in self.broker_users.earlier_bars():
            if (record := records.get(name)) is not None and record.device and records.is_only_given(name):
                self.record(name, replace(record, rights=()))

    def _note_device(self, name: str, record: NodeRecord) -> None:
        """The broker bars a device for as long as it may not ask."""
        if record.device:
            (self.broker_users.dismiss if "infer" in record.allowed else self.broker_users.bar)(name)

    def write(self, job: Job) -> None:
        """The job's row; of an ended or paused job those of its sums too."""
        self._unwritten.pop(job.id, None)
        self.desk.written(job)
        self.out.write(*(self.book[job.id].rows() if job.state in (PAUSED, *ENDED) else [job.row()]))

    def write_soon(self, now: float, job: Job) -> None:
        """As `write`, for a change that no node is told of. The row grows with the job's nodes, so their reports share one write."""
        if now < self._rested_at.get(job.id, now):
            self._unwritten[job.id] = self._rested_at[job.id]
        else:
            self._rested_at[job.id] = now + len(job.seats) / KEPT_PER_S
            self.write(job)

    def write_due(self, now: float) -> None:
        """Write the rows that have waited long enough."""
        for name in list(self._unwritten):
            self.write_soon(now, self.book[name].job)

    def write_waiting(self) -> None:
        """Write all rows that wait."""
        for name in list(self._unwritten):
            self.write(self.book[name].job)

    def tell(self, now: float, node: Node) -> None:
        """Send the node its Desired, if that is due."""
        if (tell := self.desk.tell(now, node)) is not None:
            self.out.emit(tell)
            self._unconfirmed[node.node] = None
        elif node.node in self._unconfirmed and not self.desk.lags(node):
            del self._unconfirmed[node.node]

    def tell_changed(self, now: float) -> None:
        """Send every Desired that has changed."""
        for tell in self.desk.due(now):
            self.out.emit(tell)
            self._unconfirmed[tell.node] = None

    def repeat(self) -> None:
        """Mark nodes that have not confirmed their Desired, in turns."""
        for name in list(islice(self._unconfirmed, MOST_REPEATED)):
            del self._unconfirmed[name]
            if (node := self.registry.get(name)) is not None and node.online and node.number and self.desk.lags(node):
                self.desk.changed(name)
                self._unconfirmed[name] = None

    def keep(self) -> None:
        """Write all sums to the journal."""
        self.write_waiting()
        self.out.write(*(row for entry in self.book.live if entry.job.seats for row in entry.rows()))
        self.out.write(*self.registry.changed_rows(len(self.registry)))

    def keep_some(self, now: float) -> None:
        """Write one second's share of the sums that have changed. A scrape shows sums as the journal has them, so that no kill makes one fall."""
        for entry in self.book.live:
            if entry.reported and now >= entry.keep_at:
                entry.keep_at = self._rested_at[entry.job.id] = now + len(entry.job.seats) / KEPT_PER_S
                self._unwritten.pop(entry.job.id, None)
                self.out.write(*entry.rows())
        if self.book.placed:
            self._idle_at = now + IDLE_KEEP_S  # a job's last counts come after its end
        if now < self._idle_at or now >= self._nodes_due_at:
            self._nodes_due, self._nodes_due_at = self.registry.changed_count, now + IDLE_KEEP_S
        count = min(self._nodes_due, KEPT_PER_S)
        self._nodes_due -= count
        self.out.write(*self.registry.changed_rows(count))

    def index(self, now: float, job: Job) -> None:
        """The job's seats, state or view have changed. A new key comes with a view under which no earlier key was told."""
        self.book[job.id].index()
        before = self.desk.keys.of(job)
        if (lost := self.desk.index(job)) and before is not None and before.wrapped:
            job.view = max(job.view, before.told_view + 1)
            self.log(now, job, f"the job has a new key, because {listed(lost, 20)} must not keep the old one")
            self.write(job)

    def raise_view(self, now: float, job: Job, text: str) -> None:
        """Raise the view after a change of the table; text: line for the log."""
        job.view += 1
        self.log(now, job, text)
        self.index(now, job)
        self.write(job)

    def stop(self, now: float, job: Job, why: str) -> None:
        """Ask the root of a job that has begun for its present model, with which the job ends. A serving job ends at once."""
        if job.serves:
            job.stop = why
            self.end(now, job, FINISHED, why)
        elif not job.stop:
            job.stop = why
            self.raise_view(now, job, f"{why}; {job.root} delivers its current model")

    def touch(self, now: float, job: Job, node: str | None = None) -> None:
        """The job's table may have to change. node: only by news of this node; '': only by the time; None: by anything."""
        if job.state in PLACED:
            self._touched.setdefault(job.id, now + self.rules.gathering_s(len(job.seats)))
            if node is None:
                self.book[job.id].unsettled = None
            else:
                self._news.setdefault(job.id, set()).add(node)

    def admit_soon(self, now: float) -> None:
        """A waiting job may be able to start."""
        if self.admit_at is None:
            self.admit_at = now + self.rules.gathering_s(len(self.registry))

    def export_changed(self, now: float) -> None:
        """An export was made or has failed, and a serving job or a rollout may wait for it."""
        self.admit_soon(now)
        for entry in self.book.placed:
            if entry.job.serves:
                self.touch(now, entry.job)

    def end(self, now: float, job: Job, state: str, why: str = "") -> None:
        """End a job: its workers stop, its nodes are free. state: one of ENDED."""
        why = cut(why)
        job.state, job.since, job.ended_at, job.why = state, now, now, why
        self.log(now, job, f"{state}{': ' + why if why else ''}")
        self.write(job)
        self._touched.pop(job.id, None)
        self._news.pop(job.id, None)
        self.index(now, job)
        self.admit_soon(now)

    def prune(self) -> None:
        """Forget the oldest ended jobs beyond keep_jobs."""
        for job in self.book.surplus(self.rules.keep_jobs):
            if job.id not in self.ending:
                self.remove(job)

    def remove(self, job: Job) -> None:
        """Forget an ended job. Its nodes delete its files, those that are away when they return."""
        self._rested_at.pop(job.id, None)
        self._unwritten.pop(job.id, None)
        self.out.write(*self.book.remove(job.id))
        for name in sorted(job.visited()):
            if (node := self.registry.get(name)) is not None:
                node.note_removed(job.id, job.submitted_at)
                self.out.write(node.row())
                self.desk.changed(name)
        self.desk.keys.forget(job)
        self.out.emit(Erase(job.id))

    def unsent(self, now: float, name: str, size_bytes: int, limit_bytes: int) -> str | None:
        """See Core.on_unsent."""
        node = self.registry.get(name)
        if node is None or node.unsent:
            return None
        jobs = [entry.job for entry in self.book.placed if entry.job.involves(name)]
        tasks = sum(len(job.seats) for job in jobs)
        node.unsent = (
            f"the tables of its {len(jobs)} jobs, {tasks} tasks, take {size_bytes} B, more than the {limit_bytes} B of a message: "
            "place them on fewer nodes (placement, topology), or fewer jobs at a time"
        )
        for job in jobs:
            self.log(now, job, f"{name} cannot be sent its tasks: {node.unsent}")
        return node.unsent

    # -- time --------------------------------------------------------------------------------

    def due(self, now: float) -> list[tuple[Job, set[str]]]:
        """Touched jobs whose table is due to be brought up to date, with their nodes that have changed; each is returned once."""
        names = [name for name, at in self._touched.items() if at <= now]
        for name in names:
            del self._touched[name]
        return [(self.book[name].job, self._news.pop(name, set())) for name in names]

    @property
    def touched(self) -> set[str]:
        return set(self._touched)

    def next_timer(self) -> float | None:
        return min((time for time in (*self._touched.values(), *self._unwritten.values(), self.admit_at) if time is not None), default=None)

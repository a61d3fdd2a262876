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
from fog_common.wire.api.states import ENDED_STATES, FINISHED, PAUSED, PLACED_STATES
from fog_common.wire.text import format_list
from fog_coordinator.fleet.desired_state import DesiredStateTracker
from fog_coordinator.placement.eligible import occupied_nodes
from fog_coordinator.registry.registry import ModelRegistry
from fog_coordinator.security.broker_users import BrokerUsers
from fog_coordinator.security.job_keys import JobKeys
from fog_coordinator.security.revocations import Revocations
from fog_coordinator.security.table_mac import TableMac
from fog_coordinator.security.user_directories import ManagementApi
from fog_coordinator.state.credentials import Credentials
from fog_coordinator.state.effects import EffectQueue, EraseResult, JournalTables
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.job_table import JobChecker, JobTable
from fog_coordinator.state.jobs.worker_reports import EndingJobs
from fog_coordinator.state.nodes.node import Node
from fog_coordinator.state.nodes.node_table import NodeTable
from fog_coordinator.state.nodes.operator_records import OperatorRecords
from fog_coordinator.state.problem_texts import truncate_text
from fog_coordinator.state.timeouts import Rules

PERSISTED_PER_S: Final = 500
"""Nodes, and workers of each job, whose sums are written in a second."""
IDLE_PERSIST_INTERVAL_S: Final = 60.0
"""Time between two writes of the nodes' sums while no job runs. Heartbeats change them all the time, and each commit costs the disk tens of kB."""
MAX_RESENDS_PER_SWEEP: Final = 250
"""Unconfirmed Desired messages that one sweep repeats, so that a coordinator that is behind does not add to its own load."""


class FleetState:
    """State of all jobs and nodes. next_timer: time at which the next touched job, or the next admission, is due."""

    def __init__(
        self,
        nonce: str,
        tables: JournalTables,
        rules: Rules,
        check_job: JobChecker,
        secret: str,
        nodes: Mapping[str, NodeRecord] | None,
        credentials: Credentials,
    ) -> None:
        """tables: of the journal. nonce: of this process of the coordinator. secret: see Seal. nodes: see Records."""
        self.rules = rules
        self.check_job = check_job
        self.credentials = credentials
        self.effects = EffectQueue()
        self.broker_users = BrokerUsers(
            credentials.dynamic_security or credentials.rabbitmq,
            nonce,
            self.effects,
            ManagementApi() if credentials.rabbitmq else None,
        )
        self.revocations = Revocations(
            {str(name): body for (name, *_), body in tables.get("standings", [])}, self.broker_users, self.effects
        )
        labels = {str(node): body for (node, *_), body in tables.get("labels", [])}
        records = OperatorRecords(
            nodes, {str(node): body for (node, *_), body in tables.get("records", [])}, self.revocations, labels
        )
        keys = {str(node): body for (node, *_), body in tables.get("keys", [])}
        for name in records.inference_clients():
            if (record := records.get(name)) is not None and not (
                records.is_only_configured(name) and "infer" in record.effective_rights
            ):  # see heed_bars
                self._update_device_access(name, record)
        self.node_table = NodeTable(
            rules.offline_after_s,
            [body for _, body in tables.get("nodes", [])],
            records,
            credentials,
            keys,
            rules.slow_offline_after_s,
        )
        self.job_table = JobTable(check_job, tables)
        self.models = ModelRegistry(tables, self.effects)
        self.desired_state = DesiredStateTracker(
            nonce, self.node_table, self.job_table, rules, TableMac(secret), JobKeys(nonce, credentials.keys)
        )
        self.ending_jobs = EndingJobs(rules.final_report_wait_s)
        self.next_admission_at: float | None = None
        """Time of the next admission; None: no change could let a waiting job start."""
        self._reconcile_at: dict[str, float] = {}  # job -> time at which its table is brought up to date
        self._changed_nodes: dict[str, set[str]] = {}  # touched job -> nodes that have changed
        self._next_write_at: dict[str, float] = {}  # job -> time from which `write_job_soon` writes its row again
        self._deferred_writes: dict[str, float] = {}  # the same, of jobs whose row waits for it
        self._unconfirmed: dict[str, None] = {}  # nodes that may not have applied their last Desired
        self._node_rows_due = 0  # rows of nodes that `persist_some_counters` has yet to write
        self._node_rows_due_at = 0.0  # time at which it looks for more while no job runs
        self._idle_at = 0.0
        for job in self.job_table.jobs:
            self.desired_state.reindex_job(job)
        for job in self.job_table.unreadable:
            self.write_job(job)

    def occupied_by_others(self, job: Job) -> Mapping[str, str]:
        """Node that has no room for a worker of this job -> another job that has it."""
        return occupied_nodes(self.job_table.jobs, self.rules, exclude_job=job.id)

    # -- acts --------------------------------------------------------------------------------

    def log(self, now: float, job: Job, text: str) -> None:
        self.effects.write(self.job_table[job.id].log.add(now, text))

    def set_node_record(self, name: str, record: NodeRecord) -> None:
        """An operator's word on a node or a device."""
        self.effects.write(self.node_table.set_record(name, record))
        self.broker_users.add_member(name, "device" if record.device else "node")
        self._update_device_access(name, record)

    def restore_device_blocks(self) -> None:
        """A device of the configuration that the broker bars was revoked in a journal that is lost, and stays so."""
        records = self.node_table.records
        for name in self.broker_users.untracked_blocked_users():
            if (record := records.get(name)) is not None and record.device and records.is_only_configured(name):
                self.set_node_record(name, replace(record, rights=()))

    def _update_device_access(self, name: str, record: NodeRecord) -> None:
        """The broker bars a device for as long as it may not ask."""
        if record.device:
            (self.broker_users.remove if "infer" in record.effective_rights else self.broker_users.block)(name)

    def write_job(self, job: Job) -> None:
        """The job's row; of an ended or paused job those of its sums too."""
        self._deferred_writes.pop(job.id, None)
        self.desired_state.on_job_written(job)
        self.effects.write(*(self.job_table[job.id].rows() if job.state in (PAUSED, *ENDED_STATES) else [job.row()]))

    def write_job_soon(self, now: float, job: Job) -> None:
        """As `write`, for a change that no node is told of. The row grows with the job's nodes, so their reports share one write."""
        if now < self._next_write_at.get(job.id, now):
            self._deferred_writes[job.id] = self._next_write_at[job.id]
        else:
            self._next_write_at[job.id] = now + len(job.assignments) / PERSISTED_PER_S
            self.write_job(job)

    def write_due_jobs(self, now: float) -> None:
        """Write the rows that have waited long enough."""
        for name in list(self._deferred_writes):
            self.write_job_soon(now, self.job_table[name].job)

    def flush_deferred_writes(self) -> None:
        """Write all rows that wait."""
        for name in list(self._deferred_writes):
            self.write_job(self.job_table[name].job)

    def send_desired(self, now: float, node: Node) -> None:
        """Send the node its Desired, if that is due."""
        if (message := self.desired_state.message_if_due(now, node)) is not None:
            self.effects.emit(message)
            self._unconfirmed[node.node] = None
        elif node.node in self._unconfirmed and not self.desired_state.is_unconfirmed(node):
            del self._unconfirmed[node.node]

    def send_changed_desired(self, now: float) -> None:
        """Send every Desired that has changed."""
        for message in self.desired_state.take_changed_messages(now):
            self.effects.emit(message)
            self._unconfirmed[message.node] = None

    def resend_unconfirmed(self) -> None:
        """Mark nodes that have not confirmed their Desired, in turns."""
        for name in list(islice(self._unconfirmed, MAX_RESENDS_PER_SWEEP)):
            del self._unconfirmed[name]
            if (
                (node := self.node_table.get(name)) is not None
                and node.online
                and node.desired_number
                and self.desired_state.is_unconfirmed(node)
            ):
                self.desired_state.mark_changed(name)
                self._unconfirmed[name] = None

    def persist_counters(self) -> None:
        """Write all sums to the journal."""
        self.flush_deferred_writes()
        self.effects.write(*(row for entry in self.job_table.live if entry.job.assignments for row in entry.rows()))
        self.effects.write(*self.node_table.take_changed_rows(len(self.node_table)))

    def persist_some_counters(self, now: float) -> None:
        """Write one second's share of the sums that have changed. A scrape shows sums as the journal has them, so that no kill makes one fall."""
        for entry in self.job_table.live:
            if entry.has_unsaved_reports and now >= entry.next_persist_at:
                entry.next_persist_at = self._next_write_at[entry.job.id] = (
                    now + len(entry.job.assignments) / PERSISTED_PER_S
                )
                self._deferred_writes.pop(entry.job.id, None)
                self.effects.write(*entry.rows())
        if self.job_table.placed:
            self._idle_at = now + IDLE_PERSIST_INTERVAL_S  # a job's last counts come after its end
        if now < self._idle_at or now >= self._node_rows_due_at:
            self._node_rows_due, self._node_rows_due_at = self.node_table.changed_count, now + IDLE_PERSIST_INTERVAL_S
        count = min(self._node_rows_due, PERSISTED_PER_S)
        self._node_rows_due -= count
        self.effects.write(*self.node_table.take_changed_rows(count))

    def reindex_job(self, now: float, job: Job) -> None:
        """The job's seats, state or view have changed. A new key comes with a view under which no earlier key was told."""
        self.job_table[job.id].invalidate_index()
        old_key = self.desired_state.job_keys.epoch_of(job)
        if (lost_members := self.desired_state.reindex_job(job)) and old_key is not None and old_key.wrapped_keys:
            job.view = max(job.view, old_key.last_granted_view + 1)
            self.log(
                now, job, f"the job has a new key, because {format_list(lost_members, 20)} must not keep the old one"
            )
            self.write_job(job)

    def raise_view(self, now: float, job: Job, text: str) -> None:
        """Raise the view after a change of the table; text: line for the log."""
        job.view += 1
        self.log(now, job, text)
        self.reindex_job(now, job)
        self.write_job(job)

    def stop_job(self, now: float, job: Job, reason: str) -> None:
        """Ask the root of a job that has begun for its present model, with which the job ends. A serving job ends at once."""
        if job.serves:
            job.stop_reason = reason
            self.end_job(now, job, FINISHED, reason)
        elif not job.stop_reason:
            job.stop_reason = reason
            self.raise_view(now, job, f"{reason}; {job.root} delivers its current model")

    def schedule_reconcile(self, now: float, job: Job, node: str | None = None) -> None:
        """The job's table may have to change. node: only by news of this node; '': only by the time; None: by anything."""
        if job.state in PLACED_STATES:
            self._reconcile_at.setdefault(job.id, now + self.rules.coalesce_delay_s(len(job.assignments)))
            if node is None:
                self.job_table[job.id].unsettled_assignments = None
            else:
                self._changed_nodes.setdefault(job.id, set()).add(node)

    def schedule_admission(self, now: float) -> None:
        """A waiting job may be able to start."""
        if self.next_admission_at is None:
            self.next_admission_at = now + self.rules.coalesce_delay_s(len(self.node_table))

    def on_export_changed(self, now: float) -> None:
        """An export was made or has failed, and a serving job or a rollout may wait for it."""
        self.schedule_admission(now)
        for entry in self.job_table.placed:
            if entry.job.serves:
                self.schedule_reconcile(now, entry.job)

    def end_job(self, now: float, job: Job, state: str, reason: str = "") -> None:
        """End a job: its workers stop, its nodes are free. state: one of ENDED."""
        reason = truncate_text(reason)
        job.state, job.since, job.ended_at, job.reason = state, now, now, reason
        self.log(now, job, f"{state}{': ' + reason if reason else ''}")
        self.write_job(job)
        self._reconcile_at.pop(job.id, None)
        self._changed_nodes.pop(job.id, None)
        self.reindex_job(now, job)
        self.schedule_admission(now)

    def prune_ended_jobs(self) -> None:
        """Forget the oldest ended jobs beyond keep_jobs."""
        for job in self.job_table.prunable_jobs(self.rules.keep_jobs):
            if job.id not in self.ending_jobs:
                self.remove_job(job)

    def remove_job(self, job: Job) -> None:
        """Forget an ended job. Its nodes delete its files, those that are away when they return."""
        self._next_write_at.pop(job.id, None)
        self._deferred_writes.pop(job.id, None)
        self.effects.write(*self.job_table.remove(job.id))
        for name in sorted(job.nodes_with_files()):
            if (node := self.node_table.get(name)) is not None:
                node.record_removed_job(job.id, job.submitted_at)
                self.effects.write(node.row())
                self.desired_state.mark_changed(name)
        self.desired_state.job_keys.forget(job)
        self.effects.emit(EraseResult(job.id))

    def on_unsent(self, now: float, name: str, size_bytes: int, limit_bytes: int) -> str | None:
        """See Core.on_unsent."""
        node = self.node_table.get(name)
        if node is None or node.unsent_reason:
            return None
        jobs = [entry.job for entry in self.job_table.placed if entry.job.involves(name)]
        tasks = sum(len(job.assignments) for job in jobs)
        node.unsent_reason = (
            f"the tables of its {len(jobs)} jobs, {tasks} tasks, take {size_bytes} B, more than the {limit_bytes} B of a message: "
            "place them on fewer nodes (placement, topology), or fewer jobs at a time"
        )
        for job in jobs:
            self.log(now, job, f"{name} cannot be sent its tasks: {node.unsent_reason}")
        return node.unsent_reason

    # -- time --------------------------------------------------------------------------------

    def take_jobs_to_reconcile(self, now: float) -> list[tuple[Job, set[str]]]:
        """Touched jobs whose table is due to be brought up to date, with their nodes that have changed; each is returned once."""
        names = [name for name, due_at in self._reconcile_at.items() if due_at <= now]
        for name in names:
            del self._reconcile_at[name]
        return [(self.job_table[name].job, self._changed_nodes.pop(name, set())) for name in names]

    @property
    def jobs_to_reconcile(self) -> set[str]:
        return set(self._reconcile_at)

    def next_timer(self) -> float | None:
        return min(
            (
                time
                for time in (*self._reconcile_at.values(), *self._deferred_writes.values(), self.next_admission_at)
                if time is not None
            ),
            default=None,
        )

"""The coordinator's state of all jobs and nodes, and the few operations by which events change it.

To *reconcile* a job is to bring its table up to date, and *admission* starts the jobs that wait for nodes. A job is
*placed* while it occupies nodes.

This module does no I/O: it queues rows and messages as *effects*, which its caller performs in order. `job_table` holds
an `entry` for every job, with the job's log and telemetry counters.
"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import islice
from typing import Final

from msgspec.structs import replace

from fog_common.wire.api.access_control import NodeRecord
from fog_common.wire.api.states import ENDED_STATES, FINISHED, PAUSED, PLACED_STATES
from fog_common.wire.clocks import earliest
from fog_common.wire.text import format_list
from fog_coordinator.fleet.desired_state import DesiredStateTracker
from fog_coordinator.placement.eligible import occupied_nodes
from fog_coordinator.registry.registry import ModelRegistry
from fog_coordinator.registry.set_aside import mark_untested
from fog_coordinator.security.broker_users import BrokerUsers
from fog_coordinator.security.job_keys import JobKeys
from fog_coordinator.security.operators import Operators
from fog_coordinator.security.revocations import Revocations
from fog_coordinator.security.table_mac import TableMac
from fog_coordinator.security.user_directories import ManagementApi
from fog_coordinator.state.credentials import Credentials
from fog_coordinator.state.effects import CopyResult, EffectQueue, EraseResult, StoredRows
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.job_table import JobChecker, JobTable
from fog_coordinator.state.jobs.worker_reports import EndingJobs
from fog_coordinator.state.nodes.node import Node
from fog_coordinator.state.nodes.node_table import NodeTable
from fog_coordinator.state.nodes.operator_records import OperatorRecords
from fog_coordinator.state.problem_texts import truncate_text
from fog_coordinator.state.timeouts import Rules

PERSISTED_PER_S: Final = 500
"""How many nodes, and how many workers of each job, have their telemetry counters written to the journal per second."""
IDLE_PERSIST_INTERVAL_S: Final = 60.0
"""The time between two writes of the nodes' counter totals while no job runs.

Heartbeats change them all the time, and each commit costs the disk tens of kB.
"""
MAX_RESENDS_PER_SWEEP: Final = 250
"""The most unconfirmed Desired messages that one periodic sweep repeats.

The limit keeps an overloaded coordinator from adding to its own load.
"""


class FleetState:
    """The state that the coordinator's components share: nodes, jobs, models, desired states and pending effects.

    **Phases of a change.**

    1. An event changes a job or a node, writes its journal row and log line, and calls `schedule_reconcile` or
       `schedule_admission`.
    2. Further changes accumulate for at least `coalesce_s`. `next_timer` says when that time is over.
    3. The core reconciles the jobs that `take_jobs_to_reconcile` returns. `reindex_job` marks the nodes that are
       affected.
    4. `send_changed_desired` emits their messages, and `resend_unconfirmed` has them repeated until they are confirmed.

    **Invariants.**

    - Rows and messages pass through one queue, `effects`, so a row is durable before any later message leaves.
    - Only changes that no node is told about may be written late, with `write_job_soon`.
    - Only placed jobs are scheduled for reconciliation, and ending a job cancels its reconciliation.
    - A sealed (end-to-end encrypted) job never hands two different keys to its nodes under one view.

    **After a crash** the constructor rebuilds the tables from the journal. Schedules and deferred writes are lost, so
    the core schedules all placed jobs at its first event.
    """

    operators: Operators
    """The core sets it."""

    def __init__(
        self,
        nonce: str,
        tables: StoredRows,
        rules: Rules,
        check_job: JobChecker,
        secret: str,
        nodes: Mapping[str, NodeRecord] | None,
        credentials: Credentials,
    ) -> None:
        """Load the state from the journal's `tables`.

        `nonce` identifies this process, `rules` holds the timeouts and limits, and `check_job` parses a job's spec.
        `secret` is the key for the MACs of the job tables. `nodes` has the tier, site and rights of the nodes and
        devices in the configuration file.
        """
        self.rules = rules
        self.check_job = check_job
        self.credentials = credentials
        self.effects = EffectQueue()
        self.broker_users = BrokerUsers(
            # The coordinator can manage users through Mosquitto's dynamic security plugin, or RabbitMQ's API.
            credentials.dynamic_security or credentials.rabbitmq,
            nonce,
            self.effects,
            ManagementApi() if credentials.rabbitmq else None,
        )

        # "standings" is the journal's name for the rows that record certificates and revocations.
        self.revocations = Revocations(tables["standings"], self.broker_users, self.effects)
        records = OperatorRecords(nodes, tables["records"], self.revocations, tables["labels"])
        for name in records.inference_clients():
            record = records.get(name)
            if record is None:
                continue
            # A device that only the configuration allows is left as the broker has it. See `restore_device_blocks`.
            is_allowed_by_config_only = records.is_only_configured(name) and "infer" in record.effective_rights
            if not is_allowed_by_config_only:
                self._update_device_access(name, record)
        self.node_table = NodeTable(
            rules,
            tables["nodes"].values(),
            records,
            credentials,
            tables["keys"],
        )
        self.job_table = JobTable(check_job, tables)
        self.models = ModelRegistry(tables, self.effects)
        self.desired_state = DesiredStateTracker(
            nonce,
            self.node_table,
            self.job_table,
            rules,
            TableMac(secret),
            JobKeys(nonce, credentials.keys),
            lambda: self.revocations.signed_list(self.credentials.keys),
        )
        self.ending_jobs = EndingJobs(rules.final_report_wait_s)
        self.next_admission_at: float | None = None
        """When to try next to start waiting jobs. It is None while nothing has changed that could let one start."""
        self._reconcile_at: dict[str, float] = {}  # job -> time at which its table is brought up to date
        self._changed_nodes: dict[str, set[str]] = {}  # scheduled job -> nodes that have changed
        self._next_write_at: dict[str, float] = {}  # job -> time from which `write_job_soon` writes its row again
        self._deferred_writes: dict[str, float] = {}  # job -> time at which its deferred row is written
        self._unconfirmed: dict[str, None] = {}  # nodes that may not have applied their last Desired
        self._node_rows_due = 0  # rows of nodes that `persist_some_counters` has yet to write
        self._node_rows_due_at = 0.0  # time at which it looks for more while no job runs
        self._idle_at = 0.0  # time from which the fleet counts as idle, unless a job runs again
        for job in self.job_table.jobs:
            self.desired_state.reindex_job(job)
        for job in self.job_table.unreadable:  # these have just failed, because their job file cannot be read
            self.write_job(job)

    def occupied_by_others(self, job: Job) -> Mapping[str, str]:
        """Map each node that has no capacity for a worker of this job to another job that occupies it."""
        return occupied_nodes(self.job_table.jobs, self.rules, exclude_job=job.id)

    # -- operations --------------------------------------------------------------------------

    def log(self, now: float, job: Job, text: str) -> None:
        """Append a line to the job's log."""
        self.effects.write(self.job_table[job.id].log.add(now, text))

    def set_node_record(self, name: str, record: NodeRecord) -> None:
        """Store an operator's record of a node or a device, and update its user at the broker."""
        self.effects.write(self.node_table.set_record(name, record))
        self.broker_users.add_member(name, "device" if record.device else "node")
        self._update_device_access(name, record)

    def restore_device_blocks(self) -> None:
        """Revoke the configured devices that the broker blocks. They were revoked in a journal that has been lost."""
        records = self.node_table.records
        for name in self.broker_users.untracked_blocked_users():
            if (record := records.get(name)) is not None and record.device and records.is_only_configured(name):
                self.set_node_record(name, replace(record, rights=()))

    def _update_device_access(self, name: str, record: NodeRecord) -> None:
        """Have the broker block a device for as long as it lacks the right to send inference requests."""
        if not record.device:
            return
        if "infer" in record.effective_rights:
            self.broker_users.remove(name)  # lifts the block
        else:
            self.broker_users.block(name)

    def write_job(self, job: Job) -> None:
        """Write the job's row to the journal. For an ended or paused job, write its counter totals too."""
        self._deferred_writes.pop(job.id, None)
        self.desired_state.on_job_written(job)
        if job.state in (PAUSED, *ENDED_STATES):
            self.effects.write(*self.job_table[job.id].rows())
        else:
            self.effects.write(job.row())

    def write_job_soon(self, now: float, job: Job) -> None:
        """Write the job's row now or a little later. Use this only for a change that no node is told about.

        The row grows with the number of the job's nodes, so their reports share one write.
        """
        if now < self._next_write_at.get(job.id, now):
            self._deferred_writes[job.id] = self._next_write_at[job.id]
        else:
            self._next_write_at[job.id] = now + len(job.assignments) / PERSISTED_PER_S
            self.write_job(job)

    def write_due_jobs(self, now: float) -> None:
        """Write the deferred rows that have waited long enough."""
        for name in list(self._deferred_writes):
            self.write_job_soon(now, self.job_table[name].job)

    def flush_deferred_writes(self) -> None:
        """Write all deferred rows now."""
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
        """Mark some of the nodes that have not confirmed their Desired for a resend, in round-robin order."""
        for name in list(islice(self._unconfirmed, MAX_RESENDS_PER_SWEEP)):
            del self._unconfirmed[name]
            node = self.node_table.get(name)
            # `desired_number` is 0 if this coordinator has sent the node nothing yet.
            if node is not None and node.online and node.desired_number and self.desired_state.is_unconfirmed(node):
                self.desired_state.mark_changed(name)
                self._unconfirmed[name] = None

    def persist_counters(self) -> None:
        """Write all counter totals to the journal."""
        self.flush_deferred_writes()
        self.effects.write(*(row for entry in self.job_table.live if entry.job.assignments for row in entry.rows()))
        self.effects.write(*self.node_table.take_changed_rows(len(self.node_table)))

    def persist_some_counters(self, now: float) -> None:
        """Write one second's share of the counter totals that have changed.

        A Prometheus scrape shows the totals as the journal has them, so that a crash never makes one decrease.
        """
        for entry in self.job_table.live:
            if entry.has_unsaved_reports and now >= entry.next_persist_at:
                entry.next_persist_at = now + len(entry.job.assignments) / PERSISTED_PER_S
                self._next_write_at[entry.job.id] = entry.next_persist_at
                self._deferred_writes.pop(entry.job.id, None)
                self.effects.write(*entry.rows())
        if self.job_table.placed:
            self._idle_at = now + IDLE_PERSIST_INTERVAL_S  # a job's last counts come after its end
        if now < self._idle_at or now >= self._node_rows_due_at:
            self._node_rows_due = self.node_table.changed_count
            self._node_rows_due_at = now + IDLE_PERSIST_INTERVAL_S
        count = min(self._node_rows_due, PERSISTED_PER_S)
        self._node_rows_due -= count
        self.effects.write(*self.node_table.take_changed_rows(count))

    def reindex_job(self, now: float, job: Job) -> None:
        """Update the indexes and desired states after a job's assignments, state or view have changed.

        If a sealed job gets a new key, it also gets a view under which no earlier key was granted (sent to a node).
        """
        self.job_table[job.id].invalidate_index()
        old_key = self.desired_state.job_keys.epoch_of(job)
        lost_members = self.desired_state.reindex_job(job)
        # `lost_members` are nodes that must lose access. `wrapped_keys` has an entry for each node that got the key.
        if lost_members and old_key is not None and old_key.wrapped_keys:
            job.view = max(job.view, old_key.last_granted_view + 1)
            self.log(
                now, job, f"the job has a new key, because {format_list(lost_members, 20)} must not keep the old one"
            )
            self.write_job(job)

    def raise_view(self, now: float, job: Job, text: str) -> None:
        """Raise the job's view after a change of its table. `text` is the line for the job's log."""
        job.view += 1
        self.log(now, job, text)
        self.reindex_job(now, job)
        self.write_job(job)

    def stop_job(self, now: float, job: Job, reason: str) -> None:
        """Ask a started job's root task, such as the FedAvg server, to deliver its current model and finish.

        A serving job ends at once.
        """
        if job.serves:
            job.stop_reason = reason
            self.end_job(now, job, FINISHED, reason)
        elif not job.stop_reason:
            job.stop_reason = reason
            self.raise_view(now, job, f"{reason}; {job.root} delivers its current model")

    def schedule_reconcile(self, now: float, job: Job, node: str | None = None) -> None:
        """Schedule an update of a placed job's table.

        Args:
            job: The job. Nothing is scheduled unless it is placed.
            node: The node that has changed, or '' if only time has passed. None means that anything may have changed,
                so that all assignments are examined.
        """
        if job.state in PLACED_STATES:
            self._reconcile_at.setdefault(job.id, now + self.rules.coalesce_delay_s(len(job.assignments)))
            if node is None:
                self.job_table[job.id].unsettled_assignments = None
            else:
                self._changed_nodes.setdefault(job.id, set()).add(node)

    def schedule_admission(self, now: float) -> None:
        """Schedule an attempt to start the waiting jobs."""
        if self.next_admission_at is None:
            self.next_admission_at = now + self.rules.coalesce_delay_s(len(self.node_table))

    def on_export_changed(self, now: float) -> None:
        """Wake the serving jobs and rollouts after a model's conversion to ONNX has succeeded or failed."""
        self.schedule_admission(now)
        for job in self.job_table.placed_jobs:
            if job.serves:
                self.schedule_reconcile(now, job)

    def may_mark_versions(self, job: Job) -> bool:
        """Whether a job's rollouts may change what the name of the model that it serves means."""
        owner = self.models.owner(job.serving.model) if job.serving else ""
        return not owner or self.operators.may_change(job.user, owner)

    def end_job(self, now: float, job: Job, state: str, reason: str = "") -> None:
        """End a job, which stops its workers and frees its nodes. `state` is one of `ENDED_STATES`."""
        reason = truncate_text(reason)
        job.enter(now, state, reason)
        job.ended_at = now
        if self.may_mark_versions(job):
            mark_untested(self.models, job)
        self.log(now, job, f"{state}: {reason}" if reason else state)
        self.write_job(job)
        self._reconcile_at.pop(job.id, None)
        self._changed_nodes.pop(job.id, None)
        self.reindex_job(now, job)
        for name in job.max_incarnations if job.source_names else ():
            self.desired_state.mark_changed(name, force=True)
        self.schedule_admission(now)

    def prune_ended_jobs(self) -> None:
        """Forget the oldest ended jobs beyond `keep_jobs`."""
        for job in self.job_table.prunable_jobs(self.rules.keep_jobs):
            if job.id not in self.ending_jobs:
                self.remove_job(job)

    def remove_job(self, job: Job) -> None:
        """Forget an ended job. Its nodes delete its files, and absent nodes do so when they return."""
        self._release_id(job)
        self.effects.write(*self.job_table.remove(job.id))
        self.effects.emit(EraseResult(job.id))

    def rename_job(self, now: float, job: Job, new_id: str, reason: str) -> None:
        """Give a free id to a job that has not begun or has ended. Its nodes delete its files, as after a removal."""
        old_id = job.id
        self.effects.emit(CopyResult(old_id, new_id))
        self._release_id(job)
        self.effects.write(*self.job_table.rename(old_id, new_id))
        self.models.rename_job(job.name, job.registered_as, old_id, new_id)
        self.log(now, job, f"renamed from {old_id} to {new_id}: {reason}")
        self.effects.emit(EraseResult(old_id))
        self.reindex_job(now, job)
        self.schedule_reconcile(now, job)
        self.schedule_admission(now)

    def _release_id(self, job: Job) -> None:
        """Drop all that is kept under the job's id outside the job table, and have its nodes delete its files."""
        for schedule in (self._next_write_at, self._deferred_writes, self._reconcile_at, self._changed_nodes):
            schedule.pop(job.id, None)
        for node in self.node_table.known(sorted(job.nodes_with_files())):
            # A node that never ran this job may have yet to learn that an earlier job of this name was removed.
            if node.node in job.max_incarnations or job.id not in node.removed_jobs:
                node.record_removed_job(job.id, job.submitted_at)
                self.effects.write(node.row())
                self.desired_state.mark_changed(node.node)
        self.desired_state.forget_job(job)

    def on_unsent(self, now: float, name: str, size_bytes: int, limit_bytes: int) -> str | None:
        """Record that a node's Desired could not be sent because it exceeds the size limit of a message.

        Returns:
            An explanation for an operator, or None if this content was reported before or the node is unknown.
        """
        node = self.node_table.get(name)
        if node is None or node.unsent_reason:
            return None
        jobs = [job for job in self.job_table.placed_jobs if job.involves(name)]
        tasks = sum(len(job.assignments) for job in jobs)
        node.unsent_reason = (
            f"the tables of its {len(jobs)} jobs, {tasks} tasks, take {size_bytes} B, more than the {limit_bytes} B "
            "of a message: place them on fewer nodes (placement, topology), or fewer jobs at a time"
        )
        for job in jobs:
            self.log(now, job, f"{name} cannot be sent its tasks: {node.unsent_reason}")
        return node.unsent_reason

    # -- time --------------------------------------------------------------------------------

    def take_jobs_to_reconcile(self, now: float) -> list[tuple[Job, set[str]]]:
        """Return the jobs whose reconciliation is due, each with its changed nodes, and unschedule them."""
        names = [name for name, due_at in self._reconcile_at.items() if due_at <= now]
        for name in names:
            del self._reconcile_at[name]
        return [(self.job_table[name].job, self._changed_nodes.pop(name, set())) for name in names]

    @property
    def jobs_to_reconcile(self) -> set[str]:
        return set(self._reconcile_at)

    def next_timer(self) -> float | None:
        """Return when the next reconciliation, deferred write or admission is due, or None if there is none."""
        return earliest((*self._reconcile_at.values(), *self._deferred_writes.values(), self.next_admission_at))

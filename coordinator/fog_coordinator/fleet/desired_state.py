"""Builds the `Desired` messages, with which the coordinator tells each node which jobs to run. It does no I/O.

The protocol is level-triggered: a Desired describes the node's whole desired state, so a missed one does no harm. It is
sent when its content changes, and repeated at most every `resend_s` until the node's heartbeat confirms it.

A Desired carries only the node's *excerpt* of each table, the rows that it needs. A long excerpt is sent as a delta
from the one that the node has confirmed. Each table has a MAC, by which the coordinator recognises it when a node sends
it back. That lets a coordinator that has lost its journal *adopt* the job from its nodes.

A *sealed* job encrypts its messages end to end. Its tables come with a *grant* that carries the job's key, and each new
key begins an *epoch*. `job_table` is not a placement: it holds an `entry` for every job, with the job's history and
parsed job file. A *namesake* is a job on a node that has the id of an entry, but was submitted at another time.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Final

from msgspec import UNSET
from msgspec.structs import replace

from fog_common.grouping import drop_oldest
from fog_common.ids import CLOUD_SITE
from fog_common.sealing.signed_tables import fields_digest, signed_fields
from fog_common.wire.api.states import CANCELLED, ENDED_STATES, PAUSED, PLACED_STATES
from fog_common.wire.control.fragments import min_known_limit
from fog_common.wire.control.messages import Desired, DesiredJob, Placement, WorkerState
from fog_common.wire.control.retained_jobs import MAX_JOB_ENDS, JobEnd, PauseRecord, RetainedJob
from fog_common.wire.control.table_delta import delta_header
from fog_common.wire.data.inputs import Inputs
from fog_common.wire.security.revoked_operators import RevokedOperators
from fog_common.wire.serving.devices import DeviceTable
from fog_common.wire.types import MAX_ITEMS, MAX_SAFE_INTEGER
from fog_coordinator.files.stored_files import FileGrant
from fog_coordinator.fleet.serving_deployment import current_deployment, deployment_of
from fog_coordinator.fleet.table_excerpts import TableExcerpt, TableExcerpts
from fog_coordinator.fleet.table_visibility import TableVisibility
from fog_coordinator.security.job_keys import JobKeys, key_recipient
from fog_coordinator.security.table_mac import TableMac
from fog_coordinator.state.effects import SendToNode
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.job_table import JobEntry, JobTable
from fog_coordinator.state.jobs.worker_reports import READY, worker_of
from fog_coordinator.state.nodes.node import Node
from fog_coordinator.state.nodes.node_table import NodeTable
from fog_coordinator.state.timeouts import Rules

MAX_ENDED_JOBS: Final = 10_000
"""How many jobs outside the job table are remembered as ended."""


def _was_removed(node: Node, report: WorkerState | RetainedJob) -> bool:
    """Whether the report is of a removed job whose files the node has yet to delete."""
    return report.job in node.removed_jobs and report.submitted_at in (0.0, node.removed_jobs[report.job])


class PausedTables:
    """The tables that nodes store for one paused job, so that a coordinator without its journal can adopt it (ADR 55).

    They reflect the job as the journal now has it. They carry no key, even if the job is sealed.
    """

    def __init__(
        self, entry: JobEntry, excerpts: TableExcerpts, table_mac: TableMac, inline_rows: int, inputs: Inputs | None
    ) -> None:
        """Record the job's pause. `inputs` describes the model's inputs, in the form in which nodes receive it.

        A table with more than `inline_rows` rows is sent as a compressed delta.
        """
        self._inputs = inputs
        job = self._job = entry.job
        self._excerpts = excerpts
        self._table_mac = table_mac
        self._inline_rows = inline_rows
        self._basic_pause = PauseRecord(
            entry.last_round, job.reason if job.state == PAUSED else "", job.sealed, job.age_s(job.since)
        )
        # A movable task has no data that binds it to its node. An inheritable one has, but may be taken over.
        movable_tasks = (
            assignment.task for assignment in job.assignments if assignment.movable or assignment.inheritable
        )
        self._full_pause = replace(
            self._basic_pause,
            stale_incarnations=dict(job.stale_incarnations),
            checkpoints={task: dict(job.checkpoints[task]) for task in movable_tasks if task in job.checkpoints},
        )
        self._tables: dict[str, DesiredJob] = {}

    def table_for(self, node: str) -> DesiredJob | None:
        """Return the table that a node should store, or None if the job serves and the node has no task in it."""
        job = self._job
        if job.serves and not job.assignment_index.on_node(node):
            return None
        if node not in self._tables:
            excerpt = self._excerpts.excerpt_for(node)
            table = DesiredJob(
                job=job.id,
                spec=job.worker_spec,
                placement=excerpt.placement,
                inputs=self._inputs,
                submitted_at=job.submitted_at,
                user=job.user,
                files=job.files,
                deployment=deployment_of(job, node),
                # A partial excerpt may omit tasks. Only the whole table comes with the full record.
                pause=self._basic_pause if excerpt.placement.partial else self._full_pause,
            )
            if job.serves or not excerpt.mac:
                excerpt.mac = self._table_mac.compute(table)
            if not job.serves and len(excerpt.placement.tasks) > self._inline_rows:
                table = replace(
                    table,
                    placement=delta_header(excerpt.placement, self._excerpts.tasks_on(node)),
                    delta=excerpt.delta_from(None),
                )
            self._tables[node] = replace(table, mac=excerpt.mac)
        return self._tables[node]


class DesiredStateTracker:
    """Works out what each node should run, and remembers what it was sent and what it has confirmed.

    Call `reindex_job` after a job's table has changed, and `mark_changed` after a change for one node.
    `take_changed_messages` and `message_if_due` return the messages to send.

    **Phases of a node's desired state.**

    - Dirty: its content may have changed. `take_changed_messages` rebuilds it, and sends it if it differs.
    - Unconfirmed: it was sent, but no heartbeat has echoed its number, or a ready worker still has an older view. It
      may be repeated under the same number.
    - Confirmed: the node has applied it. Its tables are the base of the next deltas.

    **Invariants.**

    - Numbers only rise within one process of the coordinator, and new content always gets a new number.
    - An offline node is sent nothing.
    - A delta is based only on a table that the node has confirmed.
    - A job about which a node knows more than the coordinator is left untouched there (see `jobs_to_adopt`).
    - A node is not sent a job while it has a namesake that has not ended, because it would delete that one's files.
    - A node may download only the files that its last Desired names.

    **After a crash** the tracker is rebuilt from the job table, since none of it is journalled. Every Desired carries
    the nonce of the process, by which agents tell the new numbers from the old ones.
    """

    def __init__(
        self,
        nonce: str,
        node_table: NodeTable,
        job_table: JobTable,
        rules: Rules,
        table_mac: TableMac,
        job_keys: JobKeys,
        revoked_operators: Callable[[], RevokedOperators | None] = lambda: None,
    ) -> None:
        self._revoked_operators = revoked_operators
        # node -> signature of the revoked operators that it has confirmed, or that its last Desired carries
        self._sent_revocations: dict[str, bytes] = {}
        self._nonce = nonce
        self.table_mac = table_mac
        self.job_keys = job_keys
        self._node_table = node_table
        self._job_table = job_table
        self._rules = rules
        self._last_number = 0
        self._jobs_by_node: dict[str, list[str]] = {}  # node -> its jobs, in the order in which they were placed there
        self._tables: dict[str, TableExcerpts] = {}  # by job
        self._outdated_jobs: set[str] = set()  # jobs whose tables may be out of date
        self._sent_tables: dict[str, dict[str, TableExcerpt]] = {}  # node -> job -> table of the node's last Desired
        # The devices (clients without an agent) that may send inference requests, when nodes were last marked dirty.
        self._devices = node_table.records.devices
        self._sent_devices: dict[str, DeviceTable] = {}  # node -> the devices in its last Desired
        self._file_grants: dict[str, FileGrant] = {}  # node -> files that it may download
        self._payload_limits: dict[str, int] = {}  # job -> longest message that passes all brokers on its way
        # job -> nodes whose last heartbeat showed more about it than the coordinator knows
        self._nodes_ahead: dict[str, set[str]] = {}
        self._paused_job_nodes: dict[str, set[str]] = {}  # job -> nodes that keep its checkpoints
        self._paused_tables: dict[str, PausedTables] = {}  # by job, cached until the job is journalled again
        # node -> job -> table that the node stores without a worker, according to its last heartbeat
        self._stored_tables: dict[str, dict[str, RetainedJob]] = {}
        # node -> job -> worker of a namesake, which must not count as the entry's and so is not in `node.workers`
        self._namesake_workers: dict[str, dict[str, WorkerState]] = {}
        self.ended_jobs: dict[tuple[str, float], None] = {}
        """The (job, submitted_at) pairs of jobs that are not in the job table, but are known to have ended.

        That is known from the records that nodes keep, or because this process has removed or discarded the job.
        """
        self._dirty_nodes: set[str] = set()  # nodes whose Desired may have changed
        self._forced_nodes: set[str] = set()  # nodes that get a Desired although tables and jobs are the same

    def reindex_job(self, job: Job) -> list[str]:
        """Record which nodes run this job now, and mark those whose Desired changes.

        Returns:
            For a sealed job, the nodes that have lost the right to its key.
        """
        nodes = job.participants()
        lost_members: list[str] = []
        # The members hold the key. A leaving node stays one while it has a task, so that its restart forces no new key.
        if job.sealed and job.state in PLACED_STATES:
            members = [node for node in self._node_table.known(nodes) if key_recipient(node) is not None]
            nodes = {node.node for node in members}
            lost_members = self.job_keys.set_members(job, members)
        nodes = {name for name in nodes if not self._is_released(job, name)}
        for name, jobs in self._jobs_by_node.items():
            if job.id in jobs and name not in nodes:
                jobs.remove(job.id)
                if (node := self._node_table.get(name)) is not None:
                    node.reserved_bytes.pop(job.id, None)
                    node.shared_parts.pop(job.id, None)
                self._dirty_nodes.add(name)
        for name in sorted(nodes):
            jobs = self._jobs_by_node.setdefault(name, [])
            if job.id not in jobs:
                jobs.append(job.id)
            self.reserve_memory(job, name)
        self._dirty_nodes |= nodes | self._paused_job_nodes.pop(job.id, set())
        self.on_job_written(job)
        if job.is_in_progress and job.paused_at is not None:
            self._paused_job_nodes[job.id] = job.nodes_with_files()
            self._dirty_nodes |= self._paused_job_nodes[job.id]
        if nodes:
            self._payload_limits[job.id] = self._payload_limit(job)
            self._outdated_jobs.add(job.id)
        else:
            self._payload_limits.pop(job.id, None)
            self.forget_tables(job)
        return lost_members

    def reserve_memory(self, job: Job, name: str) -> None:
        """Bring up to date what a node of a serving job reserves for it."""
        if job.serves and job.id in self._jobs_by_node.get(name, ()) and (node := self._node_table.get(name)):
            need = job.serving_need(name)
            node.reserved_bytes[job.id], node.shared_parts[job.id] = need.alone_bytes, dict(need.shared)

    def on_job_written(self, job: Job) -> None:
        """Drop the cached tables that nodes store while the job is paused, because its journal record has changed."""
        self._paused_tables.pop(job.id, None)

    def forget_job(self, job: Job) -> None:
        """Forget a job that gives up its id. Its namesakes become jobs that the coordinator does not know."""
        self.reindex_job(replace(job, state=CANCELLED))
        self.job_keys.forget(job)
        self._nodes_ahead.pop(job.id, None)
        self.record_ended(job.id, job.submitted_at)
        for node in self._node_table:
            if job.id in node.namesakes:
                node.namesakes -= {job.id}
                if worker := self._namesake_workers.get(node.node, {}).pop(job.id, None):
                    node.workers[job.id] = worker

    def record_ended(self, job: str, submitted_at: float) -> None:
        """Remember that a job outside the job table has ended, so that the nodes that report it give it up."""
        self.ended_jobs[job, submitted_at] = None
        drop_oldest(self.ended_jobs, keep=MAX_ENDED_JOBS)

    def record_stored_tables(
        self, node: Node, stored_tables: Iterable[RetainedJob], workers: Iterable[WorkerState]
    ) -> None:
        """Record the tables that the node stores without a worker, and which of its tables and workers are namesakes."""
        self._stored_tables.pop(node.node, None)
        self._namesake_workers.pop(node.node, None)
        if tables := {table.job: table for table in stored_tables}:
            self._stored_tables[node.node] = tables
        if namesake_workers := {worker.job: worker for worker in workers if self._is_live_namesake(node, worker)}:
            self._namesake_workers[node.node] = namesake_workers
        stored_namesakes = (name for name, table in tables.items() if self._is_live_namesake(node, table))
        node.namesakes = frozenset((*namesake_workers, *stored_namesakes))

    def _is_live_namesake(self, node: Node, report: WorkerState | RetainedJob) -> bool:
        return self._is_namesake(report) and not self._has_ended(node, report)

    def _is_namesake(self, report: WorkerState | RetainedJob) -> bool:
        entry = self._job_table.get(report.job)
        return entry is not None and report.submitted_at not in (0.0, entry.job.submitted_at)

    def reported_jobs(self, node: Node) -> Mapping[str, WorkerState | RetainedJob]:
        """Return, for each job that the node has reported, its worker or else its stored table."""
        if node.node not in self._stored_tables and node.node not in self._namesake_workers:
            return node.workers
        return {**self._stored_tables.get(node.node, {}), **self._namesake_workers.get(node.node, {}), **node.workers}

    def has_membership_changed(self, job: Job, names: Iterable[str]) -> bool:
        """Whether one of these nodes has gained or lost the right to a sealed job's key since `reindex_job`."""
        return any(
            self.job_keys.is_outdated(job, name, self._node_table.get(name)) for name in names if job.involves(name)
        )

    def forget_tables(self, job: Job) -> None:
        """Forget which tables the job's nodes have, so that all of them get a newly built one."""
        self._tables.pop(job.id, None)
        self._outdated_jobs.discard(job.id)

    def mark_changed(self, node: str, force: bool = False) -> None:
        """Mark a node whose Desired may have changed.

        With `force`, it is sent even if its jobs and tables are the same, for example to acknowledge rounds.
        """
        self._dirty_nodes.add(node)
        if force:
            self._forced_nodes.add(node)

    def jobs_to_adopt(self, node: Node) -> tuple[str, ...]:
        """Return the jobs about which this node knows more than the coordinator. They keep running as they are.

        These are unknown jobs, namesakes, and jobs for which the node has a newer view.
        """
        jobs = tuple(report.job for report in self.reported_jobs(node).values() if self._needs_adoption(node, report))
        return jobs[:MAX_ITEMS]

    def _needs_adoption(self, node: Node, report: WorkerState | RetainedJob) -> bool:
        if self._has_ended(node, report):
            return False
        if (entry := self._job_table.get(report.job)) is None or self._is_namesake(report):
            return True
        knows_more = report.view > entry.job.view or self.lacks_assignment(entry.job, node.node)
        # A node is distrusted if it has claimed a newer table but never sent it.
        return knows_more and node.node not in entry.distrusted_nodes

    def _has_ended(self, node: Node, report: WorkerState | RetainedJob) -> bool:
        """Whether this very job is known to have ended. That another job has or had its name proves nothing."""
        if (report.job, report.submitted_at) in self.ended_jobs:
            return True
        entry = self._job_table.get(report.job)
        if entry is not None and not self._is_namesake(report):
            return entry.job.state in ENDED_STATES
        return _was_removed(node, report) or (not report.submitted_at and report.job in self._job_table.forgotten)

    def _job_ends(self, node: Node) -> tuple[JobEnd, ...]:
        """Return an authenticated notice for each job that the node must give up for good."""
        reported_ends = (
            (report.job, report.submitted_at)
            for report in self.reported_jobs(node).values()
            if self._has_ended(node, report)
        )
        # A drained node reports nothing of the job, but has its retained topics on the site's broker to clear.
        jobs = (entry.job for entry in self._job_table if node.node in entry.job.max_incarnations) if node.drain else ()
        left = (job for job in jobs if job.state in ENDED_STATES and job.source_names)
        ends = (*((job.id, job.submitted_at) for job in left), *node.removed_jobs.items(), *reported_ends)
        newest_ends = list(dict.fromkeys(ends))[-MAX_JOB_ENDS:]
        return tuple(
            self.table_mac.make_job_end(job, submitted_at) for job, submitted_at in newest_ends if submitted_at
        )

    def _retained_jobs(self, node: Node) -> tuple[str, ...]:
        """Return the jobs whose checkpoints stay on the node.

        These are paused jobs, and jobs that wait for an operator to admit the node again.
        """
        names = {name for name, nodes in self._paused_job_nodes.items() if node.node in nodes}
        if self._node_table.records.is_unadmitted(node.node):
            entries = filter(None, map(self._job_table.get, self.reported_jobs(node)))
            names.update(entry.job.id for entry in entries if entry.job.adopted and entry.job.state not in ENDED_STATES)
        return tuple(sorted(names))

    def _tables_to_store(self, node: str, names: Iterable[str]) -> list[DesiredJob]:
        """Return the node's tables for those of the named jobs that are paused, or resumed but still queued."""
        tables = []
        for name in names:
            entry = self._job_table[name]
            if entry.job.state in PLACED_STATES or node not in self._paused_job_nodes.get(name, ()):
                continue
            if name not in self._paused_tables:
                excerpts = self._build_excerpts(entry.job, None, None)
                inputs = self.job_keys.inputs_for_table(entry.job)
                self._paused_tables[name] = PausedTables(
                    entry, excerpts, self.table_mac, self._rules.inline_rows, inputs
                )
            tables.append(self._paused_tables[name].table_for(node))
        return [table for table in tables if table is not None]

    def lacks_assignment(self, job: Job, node: str) -> bool:
        """Whether the node's assignment in a serving job may have been lost with the journal.

        No other node of a serving job would know about it.
        """
        return (
            job.adopted
            and job.serves
            and job.state in PLACED_STATES
            and node not in job.max_incarnations
            and not job.assignment_index.on_node(node)
        )

    def is_obsolete(self, node: Node, worker: WorkerState | RetainedJob) -> bool:
        """Whether a worker or a stored table belongs to a removed job, or to a namesake.

        Its reports are ignored. Jobs of one name differ in `submitted_at`, which is 0 if the node does not know it.
        """
        return self._is_namesake(worker) if worker.job in self._job_table else _was_removed(node, worker)

    def should_run(self, node: str, job: str) -> bool:
        """Whether the node should run a worker of the job."""
        return job in self._jobs_by_node.get(node, ())

    def files_of(self, node: str) -> FileGrant:
        """Return the stored files that the node may read: those that its last Desired names, while it is online."""
        known_node = self._node_table.get(node)
        if known_node is None or not known_node.online:
            return FileGrant()
        readable_files = self._file_grants.get(node, FileGrant())
        return readable_files._replace(certificate_holder=known_node.certificate_holder)

    def may_have_newer_table(self, job: Job) -> bool:
        """Whether some node may know a newer table of the job than the coordinator does."""
        # A node that has once reported a known view is up to date, whatever it claims later.
        names = self._nodes_ahead.pop(job.id, set()) - self._job_table[job.id].up_to_date_nodes
        online = (node for node in self._node_table.known(names) if node.online)
        nodes_ahead = {node.node for node in online if job.id in self.jobs_to_adopt(node)}
        if nodes_ahead:
            self._nodes_ahead[job.id] = nodes_ahead
        return bool(nodes_ahead)

    def update_payload_limits(self, entries: Iterable[JobEntry]) -> None:
        """Recompute each job's largest message size, and notify the nodes of the jobs for which it has changed."""
        for entry in entries:
            payload_limit = self._payload_limit(entry.job)
            if payload_limit != self._payload_limits.get(entry.job.id):
                self._payload_limits[entry.job.id] = payload_limit
                for name in entry.job.participants():
                    self.mark_changed(name, force=True)

    def _payload_limit(self, job: Job) -> int:
        """Return the size of the largest message that passes all of the job's brokers, or 0 if there is no limit.

        Each site may have its own broker. The cloud's counts too, because the result arrives there.
        """
        nodes = job.participants()
        return min_known_limit(
            *(
                node.profile.payload_bytes
                for node in self._node_table
                if node.profile.site == CLOUD_SITE or node.node in nodes
            )
        )

    def placement(self, job: Job) -> Placement:
        """Return the job's full table.

        The table's *ingress* lists the peers that may send inference requests. One that is not a node is an operator,
        whose inbox is in the cloud. A task that remains on a revoked node gets no site, and so has no address.
        """
        referenced_nodes = {
            *job.replica_holders.values(),
            *job.published_ingress,
            *(assignment.checkpoint_source for assignment in job.assignments),
        }
        nodes = {node.node: (node.profile.site, node.profile.tier) for node in self._node_table.known(referenced_nodes)}
        table = job.placement(dict.fromkeys(job.published_ingress, (CLOUD_SITE, "cloud")) | nodes)
        revoked = self._node_table.records.revoked
        return replace(
            table, tasks=tuple(replace(peer, site="") if peer.node in revoked else peer for peer in table.tasks)
        )

    def _excerpts(self, job: Job) -> TableExcerpts:
        """Return the excerpts for the job's nodes, which are built once per view."""
        tables = self._tables.get(job.id)
        if tables is None or job.id in self._outdated_jobs:
            self._outdated_jobs.discard(job.id)
            epoch = self.job_keys.epoch_of(job)
            common_fields = (job.worker_spec, job.submitted_at, job.inputs, job.user, epoch.number if epoch else 0)
            if (
                tables is None
                or not job.view
                or (tables.full_table.view, tables.common_fields) != (job.view, common_fields)
            ):
                tables = self._tables[job.id] = self._build_excerpts(job, common_fields, tables)
        return tables

    def _build_excerpts(self, job: Job, common_fields: object, previous: TableExcerpts | None) -> TableExcerpts:
        entry = self._job_table[job.id]
        full_table = self.placement(job)
        partners = job.split_state.index.partners if job.split_state else {}
        visibility = TableVisibility(full_table, entry.file, entry.method, self._rules.witnesses, partners)
        return TableExcerpts(full_table, visibility, common_fields, previous)

    def is_unconfirmed(self, node: Node) -> bool:
        """Whether the node has yet to apply its last Desired."""
        if node.confirmed_desired_number != node.desired_number:
            return True
        sent = self._sent_tables.get(node.node, {})
        return any(
            worker.phase == READY and worker.job in sent and worker.view < sent[worker.job].placement.view
            for worker in node.workers.values()
        )

    def take_changed_messages(self, now: float) -> list[SendToNode]:
        """Return the Desired messages that have changed since the last call."""
        if self._node_table.records.devices.digest != self._devices.digest:
            self._devices = self._node_table.records.devices
            nodes = self._node_table.known(self._sent_devices)
            self._sent_devices = {node.node: self._sent_devices[node.node] for node in nodes if node.online}
            self._dirty_nodes |= self._sent_devices.keys()
        dirty_nodes = self._node_table.known(sorted(self._dirty_nodes))
        self._dirty_nodes = set()
        messages = (self.message_if_due(now, node) for node in dirty_nodes if not node.awaits_heartbeat)
        return [message for message in messages if message is not None]

    def message_if_due(self, now: float, node: Node) -> SendToNode | None:
        """Return the node's Desired and record it as sent, or return None if none is due."""
        if not node.online:
            return None
        jobs_to_adopt = self.jobs_to_adopt(node)
        for name in filter(self._job_table.get, jobs_to_adopt):
            if name not in node.namesakes:
                self._nodes_ahead.setdefault(name, set()).add(node.node)
        jobs = [
            self._job_table[name].job for name in self._jobs_by_node.get(node.node, ()) if name not in jobs_to_adopt
        ]
        drain_done = node.leaving and not jobs and not jobs_to_adopt
        retained_jobs = self._retained_jobs(node)
        tables_to_store = self._tables_to_store(
            node.node, (name for name in retained_jobs if name not in jobs_to_adopt)
        )
        excerpts = {job.id: self._excerpts(job).excerpt_for(node.node) for job in jobs}
        devices = self._devices if jobs_to_adopt or any(job.serves for job in jobs) else None
        job_versions = tuple(
            (
                job.id,
                excerpts[job.id].placement.view,
                current_deployment(job, node.node, now),
                self._key_state(job, node.node),
                (job.memory_on(node.node), job.shared_memory(node.node)) if job.serves else None,
            )
            for job in jobs
        )
        revoked = self._revoked_operators() if node.profile.certificate else None
        content = (
            len(revoked.revoked_by) if revoked else 0,
            job_versions,
            drain_done,
            jobs_to_adopt,
            retained_jobs,
            tuple(table.mac for table in tables_to_store),
            devices.digest if devices else "",
        )
        if (
            content == node.last_desired_content
            and node.node not in self._forced_nodes
            and (not self.is_unconfirmed(node) or now - node.desired_sent_at < self._rules.resend_s)
        ):
            return None
        sent_excerpts = self._sent_tables.pop(node.node, {})
        is_confirmed = node.has_confirmed_desired
        confirmed_excerpts = sent_excerpts if is_confirmed else {}
        if revoked is not None:
            has_list = is_confirmed and self._sent_revocations.get(node.node) == revoked.signature
            self._sent_revocations[node.node] = revoked.signature
            revoked = None if has_list else revoked
        known_devices = self._sent_devices.pop(node.node, None)
        if devices is not None:
            self._sent_devices[node.node] = devices
            devices = devices.delta_since(known_devices if confirmed_excerpts else None)
        if excerpts:
            self._sent_tables[node.node] = excerpts
        if content != node.last_desired_content or node.node in self._forced_nodes:
            self._last_number += 1
            node.desired_number = self._last_number
            node.unsent_reason = None
        self._forced_nodes.discard(node.node)
        node.last_desired_content = content
        node.desired_sent_at = now
        tables = tuple(self._desired_job(now, job, node.node, confirmed_excerpts.get(job.id)) for job in jobs)
        self._file_grants.pop(node.node, None)
        if digests := {file.digest for table in tables for file in table.all_files}:
            self._file_grants[node.node] = FileGrant(
                digests, unsealed={file.digest for table in tables if table.grant is None for file in table.all_files}
            )
        stored_macs = {table.mac for table in self._stored_tables.get(node.node, {}).values()}
        desired = Desired(
            node.desired_number,
            self._nonce,
            tables,
            drain_done,
            jobs_to_adopt,
            retained_jobs,
            node.removed_jobs,
            devices,
            retained_jobs=tuple(table for table in tables_to_store if table.mac not in stored_macs),
            ended_jobs=self._job_ends(node),
            revoked_operators=revoked or UNSET,
        )
        return SendToNode(node.node, node.profile.site, desired)

    def _desired_job(self, now: float, job: Job, node: str, base: TableExcerpt | None) -> DesiredJob:
        """Build one job's part of a node's Desired. `base` is the excerpt that the node is known to have."""
        excerpts = self._excerpts(job)
        excerpt = excerpts.excerpt_for(node)
        history = self._job_table[job.id].history
        desired_job = DesiredJob(
            job=job.id,
            spec=job.worker_spec,
            placement=excerpt.placement,
            min_incarnation=min(job.max_incarnations.get(node, 0) + 1, MAX_SAFE_INTEGER),
            stale_incarnation=job.stale_incarnations.get(node, 0),
            stored_rounds=history.last_reported_round if node == job.root_node else history.newest_round,
            age_s=job.age_s(now),
            inputs=self.job_keys.inputs_for_table(job),
            submitted_at=job.submitted_at,
            torch_free=job.is_torch_free(node, [peer.role for peer in excerpts.tasks_on(node)]),
            max_payload_bytes=self._payload_limits[job.id],
            user=job.user,
            files=job.files,
            deployment=current_deployment(job, node, now),
            memory_bytes=job.memory_on(node),
            shared_memory=job.shared_memory(node) or UNSET,
        )
        if job.sealed:
            grant = self.job_keys.grant(job, node, self._challenge(job, node))
            if job.serves or not excerpt.digest:
                excerpt.digest = fields_digest(signed_fields(desired_job))
            desired_job = replace(desired_job, grant=self.job_keys.sign_grant(desired_job, excerpt.digest, node, grant))
        # A deployment (the model versions that a node serves) can change within one view, so its MAC is not cached.
        if job.serves:
            return replace(desired_job, mac=self.table_mac.compute(desired_job))
        excerpt.mac = excerpt.mac or self.table_mac.compute(desired_job)
        if len(excerpt.placement.tasks) > self._rules.inline_rows:
            table_header = delta_header(excerpt.placement, excerpts.tasks_on(node))
            desired_job = replace(
                desired_job,
                placement=table_header,
                delta=excerpt.delta_from(base),
                base_mac=base.mac if base is not None else "",
            )
        return replace(desired_job, mac=excerpt.mac)

    def _key_state(self, job: Job, node: str) -> tuple[int, str, str] | None:
        epoch = self.job_keys.epoch_of(job)
        return None if epoch is None else (epoch.number, epoch.cipher, self._challenge(job, node))

    def _challenge(self, job: Job, name: str) -> str:
        """Return the random value that the worker expects in its key grant as proof of freshness, or '' without one."""
        worker = worker_of(job, self._node_table.get(name))
        return worker.challenge if worker else ""

    def _is_released(self, job: Job, name: str) -> bool:
        """Whether a leaving node needs no worker of the job any more, because its tasks only wait for its return.

        A node is leaving if it is being drained or has announced its shutdown. It is still needed while it has a task
        that runs or could move elsewhere, or a checkpoint that another node has yet to fetch.
        """
        node = self._node_table.get(name)
        if node is None or not node.leaving:
            return False
        return not any(
            (assignment.node == name and (assignment.movable or assignment.incarnation))
            or assignment.pending_source == name
            for assignment in job.assignment_index.involving(name)
        )

"""Adoption: recovers jobs from the nodes after the coordinator's journal was lost or rolled back.

The table has one row per task, which is a `Peer` on the wire and an `Assignment` in the coordinator. Nodes keep the
tables that they were sent, and can send them back. This module does no I/O.

**Training jobs.** Few nodes have the full table (ADR 23). If none of them sends it within `TABLE_TIMEOUT_S`, a partial
table from another node replaces the corresponding rows of the coordinator's older one. A job that the coordinator does
not know at all waits for a full table.

**Jobs without workers.** Nodes store their tables on disk, so these jobs are adopted too, as paused jobs. Nodes also
keep a record of each job that has ended, and one such record outweighs all tables of that job (ADR 55).

**Namesakes.** While all nodes of a lost job were offline, a new job may have got its id. The lost job must keep that id,
which names its files on the nodes. The new job is therefore renamed if it has not begun or has ended. While it is under
way, the lost job waits and its nodes take no part in the new one.

**Serving jobs.** No node has the full table. Each sends its own row with its *deployment*, which says what it serves,
and the newest view decides the job's model version. If the model is *cut* into parts, *entry nodes* take the requests
and pass them along *chains* of *helpers*, which compute the later parts. These nodes are adopted together, because a
helper that was told of only some of its entry nodes would drop the chains of the others.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Final, TypeVar

from msgspec import UNSET
from msgspec.structs import replace

from fog_common.errors import ConfigError, WireError
from fog_common.grouping import drop_oldest
from fog_common.runtime.machine import Peer
from fog_common.wire.api.states import CANCELLED, ENDED_STATES, PAUSED, PREPARING, RUNNING, UNKNOWN
from fog_common.wire.control.messages import DesiredJob, Identify, Placement
from fog_common.wire.control.retained_jobs import JobEnd, PauseRecord
from fog_common.wire.text import format_list
from fog_coordinator.fleet.fleet_state import FleetState
from fog_coordinator.jobs.admission import mark_inheritable_tasks, unadmitted_nodes
from fog_coordinator.jobs.pausing import mark_paused, resume
from fog_coordinator.placement.eligible import memory_needs_by_role
from fog_coordinator.planning.free_tasks import free_tasks
from fog_coordinator.preflight.consistency import fix_shared_facts
from fog_coordinator.preflight.vocabulary import recompute_layout
from fog_coordinator.registry.lineage import inherited_account
from fog_coordinator.restart.journal_migrations import OLD_DATA_RULES_REASON, rows_depend_on_rules
from fog_coordinator.restart.serving_adoption import adopt_cuts, adopt_serving_state
from fog_coordinator.serving.members import add_assignment, drop_assignments
from fog_coordinator.serving.segment_nodes import restore_capacities
from fog_coordinator.serving.versions import new_split_state, restore_from_registry
from fog_coordinator.state.effects import SendToNode
from fog_coordinator.state.jobs.assignments import Assignment
from fog_coordinator.state.jobs.job import Job, new_job
from fog_coordinator.state.jobs.job_table import JobEntry, free_job_id
from fog_coordinator.state.jobs.worker_reports import READY, record_checkpoints
from fog_coordinator.state.nodes.node import Node
from fog_learning.core.method import Method
from fog_learning.job.sections import JobFile

TABLE_TIMEOUT_S: Final = 10.0
"""How long a node may take to send a newer table that it claims to have."""
MAX_REMEMBERED: Final = 10_000
"""The maximum size of each cache of names. Nodes can invent names, so the caches must be bounded."""
NO_WORKER_REASON: Final = "paused by the coordinator, which found no worker of it"
K = TypeVar("K")
V = TypeVar("V")


@dataclass(slots=True)
class _PendingTables:
    """The tables of one serving job that wait for the tables of the other nodes that they name."""

    since: float
    submitted_at: float
    tables: dict[str, DesiredJob] = field(default_factory=dict)
    awaited_nodes: set[str] = field(default_factory=set)


class Adoption:
    """Asks nodes for the tables of jobs that the journal lacks or has in an older state, and adopts those jobs.

    **Phases of a job's adoption.**

    1. Reported. A heartbeat shows an unknown job or a newer view. The job keeps running there as it is
       (`Desired.untouched_jobs`), and `request_tables` asks for its table.
    2. Waiting. `on_tables` verifies the table, and waits until every node with a live task has reported, so that no
       task seems lost. Absent nodes delay this for at most `Rules.offline_after_s` after the coordinator's start, the
       *grace period*.
    3. Adopted. The job is created or updated from the table and written to the journal. From then on the coordinator
       *reconciles* it like any other job: it keeps checking that the nodes run what the table says.

    A job that cannot be adopted stays untouched, and `unadoptable` says why. An operator can end it with `discard_job`.

    **Invariants.**

    - Only tables and records of ended jobs that carry the coordinator's MAC (message authentication code) are trusted.
    - A running job is left alone until an operator has admitted or revoked its online nodes, which would otherwise get
      no key for the job's encrypted (sealed) messages.
    - A node that claims a newer view but does not send it in time is distrusted, so that it cannot block the job.

    **After a crash** adoption starts again from the next heartbeats. This class journals none of its own state.
    """

    def __init__(self, fleet_state: FleetState) -> None:
        self._fleet_state = fleet_state
        self._desired_state = fleet_state.desired_state
        self._job_table = fleet_state.job_table
        self._node_table = fleet_state.node_table
        self._last_asked_at: dict[tuple[str, bool], float] = {}
        """The time of the last request, by the job and by whether the node has only a partial table.

        For a serving job, the key has `job/node` in place of the job.
        """
        self._partial_since: dict[str, float] = {}
        """For each job, since when nodes have sent only parts of a newer table."""
        self._first_asked_at: dict[tuple[str, str], float] = {}
        """For each (node, job), the time of the first request since the node last sent that table."""
        self._pending_tables: dict[str, _PendingTables] = {}
        self.unadoptable: dict[str, str] = {}
        """For each job that cannot be adopted, the reason as text for an operator."""

    def request_tables(self, now: float, node: Node) -> None:
        """Ask the node for the tables of the jobs about which it knows more than the coordinator.

        For a training job one node is asked at a time. For a serving job every node is asked.
        """
        for worker in node.workers.values():
            entry = self._job_table.get(worker.job)
            if worker.phase == READY and entry is not None and 0 < worker.view <= entry.job.view:
                entry.up_to_date_nodes.add(node.node)
        jobs = []
        reported_jobs = self._desired_state.reported_jobs(node)
        for job in self._desired_state.jobs_to_adopt(node):
            entry = None if job in node.namesakes else self._job_table.get(job)
            is_serving_job = job in self._pending_tables or (entry is not None and entry.job.serves)
            request_key = (f"{job}/{node.node}" if is_serving_job else job, reported_jobs[job].partial_table)
            if now - self._last_asked_at.get(request_key, float("-inf")) < self._fleet_state.rules.resend_s:
                continue
            jobs.append(job)
            _remember(self._last_asked_at, request_key, now)
            if entry is None:
                continue
            if (since := self._first_asked_at.get((node.node, job))) is None:
                _remember(self._first_asked_at, (node.node, job), now)
            elif now - since > TABLE_TIMEOUT_S:
                entry.distrusted_nodes.add(node.node)  # the job does not wait for it any more
        if jobs:
            self._fleet_state.effects.emit(SendToNode(node.node, node.profile.site, Identify(tuple(jobs))))

    def on_job_ends(self, now: float, ends: Iterable[JobEnd]) -> None:
        """Handle a node's records of ended jobs. They end a job in the journal only if it was adopted."""
        for end in ends:
            entry = self._job_table.get(end.job)
            job = entry.job if entry is not None and entry.job.submitted_at == end.submitted_at else None
            if job is None:
                is_relevant = (end.job, end.submitted_at) not in self._desired_state.ended_jobs
            else:
                is_relevant = job.adopted and job.state not in ENDED_STATES
            if not is_relevant or not self._desired_state.table_mac.verify_job_end(end):
                continue
            if job is None:
                self._desired_state.record_ended(end.job, end.submitted_at)
            else:
                self._fleet_state.end_job(
                    now,
                    job,
                    CANCELLED,
                    "it had ended before the journal was lost, and was taken over from a node that had missed that",
                )

    def nodes_with_job(self, name: str) -> list[Node]:
        """Return the nodes that run or store a job that the coordinator does not know."""
        if name in self._job_table:
            return []
        return [node for node in self._node_table if name in self._desired_state.jobs_to_adopt(node)]

    def is_name_held(self, name: str) -> bool:
        """Whether some node has a job of this id that the coordinator does not know."""
        return bool(self.nodes_with_job(name)) or any(name in node.namesakes for node in self._node_table)

    def discard_job(self, name: str) -> bool:
        """End a job that only the nodes know, and return whether there was one of this name."""
        nodes = self.nodes_with_job(name)
        for node in nodes:
            self._desired_state.record_ended(name, self._desired_state.reported_jobs(node)[name].submitted_at)
            self._desired_state.mark_changed(node.node)
        return bool(nodes)

    def on_tables(self, now: float, node: Node, tables: Iterable[DesiredJob], in_grace_period: bool) -> None:
        """Handle the tables that a node has sent on request, and adopt their jobs where possible.

        `in_grace_period` says that the coordinator has only just started, so that more nodes may still report.
        """
        for table in tables:
            entry = self._job_table.get(table.job)
            is_authentic = self._desired_state.table_mac.verify(table)
            if is_authentic and entry is not None and table.placement.view > entry.job.view:
                entry.distrusted_nodes.discard(node.node)
                self._first_asked_at.pop((node.node, table.job), None)
            if table.job not in self._desired_state.jobs_to_adopt(node):
                continue
            if is_authentic and entry is not None and table.job in node.namesakes:
                if not self._free_name(now, node, entry.job, table):
                    continue
                entry = None
            live_nodes = (peer.node for peer in table.placement.tasks if peer.live)
            if not is_authentic:
                reason = (
                    "its table was not made by this coordinator; "
                    "the one that made it had another password at the broker, or ran another version"
                )
                _remember(self.unadoptable, table.job, reason)
            elif (
                entry is None
                and self._job_table.would_be_pruned(table.submitted_at, self._fleet_state.rules.keep_jobs)
                and not self._should_pause(table)  # a job may stay paused while any number of others end
            ):
                # The job is so old that its record would have been removed by now. Its workers are told to end.
                self._job_table.forgotten.add(table.job)
                self._desired_state.record_ended(table.job, table.submitted_at)
                self._desired_state.mark_changed(node.node)
            elif entry is not None and entry.job.submitted_at != table.submitted_at:
                # The table is of an earlier job of this name, whose worker reports no submission time and must end.
                entry.job.view = max(entry.job.view, table.placement.view)
                self._fleet_state.raise_view(now, entry.job, f"{node.node} still ran an earlier job of this name")
                if self._desired_state.reported_jobs(node)[table.job].view > entry.job.view:
                    entry.distrusted_nodes.add(node.node)
            elif not (should_pause := self._should_pause(table)) and (
                unadmitted_names := unadmitted_nodes(self._node_table, live_nodes)
            ):
                _remember(
                    self.unadoptable,
                    table.job,
                    f"it is taken over when an operator has admitted or revoked {format_list(unadmitted_names)}",
                )
                self._first_asked_at.pop((node.node, table.job), None)
            elif table.deployment is not None and not should_pause:
                self._on_serving_table(now, node, table)
            elif entry is not None and table.placement.view <= entry.job.view:
                # The table is old, so the view that the node has reported is not true.
                entry.distrusted_nodes.add(node.node)
            elif table.placement.partial and table.deployment is None:
                self._on_partial_table(now, node, table, in_grace_period)
            elif not in_grace_period or self._have_all_reported(table, should_pause):
                self._adopt(now, node.node, table)

    def _free_name(self, now: float, node: Node, job: Job, table: DesiredJob) -> bool:
        """Rename a job so that its namesake, whose `table` is authentic, can be adopted. Return whether it was."""
        is_reported_table = table.submitted_at == self._desired_state.reported_jobs(node)[job.id].submitted_at
        if not is_reported_table or (job.id, table.submitted_at) in self._desired_state.ended_jobs:
            return False
        if job.serves and table.deployment is not None and table.submitted_at < job.submitted_at:
            # The later of two serving jobs replaces the earlier, which has no checkpoints to lose.
            self._desired_state.record_ended(table.job, table.submitted_at)
            return False
        if job.is_in_progress or job.id in self._fleet_state.ending_jobs:
            _remember(
                self.unadoptable, job.id, f"it is taken over when that one has ended (`fogctl job stop {job.id}`)"
            )
            return False
        self.unadoptable.pop(job.id, None)
        new_id = free_job_id(job.name, lambda name: name in self._job_table or self.is_name_held(name))
        reason = f"{node.node} has returned with another job named {job.id}, which this coordinator did not know"
        self._fleet_state.rename_job(now, job, new_id, reason)
        return True

    def _should_pause(self, table: DesiredJob) -> bool:
        """Whether the job should be adopted as a paused one.

        A job without workers may have been paused or stopped while this node was away, so an operator must decide. A
        serving job keeps running: its entry nodes answer requests from their stored tables, even if they are out of
        reach and only a helper has sent its table.
        """
        if table.pause is not UNSET:
            return True
        entry = self._job_table.get(table.job)
        if table.deployment is not None or table.placement.stop or (entry is not None and entry.job.state != PAUSED):
            return False
        return not any(
            node.online and not node.awaits_heartbeat and table.job in node.workers for node in self._node_table
        )

    def _on_partial_table(self, now: float, node: Node, table: DesiredJob, in_grace_period: bool) -> None:
        """Handle a part of a newer table. It is used only once the full table has failed to arrive in time."""
        partial_table = table.placement
        _remember(self._partial_since, table.job, self._partial_since.get(table.job, now))
        if in_grace_period or now - self._partial_since[table.job] <= TABLE_TIMEOUT_S:
            return
        entry = self._job_table.get(table.job)
        if entry is not None and entry.job.assignments:
            full_table = _merge_tables(self._desired_state.placement(entry.job), partial_table)
            if full_table is not None:
                self._adopt(now, node.node, table, full_table)
                return
        # The root has the full table, as has the holder of its replicas.
        full_table_nodes = [
            *(peer.node for peer in partial_table.tasks if peer.task == partial_table.root),
            *filter(None, [partial_table.buddies.get(partial_table.root)]),
        ]
        _remember(
            self.unadoptable,
            table.job,
            f"it is taken over when {' or '.join(full_table_nodes)} is back with its table and its model",
        )
        if entry is not None:
            entry.distrusted_nodes.add(node.node)

    def _on_serving_table(self, now: float, node: Node, table: DesiredJob) -> None:
        """Handle a node's part of the table of a serving job."""
        entry = self._job_table.get(table.job)
        is_newer = (
            entry is None
            or table.placement.view > entry.job.view
            or self._desired_state.lacks_assignment(entry.job, node.node)
        )
        if not is_newer or [peer.node for peer in _receiver_rows(table)] != [node.node]:
            if entry is not None:
                entry.distrusted_nodes.add(node.node)
            return
        self._first_asked_at.pop((node.node, table.job), None)
        tables = self._collect_tables(now, node, table)
        if not tables:
            return
        has_several_tables = len(tables) > 1
        if entry is None or entry.job.state != RUNNING:
            leading_node = min(tables, key=lambda name: _authority_sort_key(tables[name]))
            self._adopt(now, leading_node, tables.pop(leading_node))
        if tables and (entry := self._job_table.get(table.job)) is not None:
            entry.received_tables |= tables
            self._fleet_state.schedule_reconcile(now, entry.job)
            if has_several_tables:  # adopt the rest now, before any node is sent a table that lacks them
                self.adopt_serving_tables(now, entry)

    def _collect_tables(self, now: float, node: Node, table: DesiredJob) -> dict[str, DesiredJob]:
        """Add a node's table to those pending for a serving job, and return them by node once they are complete.

        They are complete when all nodes that they name have sent theirs, or after `TABLE_TIMEOUT_S`. Until then the
        result is empty.
        """
        pending = self._pending_tables.get(table.job)
        if pending is None or pending.submitted_at != table.submitted_at:
            pending = self._pending_tables[table.job] = _PendingTables(now, table.submitted_at)
        is_first = not pending.tables
        pending.tables[node.node] = table
        pending.awaited_nodes.update(
            peer.node for peer in table.placement.tasks if peer.live and peer.node not in pending.tables
        )
        pending.awaited_nodes.discard(node.node)
        if now - pending.since <= TABLE_TIMEOUT_S and any(
            self._may_send_table(name, table.job) for name in pending.awaited_nodes
        ):
            # Ask the other nodes now, since their next heartbeats may come after TABLE_TIMEOUT_S.
            if is_first:
                for other in self.nodes_with_job(table.job):
                    if other.online and other is not node:
                        self.request_tables(now, other)
            return {}
        return self._pending_tables.pop(table.job).tables

    def _may_send_table(self, name: str, job: str) -> bool:
        node = self._node_table.get(name)
        return (
            node is None
            or node.state == UNKNOWN
            or (node.online and (node.awaits_heartbeat or job in self._desired_state.jobs_to_adopt(node)))
        )

    def adopt_serving_tables(self, now: float, entry: JobEntry) -> None:
        """Adopt all the rows that the nodes of a serving job have sent, in one step."""
        received_tables, entry.received_tables = entry.received_tables, {}
        job, fleet_state = entry.job, self._fleet_state
        if not received_tables or job.state != RUNNING:
            return
        for table in sorted(received_tables.values(), key=_authority_sort_key):
            _adopt_serving_row(now, job, table, entry.file, entry.method)
        # The tables lack the other nodes' input normalisation (scales) and the tasks' memory capacities.
        restore_from_registry(job.serving, fleet_state.models)
        restore_capacities(job, self._node_table)
        fleet_state.log(now, job, f"taken over from {format_list(sorted(received_tables))}")
        if any(table.deployment and table.deployment.active.split for table in received_tables.values()):
            job.view += 1  # the nodes' tables now have more rows, which a worker reads only under a new view
        self._desired_state.forget_tables(job)
        fleet_state.reindex_job(now, job)
        fleet_state.write_job(job)

    def describe_unknown_jobs(self, node: Node) -> list[str]:
        """Return a line for an operator about each unknown job that the node runs or stores."""
        if not node.online:
            return []
        jobs = [job for job in self._desired_state.jobs_to_adopt(node) if job not in self._job_table]
        lines = [
            f"holds another job named {job} than the one that is listed, and takes no part in the listed one: "
            + self.unadoptable.get(job, "its table has not arrived yet")
            for job in sorted(node.namesakes)
        ]
        for job in jobs:
            line = f"{'runs' if job in node.workers else 'holds'} {job}, which this coordinator does not know"
            if job in self.unadoptable:
                lines.append(f"{line}: {self.unadoptable[job]}; `fogctl job cancel {job} --discard` ends it")
            else:
                lines.append(f"{line} yet")
        return lines

    def _have_all_reported(self, table: DesiredJob, should_pause: bool) -> bool:
        """Whether every node with a live task has reported what it runs. For a job to be paused, all tasks count."""
        nodes = [self._node_table.get(peer.node) for peer in table.placement.tasks if peer.live or should_pause]
        return all(node is not None and node.online and not node.awaits_heartbeat for node in nodes)

    def _adopt(self, now: float, node: str, table: DesiredJob, merged: Placement | None = None) -> None:
        """Create or update a job from the table that `node` has sent, or record why that is impossible.

        `merged` replaces the placement of a partial table.
        """
        fleet_state = self._fleet_state
        name = table.job
        has_old_data_rules = self._desired_state.table_mac.has_old_data_rules(table)
        table = replace(table, placement=merged or table.placement)
        try:
            file, method = fleet_state.check_job(table.spec)
        except ConfigError as error:
            _remember(self.unadoptable, name, f"this version cannot read its job file: {error}")
            return
        try:
            table = replace(table, inputs=self._desired_state.job_keys.decrypt_inputs(table))
        except WireError:
            # The inputs include the vocabulary, the values of categorical columns, which is encrypted.
            _remember(self.unadoptable, name, "its vocabulary was sealed by a coordinator with another key")
            return
        self.unadoptable.pop(name, None)
        self._partial_since.pop(name, None)
        entry = self._job_table.get(name)
        should_pause = self._should_pause(table)
        if entry is None:
            entry = self._job_table.add(_job_from_table(now, table, file, method))
            # The privacy budget that was spent on the models from which this job starts.
            entry.job.inherited_privacy = inherited_account(table.spec, fleet_state.models)
            fleet_state.log(now, entry.job, f"taken over from {node}: this coordinator did not know it")
        else:
            fleet_state.log(now, entry.job, f"placement taken over from {node}: this coordinator had an older one")
        job = entry.job
        stop_reason = job.stop_reason  # a user or a budget may have stopped the job before this table arrived
        adopt_assignments(now, job, table, file, method)
        restore_from_registry(job.serving, fleet_state.models)
        restore_capacities(job, self._node_table)
        job.record_incarnation(node, table.min_incarnation)
        if should_pause:
            pause = PauseRecord(age_s=job.age_s(now)) if table.pause is UNSET else table.pause
            _pause(now, job, pause, fleet_state)
        entry.invalidate_index()
        for other in self._node_table:
            if other.online and name in other.workers:
                record_checkpoints(entry, other.node, None, other.workers[name])
        # Restore what the workers must agree on, such as the classes and the shapes of the model's arrays.
        fix_shared_facts(job, self._node_table)
        recompute_layout(entry)
        self._desired_state.forget_tables(job)
        fleet_state.reindex_job(now, job)
        fleet_state.write_job(job)
        fleet_state.schedule_reconcile(now, job)
        if has_old_data_rules and rows_depend_on_rules(job):
            stop_reason = stop_reason or OLD_DATA_RULES_REASON
        if stop_reason and job.is_in_progress:
            fleet_state.stop_job(now, job, stop_reason)
            if job.state == PAUSED:
                resume(now, job, fleet_state, "resumed to deliver its model")
        fleet_state.schedule_admission(now)
        if job.serving is not None:
            self._end_superseded(now, job.serving.model)

    def _end_superseded(self, now: float, model: str) -> None:
        """Stop all but the newest serving job of a model.

        A model has one serving job at a time, so the others had ended when the newest was submitted.
        """
        jobs = [entry.job for entry in self._job_table.serving_entries(model)]
        jobs.sort(key=lambda job: job.submitted_at)
        for job in jobs[:-1]:
            self._fleet_state.stop_job(now, job, f"the later job {jobs[-1].id} serves {model}")


def _remember(cache: dict[K, V], key: K, value: V) -> None:
    """Store a value in a cache that keeps the last `MAX_REMEMBERED` items."""
    cache.pop(key, None)
    cache[key] = value
    drop_oldest(cache, keep=MAX_REMEMBERED)


def _pause(now: float, job: Job, pause: PauseRecord, fleet_state: FleetState) -> None:
    """Pause a job that has just been adopted.

    Its view is not raised, so that any later table of a node still counts.
    """
    if job.is_in_progress:
        job.started_at = now - pause.age_s
        job.paused_s = 0.0
    for node, incarnation in pause.stale_incarnations.items():
        job.record_incarnation(node, incarnation)
    for task, labels_by_node in pause.checkpoints.items():
        job.checkpoints[task] = {
            node: labels for node, labels in labels_by_node.items() if node not in fleet_state.revocations
        }
        for node in job.checkpoints[task]:
            job.checkpointed_tasks.setdefault(node, set()).add(task)
    job.adopted_round = pause.round
    mark_paused(now, job, pause.reason or NO_WORKER_REASON)
    fleet_state.log(now, job, job.reason)


def _authority_sort_key(table: DesiredJob) -> tuple[int, bool]:
    """Return a key that sorts first the table that says which version a job serves.

    That is the newest one. A helper's table precedes that of an entry node, which may be trying out a new version.
    """
    return -table.placement.view, table.deployment is None or not table.deployment.is_helper


def _merge_tables(old: Placement, partial_table: Placement) -> Placement | None:
    """Merge a part of a newer table into an older full one, under a new view.

    Return None if the slots would have a gap.
    """
    rows = {peer.task: peer for peer in (*old.tasks, *partial_table.tasks)}
    slots = {peer.slot for peer in rows.values() if peer.slot >= 0}
    if slots != set(range(len(slots))):
        return None
    return replace(
        partial_table,
        view=partial_table.view + 1,
        tasks=tuple(rows.values()),
        buddies=old.buddies | partial_table.buddies,
        partial=False,
    )


def _job_from_table(now: float, table: DesiredJob, file: JobFile, method: Method) -> Job:
    """Create a job that is known only from its table.

    Its plan (the costed choice of where it runs) and the records of its first rounds are lost.
    """
    token = f"{table.job}/{table.submitted_at}"
    job = new_job(
        file, method, table.spec, id=table.job, user=table.user, token=token, submitted_at=table.submitted_at or now
    )
    job.replanned = True  # so that no new plan is made from the workers' measurements
    job.sealed = table.grant is not None if table.pause is UNSET else table.pause.sealed  # a grant carries the key
    return job


def adopt_assignments(now: float, job: Job, table: DesiredJob, file: JobFile, method: Method) -> None:
    """Give the job the assignments of the table, as if this coordinator had placed them."""
    placement = table.placement
    is_live = method.serves or any(peer.live for peer in placement.tasks)
    if job.state != RUNNING:
        has_begun = is_live or table.pause is not UNSET or any(peer.since for peer in placement.tasks)
        job.enter(now, RUNNING if is_live else PREPARING)
        job.started_at = now - table.age_s if has_begun else None
        job.paused_at = now if has_begun and not is_live else None
        job.paused_s = 0.0
    # A free task's index is its number among the tasks of its role.
    task_indices = {task.task: task.index for task in free_tasks(file, method)}
    job.spec = table.spec
    job.planned_settings = {}
    job.memory_needs = dict(memory_needs_by_role(file, method))
    job.adopted = True
    job.files = table.files
    job.apply_job_file(file, method)
    if job.serves:
        # The other nodes send their rows themselves.
        drop_assignments(job, [assignment.node for assignment in job.assignments])
        job.max_incarnations = {}
        _adopt_serving_row(now, job, table, file, method)
        return
    # `placement.fetch` maps each task that has moved to the node from which it fetches its checkpoint.
    job.assignments = [
        _assignment_from_peer(now, peer, method, placement.fetch, task_indices) for peer in placement.tasks
    ]
    # Mark the tasks that another node may take over, because they need no data or can read it anywhere.
    mark_inheritable_tasks(job.assignments, file, method)
    nodes_by_slot = {peer.slot: peer.node for peer in placement.tasks if peer.slot >= 0}
    job.roster = [nodes_by_slot[slot] for slot in sorted(nodes_by_slot)]  # the node of each data slot
    job.view = placement.view
    job.replica_holders = dict(placement.buddies)
    job.row_terms = dict(placement.terms)  # each node's restrictions on moving training data
    job.stop_reason = placement.stop
    job.tree_view = placement.tree
    if placement.tree is not UNSET:
        # The inner tasks of a tree that may change have checkpoints, and so replicas, only with compression.
        for assignment in job.assignments:
            if assignment.binding == "tree":  # an inner task
                assignment.stateful = job.is_compressed
    job.ingress = dict(placement.ingress)  # the clients that may send requests to the job
    job.published_ingress = dict(placement.ingress)
    job.inputs = table.inputs
    job.record_incarnations()


def _receiver_rows(table: DesiredJob) -> list[Peer]:
    """Return the row of the task for whose node this table of a serving job was made, as a list."""
    assert table.deployment is not None
    return [peer for peer in table.placement.tasks if peer.task == table.deployment.task]


def _adopt_serving_row(now: float, job: Job, table: DesiredJob, file: JobFile, method: Method) -> None:
    """Add the task of a node's table to a serving job. For an entry node, add its helpers and chains too."""
    assert table.deployment is not None
    (peer,) = _receiver_rows(table)
    deployment = table.deployment
    split_state = job.split_state or new_split_state(file)
    job.serving = adopt_serving_state(now, job, peer.node, deployment, table.placement.view)
    job.serving.split_state = split_state
    if table.shared_memory:
        job.serving.memory[peer.node] = replace(job.node_memory(peer.node), adopted_shared=True)
    assignment = _assignment_from_peer(now, peer, method, {}, {})
    if (existing := job.assignment_of(peer.task)) is None:
        if job.assignment_index.on_node(peer.node):  # in another role, by an older table
            drop_assignments(job, [peer.node])
        add_assignment(job, assignment)
    else:
        existing.incarnation = assignment.incarnation
        existing.live_since_view = assignment.live_since_view
        existing.last_instance = assignment.last_instance
    job.adopted = True
    job.view = max(job.view, table.placement.view)
    job.record_incarnation(peer.node, peer.incarnation)
    if split_state is not None and split_state.plan.is_cut and not deployment.is_helper:
        for helper in table.placement.tasks:
            # `links` lists the helpers to which this entry node may send.
            if helper.task in deployment.links and not job.assignment_index.on_node(helper.node):
                add_assignment(job, _assignment_from_peer(now, helper, method, {}, {}))
        adopt_cuts(now, job, split_state, deployment)


def _assignment_from_peer(
    now: float, peer: Peer, method: Method, checkpoint_sources: Mapping[str, str], task_indices: Mapping[str, int]
) -> Assignment:
    """Rebuild an assignment from a row of a table.

    The `home` of an inner task of the aggregation tree becomes its current site and tier. A task that is no longer live
    counts as one that has run, until its node reports more (see `live_workers.runs_last_instance`). `last_instance` is
    the (node, incarnation) of the worker that last ran the task, and ("", 1) stands for an unknown one.
    """
    role = method.role(peer.role)
    has_run = peer.since > 0  # `since` is the view in which the task last went live
    return Assignment(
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
        index=task_indices.get(peer.task, 0),
        incarnation=peer.incarnation,
        live_since_view=peer.since,
        last_instance=(peer.node, peer.incarnation) if peer.live else ("", int(has_run)),
        checkpoint_source=checkpoint_sources.get(peer.task, ""),
        live_link=peer.link,  # the quality of the node's network link when the task went live
        examples=peer.examples,
        model=peer.model,
        live_at=now,
    )

"""The coordinator as a pure state machine: events go in, effects come out, and the time is an argument.

The package `shell` runs this module against a real broker and disk, and the simulator runs it in virtual time. Either
one calls a handler, and then performs the *effects* (journal writes, messages to send) that `take_effects()` returns,
in order. A `JournalRecord` must be durable before the messages that follow it are sent. `on_timer(now)` must be called
when the time `next_timer()` is reached.

`now` is in seconds of a clock that never goes back, not even across restarts. Dates come from `Core.wall_clock`.
Operators' requests are answered one layer up, by `fog_coordinator.messaging.request_dispatch`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from math import isfinite

from msgspec.structs import asdict, replace

from fog_common.files.store import FileStore, MemoryFileStore
from fog_common.identity.revoked_operators import is_signed_by
from fog_common.runtime.effects import Result
from fog_common.runtime.machine import RoundRecord
from fog_common.wire.api.access_control import NodeRecord, OperatorRole
from fog_common.wire.api.states import CANCELLED, ENDED_STATES, FAILED, PAUSED, WAITING
from fog_common.wire.clocks import earliest
from fog_common.wire.control.messages import (
    Announce,
    Goodbye,
    Heartbeat,
    HeartbeatDelta,
    Identify,
    Presence,
    Profile,
    Reply,
)
from fog_common.wire.protocol import PROTOCOL, OtherProtocol
from fog_common.wire.security.revoked_operators import RevokedOperators
from fog_common.wire.tensors import Buffer
from fog_coordinator.alarms import lost_disks
from fog_coordinator.alarms.controller import AlarmController
from fog_coordinator.files.stored_files import StoredFiles
from fog_coordinator.fleet.ca_change import CaChange
from fog_coordinator.fleet.enrolment import Enrolments
from fog_coordinator.fleet.fleet_state import FleetState
from fog_coordinator.jobs import admission, node_revocation, pausing, upgrade_pause
from fog_coordinator.jobs.reconcile import Reconciler
from fog_coordinator.jobs.result_checks import agreed_layout, record_baseline_report, result_problem
from fog_coordinator.jobs.watchdog import CANCELLED_BY_USER, Watchdog
from fog_coordinator.registry.projects import project_digests
from fog_coordinator.registry.registrar import Registrar
from fog_coordinator.registry.result_files import ResultFiles
from fog_coordinator.registry.set_aside import mark_earlier_versions, mark_result
from fog_coordinator.restart.adoption import Adoption
from fog_coordinator.restart.unreadable_rows import decode_rows
from fog_coordinator.security.audit import AuditTrail
from fog_coordinator.security.operators import Operators
from fog_coordinator.security.refused_senders import RefusedSenders
from fog_coordinator.security.signed_requests import RequestAuthenticator
from fog_coordinator.security.user_directories import UserListing
from fog_coordinator.serving.inference_access import InferenceAccess
from fog_coordinator.serving.rollout_holding import FaultKeeper
from fog_coordinator.serving.versions import restore_from_registry
from fog_coordinator.state.credentials import Credentials
from fog_coordinator.state.disk_status import DiskStatus
from fog_coordinator.state.effects import Effect, JournalTables, SendReply, SendToNode, ShareResult
from fog_coordinator.state.invariants import violations
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.job_table import JobChecker
from fog_coordinator.state.leader_term import LeaderTerm
from fog_coordinator.state.nodes.announcement_queue import AnnouncementQueue
from fog_coordinator.state.nodes.node import Node
from fog_coordinator.state.nodes.unknown_nodes import UnknownNodes
from fog_coordinator.state.problem_texts import add_node_names
from fog_coordinator.state.retraining import LoopTable
from fog_coordinator.state.timeouts import Rules
from fog_coordinator.state.wall_clock import WallClock
from fog_coordinator.telemetry.heartbeats import HeartbeatHandler
from fog_coordinator.telemetry.missing_updates import fail_if_quorum_missed
from fog_coordinator.telemetry.recording_relay import RecordingRelay
from fog_coordinator.telemetry.relay import Relay
from fog_learning.core.evaluation.anomaly_scores import MEAN_SCORE, THRESHOLD
from fog_learning.models.baseline import THRESHOLD_SCORE


class Core:
    """The whole coordinator without I/O. It owns the state and the components that decide, and routes events to them.

    The `on_…` methods handle events from nodes, the broker and timers. The methods in the section "requests" make the
    changes that `api/` has already validated.

    **State.** `FleetState` holds all nodes, jobs and models, and the queue of effects. A job consists of *tasks*, such
    as one server and several trainers. Its *table* (its placement) says which task runs on which node, and its *view*
    is a number that rises whenever the table changes. Its *roster* lists the nodes that hold its data. An `entry` is a
    job together with its round history and its log. Each node is sent a `Desired` message with everything that it
    should run.

    **Phases of a job.**

    - WAITING: something is missing, such as enough suitable nodes. QUEUED: its nodes are busy with other jobs or lack
      memory. Both end when the job is *admitted*, with a node for each of its tasks.
    - PREPARING: the nodes start workers, which check their data and code (the preflight). The job then runs or fails.
    - RUNNING: the tasks train or serve. The coordinator only *reconciles* the job: it keeps the table in line with the
      nodes that come and go. Training ends when the *root* task, such as the FedAvg server, delivers the result.
    - PAUSED: the job keeps its table and checkpoints, but has no workers. A resumed job returns to the queue.
    - FINISHED, FAILED or CANCELLED: the job has ended. It is remembered until it is removed or pruned.

    **Invariants.**

    - A row that is written before a message is emitted is durable before that message leaves.
    - An event usually only schedules the reconciliation of a job, so that changes close in time share one view.
    - A node's silence does not count against it while the coordinator's own link is lost or in doubt.
    - `validate_state` checks the invariants of the job table, which hold after every event.

    **After a crash** a new Core is built from the journal, and its first event schedules a reconciliation of all placed
    jobs. Training continues on the nodes meanwhile. If the journal is lost or out of date, `Adoption` recovers the jobs
    from the tables that the nodes hold.
    """

    def __init__(
        self,
        nonce: str,
        tables: JournalTables | None = None,
        rules: Rules = Rules(),
        check: JobChecker | None = None,
        version: str = "",
        secret: str = "",
        nodes: Mapping[str, NodeRecord] | None = None,
        operators: Mapping[str, OperatorRole] | None = None,
        files: FileStore | None = None,
        credentials: Credentials = Credentials(),
        wall: WallClock | None = None,
    ) -> None:
        """Build the state from the journal.

        Args:
            nonce: A value that identifies this process of the coordinator.
            check: Parses and validates a job's spec. The default is `admission.parse_job_spec`.
            secret: The key for the MACs that authenticate the job tables that nodes are sent.
            nodes: Each node's tier (edge, cloud …), site and rights, as the configuration file sets them.
            operators: The operators of the configuration file, with their roles.
            files: The store of models and code. By default files are kept in memory.
            credentials: The coordinator's keys and security settings.
            wall: Converts `now` to Unix time. By default `now` is Unix time already.
        """
        self.nonce = nonce
        self.rules = rules
        self.version = version
        self.credentials = credentials
        self.wall_clock = wall or WallClock()
        self.disk_status = DiskStatus()
        self.journal_warnings: Callable[[], Iterable[str]] = tuple
        """Returns a line for an operator about each recent loss of commits in the journal's database."""
        self.term = LeaderTerm()
        """A counter that rises with each start or takeover of a coordinator, so that agents can ignore a former one."""
        self.check_job = check or admission.parse_job_spec
        self.started_at: float | None = None
        self.denied_subscriptions: tuple[str, ...] = ()
        """Subscriptions that the broker has denied the coordinator. The shell sets them, and `ping` shows them."""
        self.broker_certificate_ends: Callable[[], Mapping[str, float]] = dict
        """Returns the Unix time at which the certificate of each host of the broker ends. The shell sets it."""
        self.refused_senders = RefusedSenders()
        """Users whose messages were refused. `messaging/` records them, and `ping` and `node show` list them."""
        self.callers = RequestAuthenticator(nonce, credentials, self.wall_clock)
        stored, self.unreadable_rows = decode_rows(tables or {})
        """`unreadable_rows` tells an operator which parts of the journal could not be read."""
        fleet_state = self.fleet_state = FleetState(nonce, stored, rules, self.check_job, secret, nodes, credentials)
        self.operators = fleet_state.operators = Operators(operators, fleet_state.revocations.revoked_operators)
        effects = self._effects = fleet_state.effects
        self.node_table = fleet_state.node_table
        self.job_table = fleet_state.job_table
        self.ending_jobs = fleet_state.ending_jobs
        """The jobs whose result has arrived, but whose workers have yet to send their final reports."""
        self.audit = AuditTrail(stored["audit"].values(), effects)
        self.files = StoredFiles(files or MemoryFileStore(), fleet_state.desired_state.files_of, effects, credentials)
        # A claim is a function that lists stored files which must not be deleted.
        # An unreadable row might need any file, so keep them all.
        if self.unreadable_rows:
            self.files.claims.append(self.files.store.names)
        self.models = fleet_state.models
        self.broker_users = fleet_state.broker_users
        self.revocations = fleet_state.revocations
        for name in operators or ():
            self.broker_users.add_member(name, "operator")
        # A device runs no agent, and only sends requests to served models.
        for name, record in self.node_table.records.items():
            self.broker_users.add_member(name, "device" if record.device else "node")
        self.job_keys = fleet_state.desired_state.job_keys
        all_jobs_read = len(self.job_table) == len((tables or {}).get("jobs", []))
        keep_versions = rules.keep if all_jobs_read else None  # a job that cannot be read may use any version
        self.registrar = Registrar(
            self.models,
            self.job_table,
            self.node_table,
            self.files,
            self.audit,
            self.operators,
            effects,
            keep_versions=keep_versions,
            on_export=fleet_state.on_export_changed,
        )
        # A project is an archive of a user's code that a job or a model needs.
        self.files.claims.append(lambda: project_digests(self.job_table, self.models))
        self.loops = LoopTable(stored, effects)
        """The retraining loops, each of which retrains a served model as labels arrive."""
        mark_earlier_versions(self.models, self.job_table.jobs, self.loops.by_model.values())
        self.files.claims.append(self.loops.digests)
        for job in self.job_table.jobs:
            if job.serving is not None:
                restore_from_registry(job.serving, self.models)
                fleet_state.desired_state.reindex_job(job)
        self._reconciler = Reconciler(fleet_state)
        self._watchdog = Watchdog(fleet_state)
        self.rollout_controller = self._watchdog.rollout_controller
        self._heartbeat_handler = HeartbeatHandler(fleet_state, self._watchdog)
        self._unknown_nodes = UnknownNodes(rules.resend_s)
        self._announcement_queue = AnnouncementQueue()
        self.adoption = Adoption(fleet_state)
        self.relay = Relay(nonce, effects, self.audit)
        self.recording_relay = RecordingRelay(effects, credentials.keys)
        self.ingress = InferenceAccess(fleet_state, self.operators)
        """Lets operators send inference requests to serving jobs."""
        self.enrolments = Enrolments(fleet_state, stored, self.audit, self.operators, self.admit_node, self.wall_clock)
        self.ca_change = CaChange(fleet_state, self.enrolments, self.operators, self.wall_clock)
        self.alarms = AlarmController(nonce, fleet_state, stored, self.wall_clock)
        self.lost_disks = lost_disks.LostDisks(stored[lost_disks.TABLE].values(), fleet_state, self.alarms)
        self.rollout_controller.faults = FaultKeeper(self.alarms.verdicts, self.models, self.registrar, self.files)
        self._payload_limits_due_at: float | None = None
        """When to recompute the largest message size of each job, after a node has announced a new limit."""

    @property
    def live_jobs(self) -> list[Job]:
        """The jobs that have not ended."""
        return self.job_table.live_jobs

    @property
    def storage_problems(self) -> tuple[str, ...]:
        """The current problems of the journal, the disk and the shared file store, as text for an operator."""
        return tuple(filter(None, (self.disk_status.problem, self.files.problem)))

    # -- events ----------------------------------------------------------------------------

    def on_connected(self, now: float) -> None:
        """Handle a new connection to the broker. The nodes' silence is counted from now on."""
        self.ensure_started(now)
        self._watchdog.connected = self.alarms.states.is_connected = True
        self.node_table.start_listening(now)
        # RabbitMQ sends no retained presence messages to a wildcard subscription, so ask the nodes.
        if self.credentials.rabbitmq:
            for node in self.node_table:
                if not (node.online or node.revoked):
                    self._request_announcement(now, node.node)

    def on_disconnected(self, now: float) -> None:
        """Handle the loss of the broker connection. The nodes' silence is not counted until it is back."""
        self.ensure_started(now)
        self._watchdog.connected = self.alarms.states.is_connected = False

    def on_link_doubt(self, now: float, is_in_doubt: bool) -> None:
        """Treat a connection on which not even a probe arrives like a lost one, until something arrives again."""
        self._watchdog.connected = self.alarms.states.is_connected = not is_in_doubt

    def on_presence(self, now: float, presence: Presence) -> None:
        """Handle the news that a node has gone online or offline. An unknown node is asked to announce itself."""
        self.ensure_started(now)
        if self.node_table.get(presence.node) is None:
            if presence.online:
                self._request_announcement(now, presence.node, presence.site)
            return
        if changed_node := self.node_table.on_presence(now, presence):
            self._watchdog.on_node_changed(now, changed_node)
            if presence.online and changed_node.awaits_heartbeat:
                self._request_announcement(now, changed_node.node)

    def on_announce(self, now: float, announce: Announce) -> None:
        """Handle a node's description of itself, which may include job tables that it was asked for."""
        self.ensure_started(now)
        known_node = self.node_table.get(announce.node)
        old_profile = known_node.profile if known_node else None
        old_payload_limit = old_profile.payload_bytes if old_profile else 0
        was_outdated = known_node and known_node.protocol != PROTOCOL
        self.ca_change.pin_key(known_node)
        node, profile_changed = self.node_table.on_announce(now, announce)
        has_new_disk = self.lost_disks.on_announce(now, node.node, old_profile, node.profile)
        # All nodes of this node's jobs must adapt the size of their chunks. That work visits every node, so it is
        # delayed by `pace_s` for each, and changes that arrive meanwhile are handled with it.
        if node.profile.payload_bytes != old_payload_limit:
            self._payload_limits_due_at = self._payload_limits_due_at or now + len(self.node_table) * self.rules.pace_s
        # A flood of announcements must not keep the disk busy. A skipped row is written later, with the counters.
        if known_node is None or has_new_disk or (profile_changed and now - node.persisted_message_at >= 1.0):
            self._effects.write(node.row())
        self._unknown_nodes.forget(node.node)
        self._announcement_queue.on_answer(node.node)
        self._ask_queued_nodes(now)
        if announce.revoked_operators:
            self._restore_revoked_operators(now, announce.revoked_operators)
        self.adoption.on_job_ends(now, announce.ended_jobs)
        self.adoption.on_tables(
            now,
            node,
            announce.jobs,
            in_grace_period=self.started_at is not None and now < self.started_at + self.rules.offline_after_s,
        )
        self._watchdog.on_node_announced(now, node)
        self.ca_change.on_announce(now, node)
        if node.needs_upgrade or was_outdated:
            upgrade_pause.pause_or_resume(now, self.fleet_state)

    def on_other_protocol(self, now: float, announce: OtherProtocol) -> None:
        """Handle the announcement of a node with another protocol. The rest of its profile stays as it was known."""
        known_node, facts = self.node_table.get(announce.node), asdict(announce.profile)
        profile = Profile(**facts) if known_node is None else replace(known_node.profile, **facts)
        self.on_announce(now, Announce(announce.node, announce.nonce, profile, protocol=announce.protocol))

    def on_unread_message(self, now: float, node: Node) -> None:
        """Take a message from a node with another protocol as a sign of life, and as nothing more."""
        self.ensure_started(now)
        if node.needs_upgrade:
            self.node_table.on_unread_message(now, node)
            self.enrolments.renew_certificate(now, node)
        else:  # it may have been upgraded since it last announced itself
            self._request_announcement(now, node.node)

    def on_goodbye(self, now: float, goodbye: Goodbye) -> None:
        """Handle an agent's notice that it is shutting down. Its node is drained."""
        self.ensure_started(now)
        node = self.node_table.get(goodbye.node)
        if node and node.nonce == goodbye.nonce and node.online and not node.said_goodbye:
            node.said_goodbye = True
            self._on_drain_changed(now, node)

    def on_heartbeat(self, now: float, heartbeat: Heartbeat) -> None:
        """Handle a node's periodic report on itself and its workers."""
        self.ensure_started(now)
        known_node = self.node_table.get(heartbeat.node)
        old_reports = known_node.workers if known_node else {}
        node = self._heartbeat_handler.on_heartbeat(now, heartbeat)
        if node is None:
            if not self.node_table.is_current_connection(heartbeat):
                self._request_announcement(now, heartbeat.node, heartbeat.site)
            return
        # Errors that quote data arrive encrypted. Decrypt and keep their full texts.
        if (keys := self.credentials.keys) is not None:
            for name, worker in node.workers.items():
                self.callers.error_details.receive(keys, node.node, old_reports.get(name), worker)
        self.adoption.request_tables(now, node)
        self.enrolments.renew_certificate(now, node)
        self.fleet_state.send_changed_desired(now)
        self.ca_change.advance(now, node)

    def on_delta(self, now: float, name: str, delta: HeartbeatDelta) -> None:
        """Handle a delta-encoded heartbeat that yields no full heartbeat.

        It is either empty, and only shows that the node is alive, or the full heartbeat that it builds on is missing.
        """
        self.ensure_started(now)
        if not self.node_table.mark_alive(now, name) or delta.data:
            self._request_announcement(now, name, delta.site)

    def on_broker_users(self, now: float, payload: bytes | UserListing) -> None:
        """Handle the broker's response to a change or listing of its users. See `BrokerUsers.on_response`."""
        self.broker_users.on_response(now, payload)
        # A device that the broker blocks may have been revoked in a journal that is lost, so revoke it again.
        self.fleet_state.restore_device_blocks()

    def validate_result(
        self, now: float, result: Result, models: Mapping[int, Buffer | None], reason: str | None = None
    ) -> str | None:
        """Check an expected result against its job, and fail the job if the result is invalid.

        Args:
            result: What the root task has delivered.
            models: The delivered weights by round, as `result_checks.result_problem` takes them.
            reason: A problem that the caller has already found.

        Returns:
            Why the result is invalid, or None if it is valid.
        """
        entry = self.job_table[result.job]
        layout = agreed_layout(entry.job, self.node_table)
        reason = reason or result_problem(now, entry, result.reason, result.metrics, result.history, models, layout)
        if not (reason or result.reason):
            reason = record_baseline_report(entry, models.get(0))
        if reason:
            root = entry.job.assignment_of(result.task)
            self.fleet_state.end_job(
                now,
                entry.job,
                FAILED,
                f"{result.task} on {root.node if root else '?'} delivered an invalid result: {reason}",
            )
        return reason

    def on_result(
        self,
        now: float,
        job: str,
        metrics: dict[str, float],
        digest: str,
        reason: str = "",
        history: tuple[RoundRecord, ...] = (),
        kept_digests: Mapping[int, str] = {},
        files: ResultFiles = ResultFiles(),
    ) -> bool:
        """End a job with the result of its root task. The weights and files must be stored already.

        Args:
            metrics: The final metrics. Values that are not finite are dropped.
            digest: The digest of the final weights, or '' if there are none.
            reason: Why the root task has failed, or '' if it has succeeded.
            history: The round records that came with the result.
            kept_digests: The digests of the weights of earlier rounds that the job keeps, by round.
            files: The result's other files, for the model registry.

        Returns:
            False if the job is unknown or not under way, in which case the result is ignored.
        """
        self.ensure_started(now)
        entry = self.job_table.get(job)
        if entry is None or not entry.job.is_in_progress:
            return False
        finished_job = entry.job
        self._heartbeat_handler.record_rounds(now, entry, history)
        # An adopted job was recovered from its nodes, so gaps in its history are expected.
        missing_rounds = 0 if finished_job.adopted else entry.history.newest_round - len(entry.history.rounds)
        if missing_rounds:
            self.fleet_state.log(
                now, finished_job, f"its history lacks {missing_rounds} rounds: {finished_job.root} could not read them"
            )
        finished_job.metrics = {name: value for name, value in metrics.items() if isfinite(value)}
        if (report := finished_job.report) and report.value is not None:
            finished_job.metrics |= {MEAN_SCORE: report.value, THRESHOLD: THRESHOLD_SCORE}
        finished_job.digest = digest
        finished_job.kept_digests = dict(kept_digests)
        self.registrar.on_result(now, entry, files)
        if not reason:
            running_nodes = {
                name
                for name in finished_job.participants()
                if (node := self.node_table.get(name)) and node.online and job in node.workers
            }
            self.ending_jobs.add(now, job, running_nodes)
        # `owners` gives the node of each slot and task that the reason may mention.
        self.fleet_state.end_job(
            now,
            finished_job,
            finished_job.final_state(reason),
            add_node_names(reason, finished_job.owners) or finished_job.stop_reason,
        )
        fail_if_quorum_missed(now, entry, self.fleet_state)
        mark_result(self.models, finished_job)
        self.fleet_state.send_changed_desired(now)
        return True

    def on_timer(self, now: float) -> None:
        """Do all the work that is due. Call this when `next_timer()` is reached; extra calls are harmless."""
        self.ensure_started(now)
        # A sweep is the periodic check for timeouts, such as those of silent nodes.
        if self._watchdog.next_sweep_at is not None and now >= self._watchdog.next_sweep_at:
            upgrade_pause.pause_or_resume(now, self.fleet_state)
            self._watchdog.sweep(now)
            self._ask_queued_nodes(now)
            self.registrar.on_timer(now)
            self.enrolments.sweep(now)
            self.ca_change.sweep(now)
            self.alarms.on_timer(now)
            self.lost_disks.sweep()
            self.ingress.remove_revoked(now)  # an adopted or resumed job may bring back an old table
        for job, nodes in self.fleet_state.take_jobs_to_reconcile(now):
            self.adoption.adopt_serving_tables(now, self.job_table[job.id])
            # Nodes that have newly appeared get the job's free slots.
            self._watchdog.admit_newcomers(now, self.job_table[job.id])
            self._reconciler.reconcile(now, job, nodes)
        if self._payload_limits_due_at is not None and now >= self._payload_limits_due_at:
            self._payload_limits_due_at = None
            self.fleet_state.desired_state.update_payload_limits(self.job_table.placed)
        self.fleet_state.write_due_jobs(now)
        if self.fleet_state.next_admission_at is not None and now >= self.fleet_state.next_admission_at:
            self._admit_waiting_jobs(now)
        self.ending_jobs.drop_overdue(now)
        self.files.on_timer(now)
        self.fleet_state.send_changed_desired(now)

    def next_timer(self) -> float | None:
        """Return the time at which `on_timer` is due, or None if only another event can change anything."""
        times = (
            self.fleet_state.next_timer(),
            self._watchdog.next_sweep_at,
            self.ending_jobs.next_timer(),
            self._payload_limits_due_at,
            self.files.next_timer(),
        )
        return earliest(times)

    def take_effects(self) -> list[Effect]:
        """Return the effects to perform now, in order. Each effect is returned once."""
        self.models.checks.start_next()  # the queued exports and validations of models, which run one at a time
        return self._effects.take()

    # -- requests --------------------------------------------------------------------------

    def ensure_started(self, now: float) -> None:
        """Start the timers at the first event. The event handlers call this first."""
        if self.started_at is None:
            self.started_at = now
            self.node_table.start_listening(now)
            for job in self.job_table.jobs:
                self.fleet_state.schedule_reconcile(now, job)
            self.fleet_state.schedule_admission(now)
        if self._watchdog.next_sweep_at is None:
            self._watchdog.next_sweep_at = now + self.rules.sweep_s

    def send_reply(self, now: float, user: str, session: str, reply: Reply, result: ShareResult | None = None) -> None:
        """Send a reply to a user's session, after all pending rows and Desired messages.

        If the reply names a job's weights, `result` is the effect that makes them available for download.
        """
        self.fleet_state.flush_deferred_writes()
        self.fleet_state.send_changed_desired(now)
        if result is not None:
            self._effects.emit(result)
        self._effects.emit(SendReply(user, session, reply))

    def add_job(self, now: float, job: Job) -> None:
        """Add a submitted job to the queue, and place it at once if possible."""
        job.enter(now, WAITING, "submitted")
        job.sealed = self.credentials.seals_jobs  # whether its messages are encrypted end to end
        self.job_table.add(job)
        self.fleet_state.reindex_job(now, job)
        workload = job.spec["model"].get("registry") or f"{job.rounds} rounds"
        self.fleet_state.log(now, job, f"submitted by {job.user}: {job.method}, {workload}")
        self.fleet_state.prune_ended_jobs()
        self._admit_waiting_jobs(now)
        self.fleet_state.write_job(job)

    def stop(self, now: float, job: Job, reason: str = "stopped by its user") -> None:
        """Make a job that is under way finish early with its current model."""
        self.fleet_state.stop_job(now, job, reason)
        if job.state == PAUSED:
            self.resume(now, job, "resumed to deliver its model")

    def cancel(self, now: float, job: Job, keep_model: bool = False) -> None:
        """Cancel a job. With `keep_model`, a training job that is under way first delivers its current model."""
        if keep_model and job.is_in_progress and not job.serves:
            job.cancel_by = job.cancel_by or now + self.rules.cancel_s
            self.stop(now, job, CANCELLED_BY_USER)
            self.fleet_state.write_job(job)
        else:
            self.fleet_state.end_job(now, job, CANCELLED, CANCELLED_BY_USER)

    def resume(self, now: float, job: Job, text: str) -> None:
        """Put a paused job back into the queue. `text` is the line for the job's log."""
        pausing.resume(now, job, self.fleet_state, text)
        self._admit_waiting_jobs(now)

    def fail_job(self, now: float, name: str, reason: str) -> None:
        """Fail a job whose handling repeatedly hits an internal error of the coordinator."""
        if (entry := self.job_table.get(name)) and entry.job.state not in ENDED_STATES:
            self.fleet_state.end_job(now, entry.job, FAILED, f"internal error in the coordinator: {reason}")

    def drain(self, now: float, node: Node, undo: bool) -> None:
        """Begin to move the tasks off a node or, with `undo`, let it take tasks again."""
        node.drain = not undo
        self._effects.write(node.row())
        self._on_drain_changed(now, node)

    def set_metered(self, now: float, node: Node, metered: bool) -> None:
        """Record whether the node's network link is metered, that is, charged by volume."""
        node.metered = metered
        self._effects.write(node.row())
        self.fleet_state.desired_state.mark_changed(node.node, force=True)

    def admit_node(self, now: float, name: str, record: NodeRecord) -> None:
        """Set an operator's record of a node: its tier, its site and its rights."""
        self.fleet_state.set_node_record(name, record)
        if node := self.node_table.get(name):
            self._effects.write(node.row())
            self._watchdog.on_node_announced(now, node)

    def set_labels(self, now: float, name: str, labels: dict[str, str]) -> None:
        """Replace the labels that operators have given a node."""
        self._effects.write(self.node_table.records.put_labels(name, labels))
        if node := self.node_table.get(name):
            node.operator_labels = labels
            self._watchdog.on_node_announced(now, node)

    def revoke(self, now: float, name: str, operator: str) -> None:
        """Ban a node from the fleet for good, at an operator's request."""
        self.lost_disks.on_departure(now, name)
        node_revocation.revoke(now, name, operator, self.fleet_state, self._watchdog)

    def revoke_operator(self, now: float, name: str, operator: str) -> tuple[str, ...]:
        """Lock out an operator for good, and return the nodes whose enrolment lines are withdrawn with it."""
        self.revocations.revoke_operator(name, operator)
        self.ingress.remove_revoked(now)
        for node in self.node_table:
            self.fleet_state.desired_state.mark_changed(node.node)
        return self.enrolments.withdraw_tokens_of(name)

    def take_over_revocations(
        self, now: float, operators: Mapping[str, str] = {}, nodes: Mapping[str, str] = {}
    ) -> None:
        """Revoke those of these names that the journal lacks, each on behalf of the one who has revoked it."""
        for name, operator in {**operators, **nodes}.items():
            if name in self.revocations:
                continue
            if not self.disk_status.writable:
                self.revocations.revoke_unstored(name, operator, is_operator=name in operators)
                continue
            if name in operators:
                self.revoke_operator(now, name, operator)
            else:
                self.ensure_started(now)
                self.revoke(now, name, operator)
            command = "operator.revoke" if name in operators else "node.revoke"
            self.audit.record_change(now, operator, "", command, f"{name} (recorded late)")

    def _restore_revoked_operators(self, now: float, revoked: RevokedOperators) -> None:
        """Take back a list that this coordinator has signed, in case its journal was lost or restored since."""
        keys = self.credentials.keys
        has_new_names = any(name not in self.revocations for name in revoked.revoked_by)
        if keys is not None and has_new_names and is_signed_by(revoked, keys, keys.local_holder):
            self.take_over_revocations(now, revoked.revoked_by)

    # -- for tests ---------------------------------------------------------------------------

    def validate_state(self) -> list[str]:
        """Return one sentence for each broken invariant. The list is empty if the state is sound."""
        unknown_jobs = [
            f"{name} is touched, and not remembered"
            for name in self.fleet_state.jobs_to_reconcile
            if name not in self.job_table
        ]
        return [*violations(self.job_table), *unknown_jobs]

    # -- nodes -----------------------------------------------------------------------------

    def _on_drain_changed(self, now: float, node: Node) -> None:
        self._watchdog.on_drain_changed(now, node)
        self.fleet_state.send_changed_desired(now)

    def _request_announcement(self, now: float, name: str, site: str = "") -> None:
        queue = self._announcement_queue
        if queue.was_asked(name):
            self._send_identify(now, name, site)
            return
        if queue.is_waiting(name):
            self.node_table.postpone_expiry(now, name)
        queue.add(name, site)
        self._ask_queued_nodes(now)

    def _ask_queued_nodes(self, now: float) -> None:
        for name, site in self._announcement_queue.take_due(now):
            self._send_identify(now, name, site)

    def _send_identify(self, now: float, name: str, site: str) -> None:
        for candidate_site in self._unknown_nodes.sites_to_ask(now, name, self.node_table, site):
            self._effects.emit(SendToNode(name, candidate_site, Identify()))

    # -- the life of a job -----------------------------------------------------------------

    def _admit_waiting_jobs(self, now: float) -> None:
        self._reconciler.admit_waiting_jobs(now)
        self._watchdog.place_machines(now)  # so that a node's first table has its roles

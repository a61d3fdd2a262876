"""The coordinator as a pure state machine: events in, effects out, time is an argument. Run live by `shell`, in virtual time by the simulator.

Call a handler, then perform what `take()` returns, in order: a `JournalRecord` is durable before the `Tell`s behind it leave. Call
`on_timer(now)` when `next_timer()` is reached. `now`: seconds of one clock that never goes back, also not over restarts; `wall` has the date.
Requests of people are answered above the core, by fog_coordinator.messaging.request_dispatch.
"""

from __future__ import annotations

from collections.abc import Mapping
from math import isfinite

from fog_common.files.store import FileStore, MemoryFiles
from fog_common.runtime.effects import Result
from fog_common.runtime.machine import RoundRecord
from fog_common.wire.api.access_control import NodeRecord, OperatorRole
from fog_common.wire.api.states import CANCELLED, ENDED, FAILED, PAUSED, WAITING
from fog_common.wire.control.messages import Announce, Goodbye, Heartbeat, HeartbeatDelta, Identify, Placement, Presence, Reply
from fog_common.wire.tensors import Buffer
from fog_coordinator.files.stored_files import Holdings
from fog_coordinator.fleet.enrolment import Enrolments
from fog_coordinator.fleet.fleet_state import FleetState
from fog_coordinator.jobs import admission, node_revocation, pausing
from fog_coordinator.jobs.reconcile import Settling
from fog_coordinator.jobs.result_checks import refusal, unfit
from fog_coordinator.jobs.watchdog import BY_USER, Watchdog
from fog_coordinator.registry.projects import project_digests
from fog_coordinator.registry.registrar import Registrar
from fog_coordinator.registry.result_files import ResultFiles
from fog_coordinator.restart.adoption import Adoption
from fog_coordinator.restart.unreadable_rows import readable
from fog_coordinator.security.audit import Audit
from fog_coordinator.security.operators import Operators
from fog_coordinator.security.refused_senders import Senders
from fog_coordinator.security.signed_requests import Callers
from fog_coordinator.security.user_directories import UserListing
from fog_coordinator.serving.inference_access import Ingress
from fog_coordinator.state.credentials import Credentials
from fog_coordinator.state.debug_trace import Story, worker_lines
from fog_coordinator.state.disk_status import Storage
from fog_coordinator.state.effects import Answer, Effect, ShareResult, Tables, Tell
from fog_coordinator.state.invariants import violations
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.job_table import Check
from fog_coordinator.state.leader_term import Term
from fog_coordinator.state.nodes.node import Node
from fog_coordinator.state.nodes.unknown_nodes import Strangers
from fog_coordinator.state.problem_texts import with_nodes
from fog_coordinator.state.retraining import LoopTable
from fog_coordinator.state.timeouts import Rules
from fog_coordinator.state.wall_clock import WallClock
from fog_coordinator.telemetry.heartbeats import Intake
from fog_coordinator.telemetry.log_relay import LogRelay
from fog_coordinator.telemetry.missing_updates import judge
from fog_coordinator.telemetry.stats_relay import StatsRelay


class Core:
    """The whole coordinator without I/O. It owns the state and the parts that decide, and passes each event on to them.

    The `on_…` methods take events of nodes and timers. The methods under "requests" make the changes that `api/` has checked.
    """

    def __init__(
        self,
        nonce: str,
        tables: Tables | None = None,
        rules: Rules = Rules(),
        check: Check | None = None,
        version: str = "",
        secret: str = "",
        nodes: Mapping[str, NodeRecord] | None = None,
        operators: Mapping[str, OperatorRole] | None = None,
        files: FileStore | None = None,
        credentials: Credentials = Credentials(),
        wall: WallClock | None = None,
    ) -> None:
        """tables: what the journal holds. check: see Check; by default that of fog_learning. secret: see Seal. nodes, operators: of the
        configuration, see Records and Operators. files: by default in memory. wall: by default `now` is Unix time."""
        self.nonce = nonce
        self.rules = rules
        self.version = version
        self.credentials = credentials
        self.wall = wall or WallClock()
        self.storage = Storage()
        self.term = Term()
        self.check = check or admission.checked
        self.started_at: float | None = None
        self.denied: tuple[str, ...] = ()
        """Subscriptions that the broker refuses the coordinator: set by the shell, shown by `ping`."""
        self.senders = Senders()
        """Users whose messages were refused: kept by the exchange, shown by `ping` and `node show`."""
        self.operators, self.callers = Operators(operators), Callers(nonce, credentials, self.wall)
        read, self.aside = readable(tables or {})
        """aside: what of the journal cannot be read, for a person."""
        fleet_state = self._fleet_state = FleetState(nonce, read, rules, self.check, secret, nodes, credentials)
        self.registry, self.book, self.ending = fleet_state.registry, fleet_state.book, fleet_state.ending
        self.audit = Audit((body for _, body in read.get("audit", [])), fleet_state.out)
        self.files = Holdings(files or MemoryFiles(), fleet_state.desk.files_of, fleet_state.out, credentials)
        if self.aside:  # the rows that cannot be read may claim any file
            self.files.claims.append(self.files.store.names)
        self.models, self.broker_users, self.revocations = fleet_state.models, fleet_state.broker_users, fleet_state.revocations
        for name in operators or ():
            self.broker_users.admit(name, "operator")
        for name, record in self.registry.records.items():
            self.broker_users.admit(name, "device" if record.device else "node")
        self.job_keys = fleet_state.desk.keys
        all_jobs_read = len(self.book) == len((tables or {}).get("jobs", []))
        keep = rules.keep if all_jobs_read else None  # a job that cannot be read may use any version
        self.registrar = Registrar(
            self.models,
            self.book,
            self.registry,
            self.files,
            self.audit,
            self.operators,
            fleet_state.out,
            keep=keep,
            on_export=fleet_state.export_changed,
        )
        self.files.claims.append(lambda: project_digests(self.book, self.models))
        self.loops = LoopTable(read, fleet_state.out)
        self.files.claims.append(self.loops.digests)
        self._settling = Settling(fleet_state)
        self._watchdog = Watchdog(fleet_state)
        self.director = self._watchdog.director
        self._intake = Intake(fleet_state, self._watchdog)
        self._strangers = Strangers(rules.resend_s)
        self.adoption = Adoption(fleet_state)
        self.log_relay = LogRelay(nonce, fleet_state.out)
        self.stats_relay = StatsRelay(fleet_state.out)
        self.ingress = Ingress(fleet_state, self.operators)
        self.enrolments = Enrolments(fleet_state, read, self.audit, self.operators, self.admit, self.wall)
        self._story = Story()
        self._measure_at: float | None = None

    @property
    def storage_problems(self) -> tuple[str, ...]:
        """Of the journal or the disk, and of the shared store."""
        return tuple(filter(None, (self.storage.problem, self.files.problem)))

    # -- events ----------------------------------------------------------------------------

    def on_connected(self, now: float) -> None:
        """The bus is connected: count silence from now on."""
        self.begin(now)
        self._story.add(now, "connected")
        self._watchdog.connected = True
        self.registry.begin(now)
        if self.credentials.rabbitmq:  # it sends no retained presence to a wildcard
            for node in self.registry:
                if not (node.online or node.revoked):
                    self._identify(now, node.node)

    def on_disconnected(self, now: float) -> None:
        """Do not count silence while the bus is down."""
        self.begin(now)
        self._story.add(now, "disconnected")
        self._watchdog.connected = False

    def on_presence(self, now: float, presence: Presence) -> None:
        self.begin(now)
        if self.registry.get(presence.node) is None:
            if presence.online:
                self._identify(now, presence.node, presence.site)
            return
        changed = self.registry.presence(now, presence)
        if changed is not None:
            self._story.add(now, "presence", presence.node, text="online" if presence.online else "offline")
            self._watchdog.node_changed(now, changed)
            if presence.online and changed.held:
                self._identify(now, changed.node)

    def on_announce(self, now: float, announce: Announce) -> None:
        self.begin(now)
        self._story.add(now, "announce", announce.node, text=announce.nonce)
        known = self.registry.get(announce.node)
        limit = known.profile.payload_bytes if known is not None else 0
        node, changed = self.registry.announce(now, announce)
        if node.profile.payload_bytes != limit:  # all nodes of its jobs send smaller pieces, or larger ones again
            self._measure_at = self._measure_at or now + len(self.registry) * self.rules.pace_s
        if known is None or (changed and now - node.kept_at >= 1.0):  # else `keep` writes it: a flood must not keep the disk busy
            self._fleet_state.out.write(node.row())
        self._strangers.forget(node.node)
        self.adoption.take_ends(now, announce.ended)
        self.adoption.take(now, node, announce.jobs, patient=self.started_at is not None and now < self.started_at + self.rules.silent_s)
        self._watchdog.node_came(now, node)

    def on_goodbye(self, now: float, goodbye: Goodbye) -> None:
        self.begin(now)
        node = self.registry.get(goodbye.node)
        if node is not None and node.nonce == goodbye.nonce and node.online and not node.goodbye:
            self._story.add(now, "goodbye", node.node)
            node.goodbye = True
            self._leaving(now, node)

    def on_heartbeat(self, now: float, beat: Heartbeat) -> None:
        self.begin(now)
        known = self.registry.get(beat.node)
        before, reports = worker_lines(known), known.workers if known else {}
        node = self._intake.heartbeat(now, beat)
        if node is None:
            if not self.registry.known(beat):
                self._identify(now, beat.node, beat.site)
            return
        if (keys := self.credentials.keys) is not None:
            for name, worker in node.workers.items():
                self.callers.error_details.receive(keys, node.node, reports.get(name), worker)
        if (workers := worker_lines(node)) != before:
            self._story.add(now, "heartbeat", node.node, text=", ".join(workers) or "no worker")
        self.adoption.ask(now, node)
        self.enrolments.renew(now, node)
        self._fleet_state.tell_changed(now)

    def on_delta(self, now: float, name: str, delta: HeartbeatDelta) -> None:
        """A delta from which no heartbeat can be made: it is empty, or its keyframe is missing."""
        self.begin(now)
        if not self.registry.alive(now, name) or delta.data:
            self._identify(now, name, delta.site)

    def on_broker_users(self, now: float, payload: bytes | UserListing) -> None:
        """As BrokerUsers.on_response."""
        self.broker_users.on_response(now, payload)
        self._fleet_state.heed_bars()

    def on_unsent(self, now: float, name: str, size_bytes: int, limit_bytes: int) -> str | None:
        """A node's Desired is larger than a message may be. Why, for a person, the first time that its content is; else None."""
        return self._fleet_state.unsent(now, name, size_bytes, limit_bytes)

    def expects(self, job: str, task: str, node: str) -> str | None:
        """As jobs.result_checks.refusal."""
        return refusal(self.book.get(job), task, node)

    def misfit(self, now: float, result: Result, models: Mapping[int, Buffer | None], why: str | None = None) -> str | None:
        """Why a result that is waited for does not fit its job, which fails by that; None if it fits. models: see jobs.result_checks.unfit.
        why: a reason that the caller has found."""
        entry = self.book[result.job]
        why = why or unfit(now, entry, result.why, result.numbers, result.history, models)
        if why:
            root = entry.job.seat(result.task)
            self._fleet_state.end(now, entry.job, FAILED, f"{result.task} on {root.node if root else '?'} delivered an invalid result: {why}")
        return why

    def on_result(
        self,
        now: float,
        job: str,
        numbers: dict[str, float],
        digest: str,
        why: str = "",
        history: tuple[RoundRecord, ...] = (),
        kept: Mapping[int, str] = {},
        files: ResultFiles = ResultFiles(),
    ) -> bool:
        """The root's result; its blob (digest, '' if there is none) and its files are stored already. False for a job that is not under way."""
        self.begin(now)
        entry = self.book.get(job)
        if entry is None or not entry.job.under_way:
            return False
        self._story.add(now, "result", job=job, text=why)
        done = entry.job
        self._intake.history(now, entry, history)
        if lost := 0 if done.adopted else entry.history.newest - len(entry.history.rounds):
            self._fleet_state.log(now, done, f"its history lacks {lost} rounds: {done.root} could not read them")
        done.numbers = {name: value for name, value in numbers.items() if isfinite(value)}
        done.digest, done.kept = digest, dict(kept)
        self.registrar.on_result(now, entry, files)
        if not why:
            running = {name for name in done.participants() if (node := self.registry.get(name)) is not None and node.online and job in node.workers}
            self.ending.add(now, job, running)
        self._fleet_state.end(now, done, done.ends_as(why), with_nodes(why, done.owners) or done.stop)
        judge(now, entry, self._fleet_state)
        self._fleet_state.tell_changed(now)
        return True

    def on_timer(self, now: float) -> None:
        """Call when next_timer() is reached, or at any other time."""
        self.begin(now)
        if self._watchdog.sweep_at is not None and now >= self._watchdog.sweep_at:
            self._watchdog.sweep(now)
            self.registrar.on_timer(now)
            self.enrolments.sweep(now)
        for job, nodes in self._fleet_state.due(now):
            self.adoption.gather(now, self.book[job.id])
            self._watchdog.welcome(now, self.book[job.id])
            self._settling.settle(now, job, nodes)
        if self._measure_at is not None and now >= self._measure_at:
            self._measure_at = None
            self._fleet_state.desk.measure(self.book.placed)
        self._fleet_state.write_due(now)
        if self._fleet_state.admit_at is not None and now >= self._fleet_state.admit_at:
            self._settling.admit(now)
        self.ending.overdue(now)
        self.files.on_timer(now)
        self._fleet_state.tell_changed(now)

    def next_timer(self) -> float | None:
        """None: only another event can change anything."""
        times = (self._fleet_state.next_timer(), self._watchdog.sweep_at, self.ending.next_timer(), self._measure_at, self.files.next_timer())
        return min((time for time in times if time is not None), default=None)

    def take(self) -> list[Effect]:
        """Effects to perform now, in order; each is returned once."""
        self.models.checks.start()
        return self._fleet_state.out.take()

    def keep(self) -> None:
        """Write all sums down, see FleetState.keep."""
        self._fleet_state.keep()

    def keep_some(self, now: float) -> None:
        """Call once a second while metrics are served, see FleetState.keep_some."""
        self._fleet_state.keep_some(now)

    # -- requests --------------------------------------------------------------------------

    def begin(self, now: float) -> None:
        """The first event starts the timers; every handler calls this."""
        if self.started_at is None:
            self.started_at = now
            self.registry.begin(now)
            for job in self.book.jobs:
                self._fleet_state.touch(now, job)
            self._fleet_state.admit_soon(now)
        if self._watchdog.sweep_at is None:
            self._watchdog.sweep_at = now + self.rules.sweep_s

    def answer(self, now: float, user: str, session: str, reply: Reply, result: ShareResult | None = None) -> None:
        """Send a reply. result: the weights that it names."""
        self._fleet_state.write_waiting()
        self._fleet_state.tell_changed(now)
        if result is not None:
            self._fleet_state.out.emit(result)
        self._fleet_state.out.emit(Answer(user, session, reply))

    def add_job(self, now: float, job: Job) -> None:
        self._story.add(now, "submit", job=job.id, text=job.user)
        job.state, job.since, job.why, job.sealed = WAITING, now, "submitted", self.credentials.seals
        self.book.add(job)
        self._fleet_state.index(now, job)
        self._fleet_state.log(now, job, f"submitted by {job.user}: {job.method}, {job.spec['model'].get('registry') or f'{job.rounds} rounds'}")
        self._fleet_state.prune()
        self._settling.admit(now)
        self._fleet_state.write(job)

    def stop(self, now: float, job: Job) -> None:
        """A job that is under way finishes with its present model."""
        self._story.add(now, "stop", job=job.id)
        self._stop(now, job, "stopped by its user")

    def cancel(self, now: float, job: Job, keep: bool = False) -> None:
        """End a job; keep: one that is under way hands in its present model first."""
        self._story.add(now, "cancel", job=job.id, text="keep" if keep else "")
        if keep and job.under_way and not job.serves:
            job.cancel_by = job.cancel_by or now + self.rules.cancel_s
            self._stop(now, job, BY_USER)
            self._fleet_state.write(job)
        else:
            self._fleet_state.end(now, job, CANCELLED, BY_USER)

    def pause(self, now: float, job: Job, user: str) -> None:
        self._story.add(now, "pause", job=job.id)
        pausing.pause(now, job, self._fleet_state, user)

    def resume(self, now: float, job: Job, text: str) -> None:
        """text: line for the log."""
        self._story.add(now, "resume", job=job.id)
        pausing.resume(now, job, self._fleet_state, text)
        self._settling.admit(now)

    def remove_job(self, now: float, job: Job) -> None:
        self._story.add(now, "remove", job=job.id)
        self._fleet_state.remove(job)

    def remove_node(self, now: float, name: str) -> None:
        self._story.add(now, "remove", name)
        self._fleet_state.out.write(*self.registry.remove(name))

    def fail(self, now: float, name: str, why: str) -> None:
        """End a job whose handling meets a fault of the coordinator again and again."""
        if (entry := self.book.get(name)) is not None and entry.job.state not in ENDED:
            self._fleet_state.end(now, entry.job, FAILED, f"internal error in the coordinator: {why}")

    def drain(self, now: float, node: Node, undo: bool) -> None:
        self._story.add(now, "drain", node.node, text="undo" if undo else "")
        node.drain = not undo
        self._fleet_state.out.write(node.row())
        self._leaving(now, node)

    def set_metered(self, now: float, node: Node, metered: bool) -> None:
        self._story.add(now, "record", node.node, text=f"link {'metered' if metered else 'normal'}")
        node.metered = metered
        self._fleet_state.out.write(node.row())
        self._fleet_state.desk.changed(node.node, renew=True)

    def admit(self, now: float, name: str, record: NodeRecord) -> None:
        """An operator's word on a node."""
        self._story.add(now, "record", name, text=f"tier {record.tier}, site {record.site}, rights {', '.join(record.allowed)}")
        self._fleet_state.record(name, record)
        if (node := self.registry.get(name)) is not None:
            self._fleet_state.out.write(node.row())
            self._watchdog.node_came(now, node)

    def label(self, now: float, name: str, labels: dict[str, str]) -> None:
        """Replace the operators' labels of a node."""
        self._story.add(now, "record", name, text=f"labels {', '.join(labels)}")
        self._fleet_state.out.write(self.registry.records.put_labels(name, labels))
        if (node := self.registry.get(name)) is not None:
            node.given_labels = labels
            self._watchdog.node_came(now, node)

    def revoke(self, now: float, name: str, operator: str) -> None:
        self._story.add(now, "revoke", name)
        node_revocation.revoke(now, name, operator, self._fleet_state, self._watchdog)

    def placement(self, job: Job) -> Placement:
        """The job's table, as nodes are told."""
        return self._fleet_state.desk.placement(job)

    # -- for tests and bug reports -----------------------------------------------------------

    def story(self, job: str) -> list[str]:
        """The last stimuli that concern a job, and what the job's log says between them, one line each."""
        entry = self.book[job]
        return self._story.of(job, {*entry.job.roster, *(seat.node for seat in entry.job.seats)}, entry.log.lines)

    def validate_state(self) -> list[str]:
        """Broken invariants, one sentence each; [] if the state is sound."""
        stray = [f"{name} is touched, and not remembered" for name in self._fleet_state.touched if name not in self.book]
        return [*violations(self.book), *stray]

    # -- nodes -----------------------------------------------------------------------------

    def _leaving(self, now: float, node: Node) -> None:
        self._watchdog.leaving(now, node)
        self._fleet_state.tell_changed(now)

    def _identify(self, now: float, name: str, site: str = "") -> None:
        for place in self._strangers.ask(now, name, self.registry, site):
            self._fleet_state.out.emit(Tell(name, place, Identify()))

    # -- the life of a job -----------------------------------------------------------------

    def _stop(self, now: float, job: Job, why: str) -> None:
        self._fleet_state.stop(now, job, why)
        if job.state == PAUSED:
            self.resume(now, job, "resumed to deliver its model")

"""The worker as a pure state machine around one job's host on this node, driven by `threads` live and by the simulator in virtual time.

Call a handler, then perform the effects of `take()`, in order, until it returns none; call `on_timer(now)` when `next_timer()` is reached.

Phases (the agent passes them on in every report):

    starting   --assigned-->   preparing      a process without a job file
    starting   --doubted-->    refused        the table is not believed (fog_agent.worker.table_trust); a later phase ignores such a table
    preparing  --prepared-->   connecting     the shell builds the backend and runs the preflight
    preparing  --refused-->    refused        the preflight, or the method, found problems
    refused    --assigned-->   preparing      every new assignment tries again: the node may be repaired
    connecting --connected-->  ready          the host exists; its tasks wait for the broker
    ready      --connected-->  ready          the connection is back

Rules: an assignment in a later phase is a placement for the host; one that comes while the backend is prepared replaces the earlier one.
Saves go to the disk one at a time (fog_agent.worker.checkpoint_queue). Reports go to the agent every REPORT_S, urgent ones LEAST_S after the last report.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from fog_agent.shared.pipe_frames import State, WorkerSetup
from fog_agent.shared.policy import is_private
from fog_agent.worker import hosting
from fog_agent.worker.checkpoint_queue import CheckpointQueue
from fog_agent.worker.counters import UsageCounter, WorkerFigures
from fog_agent.worker.effects import Connect, Effect, Note, Prepare, Reslot, Subscribe, Trace, Unsubscribe, Withhold
from fog_agent.worker.error_filter import ErrorFilter
from fog_agent.worker.hosting import Prepared
from fog_agent.worker.table_trust import ReadKeys, TableTrust
from fog_common.bus.base import BusEvent, Connected, Denied, Disconnected, LinkStats, Received
from fog_common.disclosure import WITHHELD, as_problem, problem_of
from fog_common.energy.model import Parts
from fog_common.errors import FogError, WireError
from fog_common.runtime.effects import Changed, Compute, Listen, Persist, Raised
from fog_common.runtime.host.host import Host
from fog_common.runtime.machine import Numbers
from fog_common.runtime.serving_events import Respond
from fog_common.transfer.frame_sizes import LinkRates
from fog_common.transfer.messages import PublishFrame
from fog_common.wire import topics
from fog_common.wire.byte_counters import Planes
from fog_common.wire.control.fragments import smallest
from fog_common.wire.control.messages import DesiredJob, WorkerState
from fog_common.wire.security.privacy import EPSILON_SPENT
from fog_learning.core.op import Op, no_step
from fog_learning.core.registry import method_of
from fog_learning.privacy.secrets import NodeSecrets

if TYPE_CHECKING:
    from fog_agent.worker.devices.gateway import DeviceDoor


def alone(table: DesiredJob, node: str, incarnation: int) -> DesiredJob:
    """The table by which a worker serves until the coordinator has named it, which takes for ever if the coordinator is away (ADR 54).

    The table in which this worker runs the node's entry task, and no other task runs; any other job's table as it is.

    Other nodes would refuse the worker, so it does not count on them. It leaves out the candidate of a rollout, which answers no request and may
    be what has ended the last worker. The task goes on without a break under the table that names the worker.
    """
    deployment = table.deployment
    if deployment is None or deployment.segment:
        return table
    rows = tuple(replace(peer, incarnation=incarnation if peer.node == node else 0) for peer in table.placement.tasks)
    if not deployment.falls_back:
        deployment = replace(deployment, standby=None, shadow=False)
    return replace(table, placement=replace(table.placement, tasks=rows), deployment=deployment)


REPORT_S: Final = 2.0
"""Seconds between two reports to the agent without urgent changes."""
LEAST_S: Final = 0.05
"""Seconds between two reports of urgent changes; the agent passes them on no more often."""
PHASES: Final = {
    ("starting", "assigned"): "preparing",
    ("starting", "doubted"): "refused",
    ("refused", "assigned"): "preparing",
    ("preparing", "prepared"): "connecting",
    ("preparing", "refused"): "refused",
    ("connecting", "connected"): "ready",
    ("ready", "connected"): "ready",
}
"""(phase, event) -> phase; other events leave the phase as it is."""


class WorkerCore:
    """See the module text. All times are `now` as given, in seconds of one monotonic clock."""

    def __init__(self, setup: WorkerSetup, now: float, joules: Callable[[], Parts] = Parts, read_keys: ReadKeys | None = None) -> None:
        """joules: modelled joules of this process so far. read_keys: None on a node without an identity."""
        self.setup, self._table_trust = setup, TableTrust(setup, read_keys)
        self._usage_counter = UsageCounter(joules)
        self.phase = "starting"
        self.host: Host | None = None
        self.desired: DesiredJob | None = None
        self.sent = dict.fromkeys(("up", "down", "d2d", "cast"), 0)
        """Payload bytes by plane."""
        self.received = dict.fromkeys(("up", "down", "d2d", "cast"), 0)
        self._live = False
        """The coordinator knows this worker: some task of the table runs here."""
        self._named = False
        """A table has named this worker."""
        self._prepared: Prepared | None = None
        self._door: DeviceDoor | None = None
        self._refusals: tuple[str, ...] = ()
        self._error_filter = ErrorFilter(setup)
        self._warnings: dict[str, str | None] = {}
        """A warning of the backend -> the form in which it leaves the node, if it may."""
        self._yields: str | None = None
        self._unreached: str | None = None
        """Reason for which the last attempt to reach the broker failed; None while it is reached."""
        self._max_payload = 0
        """Largest payload that the broker announces, in bytes; 0 = unknown."""
        self._denied: tuple[str, ...] = ()
        """Filters that the broker refuses on this connection."""
        self.figures = WorkerFigures(setup.metrics)
        self._rows: dict[str, Op] = {}
        """Ops of the job's method."""
        self._advanced = False
        """See WorkerState.advanced."""
        self._worked: dict[str, int] = {}
        """Task -> round in which its first op ended."""
        self._epsilon_spent: float | UnsetType = UNSET
        self._faults = 0
        """Errors of this program that ended neither the job nor the process."""
        self._saving = CheckpointQueue()
        self._listening: tuple[str, ...] = ()
        self._report_at = now
        self._urgent_at = now
        """The next report is due at `_report_at`, or at `_urgent_at` after an urgent change."""
        self._urgent = False
        self._effects: list[Effect] = []

    # -- out -------------------------------------------------------------------------------

    def take(self) -> list[Effect]:
        """Effects to be performed now, in order."""
        self._collect()
        effects, self._effects = self._effects, []
        return effects

    def next_timer(self) -> float:
        """Time at which on_timer() is due."""
        at, due = self._next_report(), self.host.next_timer() if self.host is not None else None
        if due is not None and due < at:
            at = due
        return at if self._saving.retry_at is None else min(at, self._saving.retry_at)

    @property
    def problems(self) -> tuple[str, ...]:
        """Problems of the job here, each as a sentence for a person."""
        disk = (f"cannot write a checkpoint: {self._saving.says}; free some space, and the job will continue",) if self._saving.says else ()
        deaf = f"the broker refuses {self.setup.broker.login} the subscription {', '.join(self._denied)}; correct its access list"
        lonely = (f"no connection to the broker: {self._unreached}",) if self._unreached and self.phase == "connecting" else ()
        between = self.host.problems if self.host is not None else ()
        if self._yields and self.phase == "ready" and self._trains:
            between = (*between, self._yields)
        return (*self._table_trust.problems, *self._refusals, *disk, *lonely, *((deaf,) if self._denied else ()), *between)

    @property
    def _trains(self) -> bool:
        job = self.desired
        return job is not None and "registry" not in job.spec.get("model", {}) and bool(hosting.slots_of(job, self.setup.node)[0])

    def is_training(self, compute: Compute) -> bool:
        """For any thread."""
        return (row := self._rows.get(compute.op)) is not None and row.steps is not no_step and self._trains

    def secrets(self, random: Callable[[int], bytes], aes: bool) -> NodeSecrets:
        """Return what the ops of a private job get from this node. aes: of its processor; a sealed job knows those of all its nodes."""
        assert self.desired is not None
        job, grant = self.desired, self.desired.grant
        aes = aes if grant is None else grant.cipher == "aes-gcm"
        return NodeSecrets(f"{job.job}@{job.submitted_at:.3f}", random, self._table_trust.keys, aes, self.setup.max_row_share)

    # -- in: the agent ---------------------------------------------------------------------

    def on_assign(self, now: float, desired: DesiredJob) -> None:
        """The job as the coordinator wants it here."""
        if not self._table_trust.believes(now, desired):
            self.phase, self._urgent = PHASES.get((self.phase, "doubted"), self.phase), True
            return
        self.desired = desired = self._table_trust.opened(desired)
        self.figures.roles |= {peer.task: peer.role for peer in desired.placement.tasks if peer.node == self.setup.node}
        self._live = any(peer.node == self.setup.node and peer.incarnation == self.setup.incarnation for peer in desired.placement.tasks)
        self._named |= self._live
        if self.host is not None:
            self._place(now, self.host)
        elif self.phase != "preparing":
            self._move("assigned")
            self._effects.append(Prepare(desired))

    def on_stop(self, now: float) -> None:
        """End the open requests and make the last report; the shell then ends the process."""
        if self.host is not None:
            self.host.on_stop(now)
        self._report(now)

    def unwritten(self) -> list[Persist]:
        """After `on_stop`: the checkpoints to write before the process ends, because each may stand for many rounds."""
        return self._saving.take_own() if self._prepared is not None and self._prepared.job.checkpoint_every_s else []

    # -- in: the shell ---------------------------------------------------------------------

    def on_prepared(self, now: float, prepared: Prepared) -> None:
        """The backend is built, and the preflight has found no problem: open the host."""
        assert self.desired is not None
        setup = self.setup
        try:
            host = hosting.open_host(setup, self.desired, prepared, self._table_trust.sealer)
        except FogError as error:
            self.on_refused(now, (problem_of(error, reads_rows=False),))
            return
        self._move("prepared")
        self.host, self._prepared, self._refusals = host, prepared, ()
        self._rows = {row.name: row for row in method_of(prepared.job).ops}
        self._take_warnings()
        self._effects.append(Connect(tuple(topics.inbox_filters(setup.fleet, setup.site, setup.node, host.me.kind))))
        self._place(now, host)

    def on_request(self, now: float, ticket: int, message: Any) -> None:
        """A request of this node itself; it ends as the effect Respond with its ticket."""
        if self.host is None:
            self._effects.append(Respond(ticket, None))
        else:
            self.host.on_request(now, ticket, message)

    def on_labelled(self, device: str, reply: bytes) -> None:
        """The end of a TakeLabels."""
        assert self._door is not None
        self._door.reply(device, reply)

    def on_throttle(self, why: str | None) -> None:
        """why: training yields; None if it does not."""
        self._yields, self._urgent = why, True

    def on_congested(self) -> None:
        """The shell has dropped a PublishReply."""
        self.figures.add("rejected_congested_total", 1)

    def on_refused(self, now: float, problems: tuple[str, ...]) -> None:
        """This node cannot run the job. problems: reasons, each as a sentence for a person."""
        self._move("refused")
        self._refusals, self._urgent = tuple(map(self._outgoing, problems)), True

    def on_ran(self, now: float, compute: Compute, outputs: dict[str, Any], numbers: Numbers, seconds: float) -> None:
        """The op is done. outputs: its values by name; those of `compute.into` are in the host's refs already. seconds: its duration."""
        self.figures.ops -= 1
        if not self._advanced:
            number = self._hosted.rounds().get(compute.task, 0)
            if self._worked.setdefault(compute.task, number) != number:
                self._advanced = self._urgent = True
        if EPSILON_SPENT in numbers and compute.op == "train":
            self._epsilon_spent, self._urgent = numbers[EPSILON_SPENT], True
        self._take_warnings()
        row = self._rows.get(compute.op)
        self.figures.ran(compute, row, seconds, numbers)
        self._hosted.on_ran(now, compute, outputs, hosting.disclosed_numbers(numbers, row, self.setup), seconds)

    def on_failed(self, now: float, compute: Compute, why: str) -> None:
        """The op raised an error. why: its text, for a person."""
        self.figures.ops -= 1
        self._hosted.on_failed(now, compute, self._outgoing(why))

    def on_withdrawn(self, compute: Compute) -> None:
        """The op had not begun, and will not run."""
        self.figures.ops -= 1
        self._hosted.on_withdrawn(compute)

    def on_saved(self, now: float, persist: Persist, seconds: float) -> None:
        """The Save is durable. seconds: the time of its write."""
        self._saving.ended()
        self.figures.saved(persist.record, seconds)
        if not (persist.replica or persist.again or self._advanced):
            self._advanced = self._urgent = True
        self._hosted.on_persisted(now, persist.record, persist.replica)

    def on_save_refused(self, now: float, why: str) -> None:
        """The disk did not take the Save; it is offered again. why: the text of the OSError."""
        self._saving.refused(now, why)
        self._urgent = True

    def on_save_unfit(self, now: float, persist: Persist, why: str) -> None:
        """Something is wrong with the Save itself, so that it is never written. why: for a person."""
        self._saving.ended()
        self._effects.append(Note(f"checkpoint cannot be written task={persist.record.task} label={persist.record.label} why={why}", warning=True))
        self._hosted.on_unfit(now, persist.record, persist.replica, why)

    def on_timer(self, now: float) -> None:
        """Call when `next_timer()` is reached (or at any other time)."""
        self._saving.on_timer(now)
        host = self.host
        if host is not None and (at := host.next_timer()) is not None and now >= at:
            host.on_timer(now)
            self._collect()
        if now >= self._next_report():
            self._report(now)

    # -- in: the bus -----------------------------------------------------------------------

    def on_link(self, stats: LinkStats, cap_bytes_per_s: float | None = None) -> None:
        """The bus has measured its link anew. cap_bytes_per_s: the bus's limit, if it has one."""
        self._hosted.endpoint.set_link(LinkRates.of(stats.up_bytes_per_s, stats.down_bytes_per_s, stats.rtt_s, cap_bytes_per_s))

    def on_bus(self, now: float, event: BusEvent) -> None:
        match event:
            case Received(topic, payload, retained):
                self._receive(now, topic, payload, retained)
            case Connected(max_payload, refused):
                self._denied, self._urgent = refused, self._urgent or bool(refused)
                self._connected(now, max_payload)
            case Denied(filters):
                self._denied, self._urgent = (*self._denied, *filters), True
            case Disconnected(why):
                self._effects.append(Note(f"broker connection lost why={why}", warning=True))
                self._unreached, self._urgent = why, self._urgent or self.phase == "connecting"
                self._hosted.on_disconnected(now)

    def _connected(self, now: float, max_payload: int) -> None:
        host, self._max_payload = self._hosted, max_payload
        self._fit(host)
        host.on_connected(now)
        self._unreached = None
        if self.phase == "connecting":
            self._urgent = True
            self._effects.append(Note(f"ready job={self.setup.job}"))
        self._move("connected")

    def _receive(self, now: float, topic: str, payload: bytes, retained: bool) -> None:
        try:
            route = topics.parse(topic)
        except WireError as error:
            self.figures.add(f"rejected_{error.reason}_total", 1)
            return
        plane = hosting.plane_of(route, self._hosted, self.setup.tier)
        self.received[plane] += len(payload)
        self.figures.add(f"received_messages_{plane}", 1)
        try:
            if self._door is not None and route.kind == self._door.kind:
                self._door.on_request(now, route.sender, payload, retained)
            elif self._door is not None and route.kind == self._door.feedback_kind:
                self._door.on_feedback(route.sender, payload, retained)
            else:
                self._effects += hosting.blame(self._hosted, route.sender, self._hosted.on_frame(now, route, payload))
        except Exception as error:  # whatever a frame does, it does not end the worker
            self._fault(f"a frame of {route.sender}", error)

    # -- inside ----------------------------------------------------------------------------

    @property
    def _hosted(self) -> Host:
        assert self.host is not None, f"no host in phase {self.phase}"
        return self.host

    def _outgoing(self, error: str) -> str:
        """Return the form of an error that may leave the node, and keep the full text here if that is another."""
        assert self.desired is not None
        if (text := self._error_filter.outgoing(error, self.desired, self._table_trust.keys)) != error:
            self._effects.append(Withhold(str(error)))
        return text

    def _take_warnings(self) -> None:
        """Take over the backend's new warnings. In a private job, even the presence of one that has no public form may reveal a row."""
        assert self.desired is not None
        assert self._prepared is not None
        for text in hosting.warnings_of(self._prepared.backend, self.setup, self.desired):
            if text not in self._warnings:
                secret = is_private(self.desired, self.setup.privacy_budgets) and as_problem(text).public == WITHHELD
                self._warnings[text] = None if secret else self._outgoing(text)
                self._urgent |= not secret

    def _move(self, event: str) -> None:
        self.phase = PHASES[self.phase, event]

    def _fit(self, host: Host) -> None:
        """Send frames no longer than all brokers on the way are known to take."""
        assert self.desired is not None
        limits, longest = host.endpoint.limits, smallest(self._max_payload, self.desired.payload_bytes)
        if self._door is not None:
            self._door.follow(self.desired.devices, longest)
        fitting = limits.within(smallest(self.setup.chunk_bytes, longest))
        if fitting != limits:
            host.endpoint.set_limits(fitting)

    def _place(self, now: float, host: Host) -> None:
        assert self.desired is not None
        if self._door is None and self.desired.deployment is not None and not self.desired.deployment.segment:
            from fog_agent.worker.devices.gateway import DeviceDoor

            self._door = DeviceDoor(self.setup, self.desired.deployment.model, host, self._emit)
            self._effects.append(Subscribe(self._door.filters))
        self._fit(host)
        self._effects.append(Reslot(self.desired))
        host.on_placement(now, self.desired if self._named else alone(self.desired, self.setup.node, self.setup.incarnation))
        self._urgent = True

    def _collect(self) -> None:
        """Take over the effects of the host."""
        if self.host is None:
            return
        self._usage_counter.enter(self.host.round, self.desired.history_seen if self.desired else 0)
        for effect in self.host.take():
            match effect:
                case Listen(casts):
                    self._listen(self.host, casts)
                case Raised(where, error):
                    self._fault(where, error)
                case Changed(urgent):
                    self._urgent |= urgent
                case Persist():
                    self._saving.add(effect)
                case Respond() if effect.ticket < 0 and self._door is not None:
                    self._door.on_respond(effect)
                case _:
                    self._emit(effect)
        if (persist := self._saving.following(self.host.needs)) is not None:
            self._effects.append(persist)

    def _emit(self, effect: Effect) -> None:
        if isinstance(effect, PublishFrame):
            self.sent[effect.plane] += len(effect.payload)
            self._usage_counter.on_sent(len(effect.payload))
            self.figures.sent(effect)
        elif isinstance(effect, Compute):
            self.figures.ops += 1
            self._usage_counter.on_op()
        self._effects.append(effect)

    def _fault(self, where: str, error: Exception) -> None:
        """An error of this program cost no more than `where`. The log has the 1st, 2nd, 4th, 8th …"""
        self._faults += 1
        self.figures.add("rejected_fault_total", 1)
        if self._faults & (self._faults - 1) == 0:
            self._effects.append(Trace(f"error {self._faults} of this worker, in {where}", error))

    def _listen(self, host: Host, casts: tuple[tuple[str, str], ...]) -> None:
        fleet, me = self.setup.fleet, host.me
        wanted = tuple(filter_ for role, sender in casts for filter_ in topics.cast_filters(fleet, me.site, host.job, role, me.kind, sender))
        if gone := tuple(filter_ for filter_ in self._listening if filter_ not in wanted):
            self._effects.append(Unsubscribe(gone))
            self._denied = tuple(filter_ for filter_ in self._denied if filter_ not in gone)
        if new := tuple(filter_ for filter_ in wanted if filter_ not in self._listening):
            self._effects.append(Subscribe(new))
        self._listening = wanted

    # -- reports ---------------------------------------------------------------------------

    def _next_report(self) -> float:
        return min(self._report_at, self._urgent_at) if self._urgent else self._report_at

    def _report(self, now: float) -> None:
        self._report_at, self._urgent_at = now + REPORT_S, now + LEAST_S
        urgent, self._urgent = self._urgent, False
        host, prepared, backend = self.host, self._prepared, self._prepared.backend if self._prepared else None
        classes = backend.classes if backend else None
        classes = replace(classes, notes=()) if classes is not None and self._live else classes
        counters, gauges = self.figures.report(host, self._door.counters if self._door else {})
        waited_s, retry_s = self._saving.waits(now)
        state = WorkerState(
            job=self.setup.job,
            incarnation=self.setup.incarnation,
            phase=self.phase,
            view=host.view if host else 0,
            problems=self.problems,
            tasks=host.task_states(now) if host else (),
            replicas=host.replica_states() if host else (),
            sent=Planes(**self.sent),
            received=Planes(**self.received),
            ideal_bytes=host.mail.ideal_bytes if host else 0,
            usage=self._usage_counter.report(),
            counters=counters,
            gauges=gauges | (prepared.speed if prepared else {}),
            waited_s=waited_s,
            retry_s=retry_s,
            classes=classes,
            examples=self._table_trust.sealed(hosting.disclosed(backend.examples, self.setup, self.desired)) if backend and not self._live else None,
            blocks=backend.blocks if backend else (),
            weights=backend.weights if backend else "",
            layout=backend.layout if backend else "",
            frozen=prepared.frozen if prepared else UNSET,
            error_details=self._error_filter.parcel,
            advanced=self._advanced or (host is not None and host.offering.settled),
            challenge=self._table_trust.challenge,
            epsilon_spent=self._epsilon_spent,
            dp_noise=prepared.dp_noise if prepared else UNSET,
            warnings=tuple(filter(None, self._warnings.values())) or UNSET,
        )
        self._effects.append(State(state, urgent))

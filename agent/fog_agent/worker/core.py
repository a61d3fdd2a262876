"""The state machine of a worker. It makes all decisions and does no I/O.

The node's daemon, its agent, starts the worker and relays between it and the coordinator. A shell drives the state
machine and does the I/O: `threads.py` on a real node, or the simulator in virtual time. The shell calls an `on_…`
handler, then performs the effects from `take()` in order until there are none. It also calls `on_timer` when the time
from `next_timer()` is reached.

These terms recur in this package:

- The *desired job* (DesiredJob) is the coordinator's description of a job, including the placement of its tasks.
  Messages for users call it the job's table.
- The *host* (Host) is the runtime that runs this node's *tasks*, the job's participants, such as a trainer.
- An *op* is a named tensor computation, such as `train`. A task requests it with a Compute effect, and the job's
  *backend* runs it.
- An *incarnation* is a number that tells a worker process from earlier workers of the same job on this node.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from fog_agent.shared.pipe_frames import StateReport, WorkerSetup
from fog_agent.shared.policy import is_private
from fog_agent.worker import hosting
from fog_agent.worker.checkpoint_queue import CheckpointQueue
from fog_agent.worker.counters import UsageCounter, WorkerMetrics
from fog_agent.worker.desired_job_verifier import DesiredJobVerifier, ReadKeys
from fog_agent.worker.effects import (
    AssignSlots,
    Connect,
    Effect,
    LogException,
    LogMessage,
    PrepareBackend,
    RecordWithheldError,
    Subscribe,
    Unsubscribe,
)
from fog_agent.worker.error_filter import ErrorFilter
from fog_agent.worker.hosting import PreparedJob
from fog_agent.worker.ticks import next_tick
from fog_common.bus.base import BusEvent, Connected, Disconnected, LinkStats, Received, SubscriptionDenied
from fog_common.disclosure import WITHHELD_TEXT, as_problem, problem_of
from fog_common.energy.model import EnergyBreakdown
from fog_common.errors import FogError, WireError
from fog_common.runtime.effects import Compute, LogError, Persist, ReportChanged, SubscribeBroadcasts
from fog_common.runtime.host.host import Host
from fog_common.runtime.host.stepping import RunAtOnce
from fog_common.runtime.machine import Metrics
from fog_common.runtime.serving_events import Respond
from fog_common.transfer.frame_sizes import LinkRates
from fog_common.transfer.messages import PublishFrame
from fog_common.wire import topics
from fog_common.wire.byte_counters import BytesByPlane
from fog_common.wire.control.fragments import min_known_limit
from fog_common.wire.control.messages import DesiredJob, WorkerState
from fog_common.wire.data.notes import NOTE_PREFIX
from fog_common.wire.security.privacy import EPSILON_SPENT
from fog_learning.core.op import Op, no_step
from fog_learning.core.registry import method_of
from fog_learning.privacy.secrets import NodeSecrets

if TYPE_CHECKING:
    from fog_agent.worker.devices.gateway import DeviceGateway
    from fog_common.wire.data.inputs import ExampleSummary
    from fog_learning.core.backend import Backend


def standalone_desired_job(desired: DesiredJob, node: str, incarnation: int) -> DesiredJob:
    """Return the desired job under which a new worker serves until the coordinator has acknowledged it (ADR 54).

    Waiting for that would take for ever if the coordinator is down. In the result, this worker runs the task that takes
    the node's requests. No other task counts as running (their incarnation is 0), because other nodes would reject this
    worker's messages. The candidate version of a rollout (`standby`) is left out, since it answers no requests and may
    be what crashed the previous worker. When the real placement arrives, the task continues without interruption.

    Training jobs, which have no `deployment`, are returned unchanged. So are serving jobs in which this node is only a
    helper, which takes no requests but computes a part of the model for other nodes.
    """
    if (deployment := desired.entry_deployment) is None:
        return desired
    peers = tuple(
        replace(peer, incarnation=incarnation if peer.node == node else 0) for peer in desired.placement.tasks
    )
    # With `falls_back`, `standby` answers if the active version cannot be loaded, so it stays. `shadow` would send it
    # copies of the requests, to compare answers.
    if not deployment.falls_back:
        deployment = replace(deployment, standby=None, shadow=False)
    return replace(desired, placement=replace(desired.placement, tasks=peers), deployment=deployment)


REPORT_INTERVAL_S: Final = 2.0
"""The seconds between two reports to the agent when nothing urgent has changed."""
WATCHING_REPORT_INTERVAL_S: Final = 10.0
"""The same for a job with sensors outside a rollout. It reports a change of their state within `SOON_S`."""
SOON_S: Final = 0.5
MIN_REPORT_INTERVAL_S: Final = 0.05
"""The minimum seconds between two urgent reports. The agent does not forward them more often than this."""
PHASE_TRANSITIONS: Final = {
    ("starting", "assigned"): "preparing",
    ("starting", "doubted"): "refused",
    ("refused", "assigned"): "preparing",
    ("preparing", "prepared"): "connecting",
    ("preparing", "refused"): "refused",
    ("connecting", "connected"): "ready",
    ("ready", "connected"): "ready",
}
"""The next phase, by phase and event. The event "doubted" means that a desired job failed verification."""


class WorkerCore:
    """Runs one job on one node: opens its host, routes events to it, and reports its state to the agent.

    The core holds the last verified desired job, the host, the queue of checkpoints to write, and the counters for
    reports. Every report includes the phase:

    - `starting`: The process has no job yet. A desired job leads to `preparing`, or to `refused` if it fails
      verification (see DesiredJobVerifier).
    - `preparing`: The shell builds the backend and runs the preflight check of data, code and resources. Success leads
      to `connecting`, and any problem to `refused`. A desired job that arrives meanwhile replaces the earlier one.
    - `refused`: The node cannot run the job. Each new desired job leads back to `preparing`, because the node may have
      been repaired.
    - `connecting`: The host exists, and its tasks wait for the connection to the broker.
    - `ready`: The worker has connected. It stays in this phase if the connection is lost and comes back.

    These invariants hold:

    - The host exists exactly in `connecting` and `ready`. From then on, a desired job is passed to it as a new
      placement.
    - A desired job that fails verification is never acted on. After `starting`, it does not change the phase either.
    - At most one checkpoint is being written at a time (see CheckpointQueue).
    - Errors of the preflight check and of ops pass through ErrorFilter before a task or the agent sees them.
    - A report goes out every REPORT_INTERVAL_S, or MIN_REPORT_INTERVAL_S after the last one if something urgent has
      changed.

    The core stores nothing of its own. After a crash, a new worker begins in `starting`, and its host finds the tasks'
    checkpoints on disk.

    All times are in seconds of one monotonic clock, which the shell passes as `now`.
    """

    def __init__(
        self,
        setup: WorkerSetup,
        now: float,
        joules: Callable[[], EnergyBreakdown] = EnergyBreakdown,
        read_keys: ReadKeys | None = None,
        wall_clock: Callable[[], str] = str,
    ) -> None:
        """Create a core in the phase `starting`.

        `joules` returns the modelled energy that this process has used so far. `read_keys` reads the node's private
        keys and certificate, and is None on a node that has none. `wall_clock` returns the time in ISO 8601, which
        are only written into flat answers. In the simulator it stays at 0.
        """
        self.setup = setup
        self._wall_clock = wall_clock
        self._verifier = DesiredJobVerifier(setup, read_keys)
        self._usage_counter = UsageCounter(joules)
        self.phase = "starting"
        self.reads_only_sensors = False
        self.host: Host | None = None
        self.desired: DesiredJob | None = None
        self.sent = dict.fromkeys(("up", "down", "d2d", "cast"), 0)
        """The payload bytes sent, by plane (traffic category): "up" towards the cloud, "down" towards the edge, "d2d"
        (device to device) within a local network, or "cast" for a broadcast.
        """
        self.received = dict.fromkeys(("up", "down", "d2d", "cast"), 0)
        self._is_placed = False
        """Whether the current placement assigns a task to this incarnation of the worker."""
        self._was_ever_placed = False
        """Whether any placement has done so."""
        self._prepared: PreparedJob | None = None
        self._gateway: DeviceGateway | None = None
        """In a serving job, handles the MQTT requests of devices, which are clients that run no agent."""
        self._preflight_problems: tuple[str, ...] = ()
        self._error_filter = ErrorFilter(setup)
        self._warnings: dict[str, str | None] = {}
        """For each warning of the backend, the text that may leave the node, or None if it is withheld."""
        self._notes: tuple[str, ...] = ()
        """The notes on how the data was read, in the form that may leave the node."""
        self._throttle_reason: str | None = None
        self._broker_error: str | None = None
        """The reason why the last attempt to reach the broker failed, or None while connected."""
        self._max_payload = 0
        """The payload limit that the broker announces, in bytes, or 0 if it is unknown."""
        self._denied_filters: tuple[str, ...] = ()
        """The topic filters whose subscription the broker has denied on this connection."""
        self.metrics = WorkerMetrics(setup.metrics)
        self._ops_by_name: dict[str, Op] = {}
        """The ops that the job's method declares."""
        self._has_progressed = False
        """Whether this worker has written a new checkpoint, or has run ops in two rounds of one task."""
        self._first_op_rounds: dict[str, int] = {}
        """For each task, the round in which its first op completed."""
        self._epsilon_spent: float | UnsetType = UNSET
        """The differential-privacy budget that the job has spent on this node."""
        self._internal_error_count = 0
        """The number of unexpected exceptions that ended neither the job nor the process."""
        self._checkpoint_queue = CheckpointQueue()
        self._broadcast_filters: tuple[str, ...] = ()
        self._report_at = now
        self._urgent_report_at = now
        """The next report is due at `_report_at`, or at `_urgent_report_at` after an urgent change."""
        self._report_is_urgent = False
        self._effects: list[Effect] = []

    # -- outputs ---------------------------------------------------------------------------

    def take(self) -> list[Effect]:
        """Remove and return the effects that the shell must perform now, in order."""
        self._collect_host_effects()
        effects, self._effects = self._effects, []
        return effects

    def next_timer(self) -> float:
        """Return the time at which `on_timer` is due."""
        next_at = self._next_report_at()
        for due_at in (self.host.next_timer() if self.host else None, self._checkpoint_queue.retry_at):
            if due_at is not None and due_at < next_at:
                next_at = due_at
        return next_at

    @property
    def problems(self) -> tuple[str, ...]:
        """The job's current problems on this node, each as a sentence for the user."""
        problems = [*self._verifier.problems, *self._preflight_problems]
        if disk_error := self._checkpoint_queue.disk_error:
            problems.append(f"cannot write a checkpoint: {disk_error}; free some space, and the job will continue")
        if self._broker_error and self.phase == "connecting":
            problems.append(f"no connection to the broker: {self._broker_error}")
        if self._denied_filters:
            problems.append(
                f"the broker refuses {self.setup.broker.login_text} the subscription "
                f"{', '.join(self._denied_filters)}; correct its access list"
            )
        if self.host is not None:
            problems.extend(self.host.problems)
        if self._throttle_reason and self.phase == "ready" and self._has_training_task:
            problems.append(self._throttle_reason)
        return tuple(problems)

    @property
    def _has_training_task(self) -> bool:
        """Whether a task here holds a slot, and the job is no serving or export job."""
        job = self.desired
        if job is None or "registry" in job.spec.get("model", {}):  # only those jobs have `model.registry`
            return False
        local_slots, _ = hosting.slots_of(job, self.setup.node)
        return bool(local_slots)

    def is_training(self, compute: Compute) -> bool:
        """Whether this op runs training steps. Any thread may call this."""
        op = self._ops_by_name.get(compute.op)
        return op is not None and op.steps is not no_step and self._has_training_task

    def node_secrets(self, random: Callable[[int], bytes], has_aes: bool) -> NodeSecrets:
        """Return the keys, randomness and limits that this node gives to the ops of a private job.

        `has_aes` says whether this processor has AES instructions. A sealed (end-to-end encrypted) job ignores it and
        follows the cipher in its `grant`, the message with the job's key, which was chosen for all its nodes.
        """
        assert self.desired is not None
        job = self.desired
        if job.grant is not None:
            has_aes = job.grant.cipher == "aes-gcm"
        return NodeSecrets(
            f"{job.job}@{job.submitted_at:.3f}", random, self._verifier.keys, has_aes, self.setup.max_row_share
        )

    # -- events from the agent -------------------------------------------------------------

    def on_assign(self, now: float, desired: DesiredJob) -> None:
        """Handle a new desired job from the coordinator."""
        if not self._verifier.accept(now, desired):
            self.phase = PHASE_TRANSITIONS.get((self.phase, "doubted"), self.phase)
            self._report_is_urgent = True
            return
        desired = self._verifier.unseal_inputs(desired)
        self.desired = desired
        local_tasks = [peer for peer in desired.placement.tasks if peer.node == self.setup.node]
        self.metrics.roles |= {peer.task: peer.role for peer in local_tasks}
        self._is_placed = any(peer.incarnation == self.setup.incarnation for peer in local_tasks)
        self._was_ever_placed |= self._is_placed
        if self.host is not None:
            self._apply_placement(now, self.host)
        elif self.phase != "preparing":
            self._transition("assigned")
            self._effects.append(PrepareBackend(desired))

    def on_stop(self, now: float) -> None:
        """End the open requests and send the last report. The shell then ends the process."""
        if self.host is not None:
            self.host.on_stop(now)
        self._send_report(now)

    def take_unwritten_checkpoints(self) -> list[Persist]:
        """Return the checkpoints to write before the process exits. Call this after `on_stop`.

        Only a job with `checkpoint_every_s` has any, because there a single checkpoint may cover many rounds.
        """
        if self._prepared is not None and self._prepared.job.checkpoint_every_s:
            return self._checkpoint_queue.take_local()
        return []

    # -- events from the shell -------------------------------------------------------------

    def on_prepared(self, now: float, prepared: PreparedJob) -> None:
        """Open the host, now that the backend is built and has passed its preflight check."""
        assert self.desired is not None
        setup = self.setup
        try:
            host = hosting.open_host(setup, self.desired, prepared, self._verifier.sealer)
        except FogError as error:
            self.on_prepare_failed(now, (problem_of(error, reads_rows=False),))
            return
        self._transition("prepared")
        self.host = host
        self._prepared = prepared
        self._preflight_problems = ()
        self._ops_by_name = {op.name: op for op in method_of(prepared.job).ops}
        self._take_notes()
        self._take_warnings()
        self._effects.append(Connect(tuple(topics.inbox_filters(setup.fleet, setup.site, setup.node, host.me.kind))))
        self._apply_placement(now, host)

    def on_request(self, now: float, request_id: int, message: Any, run_at_once: RunAtOnce | None = None) -> None:
        """Handle a local inference request. Its reply is a Respond effect with the same `request_id`."""
        if self.host is None:
            self._effects.append(Respond(request_id, None))
        else:
            self.host.on_request(now, request_id, message, run_at_once=run_at_once)

    def on_feedback_reply(self, device: str, reply: bytes) -> None:
        """Send a device the reply to its feedback, the true labels that the shell got in a SubmitLabels effect."""
        assert self._gateway is not None
        self._gateway.send_reply(device, reply)

    def on_throttle(self, reason: str | None) -> None:
        """Record why training is being slowed down or paused. `reason` is None when it runs at full speed."""
        self._throttle_reason = reason
        self._report_is_urgent = True

    def report_soon(self, now: float) -> None:
        self._report_at = min(self._report_at, now + SOON_S)

    def on_congested(self) -> None:
        """Count a PublishReply that the shell dropped because its connection is congested."""
        self.metrics.add("rejected_congested_total", 1)

    def on_prepare_failed(self, now: float, problems: tuple[str, ...]) -> None:
        """Refuse the job. `problems` are the reasons, each as a sentence for the user."""
        self._transition("refused")
        self._preflight_problems = tuple(map(self._redact_error, problems))
        self._report_is_urgent = True

    def on_op_completed(
        self, now: float, compute: Compute, outputs: dict[str, Any], metrics: Metrics, seconds: float
    ) -> None:
        """Pass the result of an op that took `seconds` to the host.

        `outputs` has the op's values by name. The host has already stored those that `compute.into` names.
        """
        self.metrics.pending_ops -= 1
        if not self._has_progressed:
            round_number = self._opened_host.rounds().get(compute.task, 0)
            if round_number != self._first_op_rounds.setdefault(compute.task, round_number):
                self._has_progressed = self._report_is_urgent = True
        if EPSILON_SPENT in metrics and compute.op == "train":
            self._epsilon_spent = metrics[EPSILON_SPENT]
            self._report_is_urgent = True
        self._take_warnings()
        op = self._ops_by_name.get(compute.op)
        self.metrics.record_op(compute, op, seconds, metrics)
        disclosable_metrics = hosting.disclosable_metrics(metrics, op, self.setup)
        self._opened_host.on_op_completed(now, compute, outputs, disclosable_metrics, seconds)

    def on_op_failed(self, now: float, compute: Compute, reason: str) -> None:
        """Pass an op's error to the host, without the details that may not leave the node."""
        self.metrics.pending_ops -= 1
        if (op := self._ops_by_name.get(compute.op)) and op.family == "infer":
            reason = as_problem(reason).unsealed  # it reaches every client of the batch, and a source's health
        self._opened_host.on_op_failed(now, compute, self._redact_error(reason))

    def on_op_withdrawn(self, compute: Compute) -> None:
        """Record that an op was taken out of the queue before it started."""
        self.metrics.pending_ops -= 1
        self._opened_host.on_op_withdrawn(compute)

    def on_checkpoint_written(self, now: float, persist: Persist, seconds: float) -> None:
        """Record that a checkpoint is durable. Writing it took `seconds`."""
        self._checkpoint_queue.on_write_ended()
        self.metrics.record_checkpoint(persist.record, seconds)
        # A replica is a copy of another node's checkpoint, and a rollback rewrites an earlier one.
        is_new_work = not (persist.replica or persist.is_rewrite)
        if is_new_work and not self._has_progressed:
            self._has_progressed = self._report_is_urgent = True
        self._opened_host.on_persisted(now, persist.record, persist.replica)

    def on_checkpoint_write_failed(self, now: float, reason: str) -> None:
        """Schedule a retry of the checkpoint that the disk refused. `reason` is the text of the OSError."""
        self._checkpoint_queue.on_write_refused(now, reason)
        self._report_is_urgent = True

    def on_checkpoint_invalid(self, now: float, persist: Persist, reason: str) -> None:
        """Give up on a checkpoint that is faulty in itself. `reason` is a message for the user."""
        self._checkpoint_queue.on_write_ended()
        text = f"checkpoint cannot be written task={persist.record.task} label={persist.record.label} why={reason}"
        self._effects.append(LogMessage(text, warning=True))
        self._opened_host.on_unwritable(now, persist.record, persist.replica, reason)

    def on_timer(self, now: float) -> None:
        """Do the work that is due by `now`. It is safe to call this at any time."""
        self._checkpoint_queue.on_timer(now)
        if self.host is not None and (due_at := self.host.next_timer()) is not None and now >= due_at:
            self.host.on_timer(now)
            self._collect_host_effects()
        if now >= self._next_report_at():
            self._send_report(now)

    # -- events from the bus (the MQTT connection) -----------------------------------------

    def on_link(self, stats: LinkStats, cap_bytes_per_s: float | None = None) -> None:
        """Apply a new measurement of the link to the broker. `cap_bytes_per_s` is the bus's rate limit, if any."""
        self._opened_host.endpoint.set_link(
            LinkRates.of(stats.up_bytes_per_s, stats.down_bytes_per_s, stats.rtt_s, cap_bytes_per_s)
        )

    def on_bus(self, now: float, event: BusEvent) -> None:
        match event:
            case Received(topic, payload, retained):
                self._on_received(now, topic, payload, retained)
            case Connected(max_payload, denied_filters):
                self._denied_filters = denied_filters
                if denied_filters:
                    self._report_is_urgent = True
                self._on_connected(now, max_payload)
            case SubscriptionDenied(filters):
                self._denied_filters = (*self._denied_filters, *filters)
                self._report_is_urgent = True
            case Disconnected(reason):
                self._effects.append(LogMessage(f"broker connection lost why={reason}", warning=True))
                self._broker_error = reason
                if self.phase == "connecting":
                    self._report_is_urgent = True
                self._opened_host.on_disconnected(now)

    def _on_connected(self, now: float, max_payload: int) -> None:
        host = self._opened_host
        self._max_payload = max_payload
        self._apply_payload_limits(host)
        host.on_connected(now)
        self._broker_error = None
        if self.phase == "connecting":
            self._report_is_urgent = True
            self._effects.append(LogMessage(f"ready job={self.setup.job}"))
        self._transition("connected")

    def _on_received(self, now: float, topic: str, payload: bytes, retained: bool) -> None:
        try:
            route = topics.parse(topic)
        except WireError as error:
            self.metrics.add(f"rejected_{error.reason}_total", 1)
            return
        host, gateway = self._opened_host, self._gateway
        plane = hosting.plane_of(route, host, self.setup.tier)
        self.received[plane] += len(payload)
        self.metrics.add(f"received_messages_{plane}", 1)
        try:
            if gateway is not None and route.kind in (gateway.kind, gateway.flat_kind):
                gateway.on_request(now, route.sender, payload, retained, route.kind == gateway.flat_kind)
            elif gateway is not None and route.kind == gateway.feedback_kind:
                gateway.on_feedback(route.sender, payload, retained)
            else:
                self._effects += hosting.dropped_frame_warnings(host, route.sender, host.on_frame(now, route, payload))
        except Exception as error:  # no incoming frame may crash the worker
            self._record_internal_error(f"a frame of {route.sender}", error)

    # -- internals -------------------------------------------------------------------------

    @property
    def _opened_host(self) -> Host:
        assert self.host is not None, f"no host in phase {self.phase}"
        return self.host

    def _redact_error(self, error: str) -> str:
        """Return the form of an error that may leave the node, and record the full text locally if it differs."""
        assert self.desired is not None
        text = self._error_filter.redact(error, self.desired, self._verifier.keys)
        if text != error:
            self._effects.append(RecordWithheldError(str(error)))
        return text

    def _take_notes(self) -> None:
        """Collect the backend's notes on the data for the reports, and record locally those that are not sent whole."""
        assert self.desired is not None
        assert self._prepared is not None
        notes = hosting.notes_of(self._prepared.backend, self.setup, self.desired)
        if notes is None:
            return
        self._notes = self._error_filter.redact_notes(notes, self.desired, self._verifier.keys)
        for note in reversed(notes):  # `fog-agent check` lists the newest first
            if note not in self._notes:
                self._effects.append(RecordWithheldError(f"{NOTE_PREFIX}{note}"))

    def _take_warnings(self) -> None:
        """Collect the backend's new warnings for the next report.

        In a private job (one under differential privacy or a privacy budget), a warning that has no form without data
        values is withheld entirely, because even its presence may reveal something about a training sample.
        """
        assert self.desired is not None
        assert self._prepared is not None
        for text in hosting.warnings_of(self._prepared.backend, self.setup, self.desired):
            if text not in self._warnings:
                is_withheld = (
                    is_private(self.desired, self.setup.privacy_budgets) and as_problem(text).public == WITHHELD_TEXT
                )
                if is_withheld:
                    self._warnings[text] = None
                else:
                    self._warnings[text] = self._redact_error(text)
                    self._report_is_urgent = True

    def _transition(self, event: str) -> None:
        self.phase = PHASE_TRANSITIONS[self.phase, event]

    def _apply_payload_limits(self, host: Host) -> None:
        """Limit the size of frames to what all brokers on their path are known to accept."""
        assert self.desired is not None
        limits = host.endpoint.limits
        max_payload_bytes = min_known_limit(self._max_payload, self.desired.max_payload_bytes)
        if self._gateway is not None:
            self._gateway.update_devices(self.desired.devices, max_payload_bytes)
        new_limits = limits.for_max_payload(min_known_limit(self.setup.chunk_bytes, max_payload_bytes))
        if new_limits != limits:
            host.endpoint.set_limits(new_limits)

    def _apply_placement(self, now: float, host: Host) -> None:
        desired = self.desired
        assert desired is not None
        if self._gateway is None and (deployment := desired.entry_deployment):
            from fog_agent.worker.devices.gateway import DeviceGateway

            self._gateway = DeviceGateway(self.setup, deployment.model, host, self._emit, self._wall_clock)
            self._effects.append(Subscribe(self._gateway.filters))
        self._apply_payload_limits(host)
        self._effects.append(AssignSlots(desired))
        if not self._was_ever_placed:
            desired = standalone_desired_job(desired, self.setup.node, self.setup.incarnation)
        host.on_placement(now, desired)
        self._report_is_urgent = True

    def _collect_host_effects(self) -> None:
        """Take the host's effects, handle those that concern the core, and queue the rest for the shell."""
        if self.host is None:
            return
        self._usage_counter.enter_round(self.host.round, self.desired.stored_rounds if self.desired else 0)
        for effect in self.host.take_effects():
            match effect:
                case SubscribeBroadcasts(broadcasts):
                    self._subscribe_broadcasts(self.host, broadcasts)
                case LogError(where, error):
                    self._record_internal_error(where, error)
                case ReportChanged(urgent):
                    self._report_is_urgent |= urgent
                case Persist():
                    self._checkpoint_queue.add(effect)
                # The requests of devices have negative ids.
                case Respond() if effect.request_id < 0 and self._gateway is not None:
                    self._gateway.on_respond(effect)
                case _:
                    self._emit(effect)
        if (persist := self._checkpoint_queue.start_next(self.host.should_persist)) is not None:
            self._effects.append(persist)

    def _emit(self, effect: Effect) -> None:
        if isinstance(effect, PublishFrame):
            self.sent[effect.plane] += len(effect.payload)
            self._usage_counter.on_sent(len(effect.payload))
            self.metrics.record_sent(effect)
        elif isinstance(effect, Compute):
            self.metrics.pending_ops += 1
            self._usage_counter.on_op()
        self._effects.append(effect)

    def _record_internal_error(self, where: str, error: Exception) -> None:
        """Count an unexpected exception that affected only `where`, and log the 1st, 2nd, 4th, 8th and so on."""
        self._internal_error_count += 1
        self.metrics.add("rejected_fault_total", 1)
        if self._internal_error_count.bit_count() == 1:
            self._effects.append(LogException(f"error {self._internal_error_count} of this worker, in {where}", error))

    def _subscribe_broadcasts(self, host: Host, broadcasts: tuple[tuple[str, str], ...]) -> None:
        filters = tuple(
            filter_
            for role, sender in broadcasts
            for filter_ in topics.broadcast_filters(
                self.setup.fleet, host.me.site, host.job, role, host.me.kind, sender
            )
        )
        if removed := tuple(filter_ for filter_ in self._broadcast_filters if filter_ not in filters):
            self._effects.append(Unsubscribe(removed))
            self._denied_filters = tuple(filter_ for filter_ in self._denied_filters if filter_ not in removed)
        if added := tuple(filter_ for filter_ in filters if filter_ not in self._broadcast_filters):
            self._effects.append(Subscribe(added))
        self._broadcast_filters = filters

    # -- reports ---------------------------------------------------------------------------

    def _next_report_at(self) -> float:
        return min(self._report_at, self._urgent_report_at) if self._report_is_urgent else self._report_at

    @property
    def _only_watches(self) -> bool:
        deployment = self.desired and self.desired.deployment
        if not (deployment and self.reads_only_sensors and self.phase == "ready"):
            return False
        return not (deployment.shadow or deployment.compare_on_labels or deployment.active.split)

    def _send_report(self, now: float) -> None:
        self._report_at = next_tick(now, WATCHING_REPORT_INTERVAL_S) if self._only_watches else now + REPORT_INTERVAL_S
        self._urgent_report_at = now + MIN_REPORT_INTERVAL_S
        host = self.host
        prepared = self._prepared
        backend = prepared.backend if prepared else None
        classes = backend.classes if backend else None  # the class labels in this node's data
        if classes is not None:
            classes = replace(classes, notes=() if self._is_placed else self._notes)  # sent only until a task runs
        counters, gauges = self.metrics.report(host, self._gateway.counters if self._gateway else {})
        # The seconds since checkpoint writes began to fail, and until the next attempt.
        waited_s, retry_s = self._checkpoint_queue.retry_status(now)
        state = WorkerState(
            job=self.setup.job,
            incarnation=self.setup.incarnation,
            phase=self.phase,
            view=host.view if host else 0,  # the version number of the placement in use
            problems=self.problems,
            tasks=host.task_states(now) if host else (),
            replicas=host.replica_states() if host else (),
            sent=BytesByPlane(**self.sent),
            received=BytesByPlane(**self.received),
            ideal_bytes=host.outbox.ideal_bytes if host else 0,  # tensors only, without headers and retransmissions
            usage=self._usage_counter.report(),
            counters=counters,
            gauges=gauges | (prepared.speed_gauges if prepared else {}),
            waited_s=waited_s,
            retry_s=retry_s,
            classes=classes,
            examples=self._examples_to_report(backend),
            blocks=backend.blocks if backend else (),  # the top-level layers of a custom model
            weights_digest=backend.weights if backend else "",
            layout=backend.layout if backend else "",  # a digest of the tensors' names, types and shapes
            frozen_digest=prepared.frozen if prepared else UNSET,
            error_details=self._error_filter.sealed_envelope,
            made_progress=self._has_progressed or (host is not None and host.served_versions.loading_finished),
            challenge=self._verifier.challenge,  # a nonce that the coordinator must repeat when it sends the job's key
            epsilon_spent=self._epsilon_spent,
            dp_noise=prepared.dp_noise if prepared else UNSET,
            warnings=tuple(filter(None, self._warnings.values())) or UNSET,
        )
        self._effects.append(StateReport(state, self._report_is_urgent))
        self._report_is_urgent = False

    def _examples_to_report(self, backend: Backend | None) -> ExampleSummary | None:
        """Return the summary of the node's training data, which is reported only until a task is placed here."""
        if not backend or self._is_placed:
            return None
        return self._verifier.seal_examples(hosting.disclosable_examples(backend.examples, self.setup, self.desired))

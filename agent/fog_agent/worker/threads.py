"""The I/O side of a worker on a real node.

WorkerCore, a state machine without I/O, makes the decisions and returns effects, which are requests for I/O. This
module performs them with its threads, its broker connection and the backend, which runs the ops.

    python -m fog_agent.worker --fd N

N is a socket to the daemon, the main process of the node's agent, and the worker exits when it closes. The daemon sends
the coordinator's description of the job (DesiredJob) over it, and receives the worker's reports.

There is one thread each for the bus (the MQTT connection), for ops, for the disk and for reading the daemon's frames.
The first three pass their events to the core themselves, under one lock, and then perform its effects (ADR 26). The
main thread does the same for timers and for the daemon's frames. A serving worker handles each request on the thread
that received it, and may run short ops there too (fog_agent.worker.op_threads).
"""

from __future__ import annotations

import contextlib
import fcntl
import io
import logging
import os
import queue
import resource
import socket
import sys
import threading
import time
from collections.abc import Callable
from functools import partial
from math import inf
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from msgspec import UNSET, Struct
from msgspec.structs import replace

from fog_agent.shared import hardware_probes, pipe, withheld_errors
from fog_agent.shared.alarm_clock import AlarmClock
from fog_agent.shared.pipe_frames import (
    AlarmUpdate,
    Assign,
    LinkLimits,
    OtherWorkers,
    StateReport,
    Stop,
    Throttle,
    WorkerSetup,
)
from fog_agent.shared.state_files import open_lock_file
from fog_agent.worker import hosting
from fog_agent.worker.backend_choice import open_initial_backend, with_providers
from fog_agent.worker.checkpoint_store import (
    CheckpointInvalid,
    CheckpointStore,
    CheckpointThread,
    CheckpointWriteFailed,
    CheckpointWritten,
    measure_checkpoint_seconds,
)
from fog_agent.worker.core import WorkerCore
from fog_agent.worker.effects import (
    AssignSlots,
    Connect,
    LogException,
    LogMessage,
    PrepareBackend,
    PublishReply,
    RecordWithheldError,
    SubmitLabels,
    Subscribe,
    Unsubscribe,
)
from fog_agent.worker.hosting import PreparedJob
from fog_agent.worker.log_lines import ProgressLog
from fog_agent.worker.message_cost import measure_message_seconds
from fog_agent.worker.monitor.feedback import encode_feedback_error
from fog_agent.worker.op_queue import OpErrored, OpSucceeded
from fog_agent.worker.op_threads import MAX_BUS_INLINE_S, InlineRunner, OpExecutor
from fog_agent.worker.pending_requests import NOT_SERVING_REFUSAL, PendingRequests
from fog_agent.worker.personalised_model import store_personalised_model, write_model
from fog_agent.worker.process_share import ProcessShare
from fog_agent.worker.request_errors import HttpError
from fog_agent.worker.timestamps import iso_now
from fog_common import buffers
from fog_common.bus.base import Bus, BusEvent, Connected, Disconnected, LinkStats, OnEvent, Received, SubscriptionDenied
from fog_common.bus.mqtt import MqttBus
from fog_common.disclosure import problem_of, problem_with_type_name
from fog_common.energy.model import EnergyBreakdown
from fog_common.errors import FogError, OpError, TooLarge
from fog_common.files.folder import FolderFileStore
from fog_common.files.spill_to_disk import SpillFolder
from fog_common.identity.config import IdentityConfig
from fog_common.identity.interfaces import IdentityKeys
from fog_common.runtime.effects import Compute, Persist, WithdrawCompute
from fog_common.runtime.host.host import Host
from fog_common.runtime.machine import OpCompleted
from fog_common.runtime.personalised_models import KEEP_MODEL_OP
from fog_common.runtime.serving_events import RequestReceived, Respond, ServedVersions
from fog_common.system import child_process
from fog_common.system.heap import keep_freed_memory, release_library_pages, release_spare_buffer, return_freed_memory
from fog_common.system.inbox import get_within
from fog_common.system.logs import log_to_stderr
from fog_common.system.memory import available_bytes, set_memory_limit
from fog_common.system.threads import start_thread
from fog_common.transfer.messages import PublishFrame
from fog_common.wire import topics
from fog_common.wire.byte_counters import DISK_WRITTEN_COUNTER
from fog_common.wire.control.link_report import LINK_RECEIVED_COUNTER, LINK_SENT_COUNTER, TransferState
from fog_common.wire.control.messages import DesiredJob, WorkerState
from fog_common.wire.data.examples import ExampleAnswer, ExampleQuery
from fog_common.wire.serving.alarms import SignedSettings
from fog_common.wire.serving.deployment import Deployment
from fog_learning.core.backend import Backend
from fog_learning.core.registry import METHODS, method_of, plan_of
from fog_learning.serving.inference.messages import InferReply, InferRequest
from fog_learning.training.throttling import TrainingThrottle
from fog_learning.validation.job_reader import job_from

if TYPE_CHECKING:
    from concurrent.futures import Future

    from fog_agent.worker.alarms.service import AlarmService
    from fog_agent.worker.events.feeds import Feeds
    from fog_agent.worker.http.startup import HttpFrontend
    from fog_agent.worker.labelling.service import LabellingService
    from fog_agent.worker.monitor.monitor import Monitor
    from fog_learning.privacy.guard import PrivacyGuard


def measure_speed_gauges(
    setup: WorkerSetup, backend: Backend, folder: Path, connect: Callable[[OnEvent], Bus]
) -> dict[str, float]:
    """Measure this node's speed, and return it as the gauges by which the coordinator places tasks.

    They cover a benchmark op, scaled by the node's duty cycle and CPU quota, one message and one checkpoint. The result
    is empty if the backend does not measure its speed.
    """
    full_speed = backend.speed()
    quota = hardware_probes.cpu_quota()
    if full_speed is None:
        return {}
    cpu_share = setup.duty * min(1.0, quota or 1.0)
    probe_topic = topics.message_cost_probe(setup.fleet, setup.site, setup.node, setup.job)
    speed = replace(
        full_speed.with_cpu_share(cpu_share),
        message_s=measure_message_seconds(connect, probe_topic),
        save_s=measure_checkpoint_seconds(folder),
    )
    with contextlib.suppress(OSError):
        hardware_probes.save_speed(Path(setup.state_dir), speed)
    return speed.gauges()


log = logging.getLogger(__name__)

TRIM_ABOVE_SHARE: Final = 0.9
RSS_READ_INTERVAL_S: Final = 1.0
"""The minimum seconds between two reads of the resident memory.

Short rounds cause frequent reports, and this read is the most expensive part of a report.
"""
OPEN_FILES_LIMIT: Final = 16_384
MAX_INLINE_FLUSH_BYTES: Final = 16 << 10
"""MQTT messages up to this total size are sent by the thread that made them, which is faster than waking the bus."""
CONGESTED_BYTES: Final = 4_000_000
"""While more than this many bytes are queued for the broker, replies to devices are dropped."""


class DaemonGone(Struct, frozen=True):
    """The socket to the daemon has closed."""


class SourceChanged(Struct, frozen=True):
    """The state of a source or of one of its machines has changed."""


class FeedbackReply(Struct, frozen=True):
    """The reply to a device that has sent true labels for its earlier requests."""

    device: str
    reply: bytes


class Worker:
    """One job's worker. It passes events to WorkerCore, and performs the effects that come back.

    Only the thread that holds `_core_lock` may step the core. If a step raises on any thread, the worker accepts no
    more events, refuses its open requests, and raises the error again from `run`.
    """

    def __init__(self, sock: socket.socket, setup: WorkerSetup, share: ProcessShare | None = None) -> None:
        self._share = share or ProcessShare()
        self._progress_log = ProgressLog()
        read_keys = None if setup.identity is None else partial(_read_keys, setup.identity)
        self.core = WorkerCore(setup, time.monotonic(), self._joules, read_keys, iso_now)
        self._sock = sock
        self._setup = setup
        self._inbox: queue.SimpleQueue[Any] = queue.SimpleQueue()
        """The main thread's queue: frames from the daemon, replies of the monitor and errors of other threads.

        None wakes the main thread when the core's timer has moved to an earlier time.
        """
        self._core_lock = threading.Lock()
        """Held by the thread that is using the core."""
        self._wakes_at = 0.0
        """The time until which the main thread sleeps."""
        self._op_executor = OpExecutor(self._run_op, self.handle)
        self._files = FolderFileStore.in_state_dir(Path(setup.state_dir))
        self._pending_requests = PendingRequests()
        self._last_trimmed_versions = ServedVersions()
        """The served versions at the time when freed memory was last returned to the operating system."""
        self._cached_rss = (0.0, -inf)
        """The resident memory in bytes, and the time when it was read."""
        self._bus: MqttBus | None = None
        self._link_stats: LinkStats | None = None
        """The last link measurement that was passed to the core."""
        self._link_limits = LinkLimits()
        self._probe_buses: list[MqttBus] = []
        """The connections that were used to measure the cost of a message. Their bytes are reported too."""
        self._prepared: PreparedJob | None = None
        self._checkpoint_thread: CheckpointThread | None = None
        self._spill_folder: SpillFolder | None = None
        """Holds large incoming values, such as updates, on disk when they should not stay in memory."""
        self._http: HttpFrontend | None = None
        self._feeds: Feeds | None = None
        """In a serving job with sources, passes their frames and readings to the model, and publishes its answers."""
        self._versions_of_feeds = ServedVersions()
        self._alarms: AlarmService | None = None
        self._labelling: LabellingService | None = None
        self._privacy_guard: PrivacyGuard | None = None
        """Wraps the backend of a job with privacy settings, and enforces them on its ops."""
        self._ended = threading.Event()
        self._throttle = TrainingThrottle()
        """Pauses training when the daemon says so. This comes on top of `setup.duty`, the fixed limit for all ops."""
        self.monitor: Monitor | None = None
        """In a serving job, measures drift, and stores sampled requests and their labels."""

    # -- event loop ------------------------------------------------------------------------

    def run(self) -> int:
        """Run until the daemon sends Stop or is gone. Return 0, or 3 if another worker holds the job's folder."""
        start_thread("pipe", self._read_pipe)
        try:
            self._store = CheckpointStore(self._setup.state_dir, self._setup.job)
            lock = _lock_file(self._store.folder / "lock")
        except BlockingIOError:
            log.error("another worker of this job holds its folder job=%s", self._setup.job)
            return 3
        with lock:
            while True:
                item = self._next_item()
                if isinstance(item, DaemonGone | Stop):
                    break
                if isinstance(item, Exception):
                    if self._share.is_shared:  # its ports and connections would outlive it
                        self._shut_down()
                    raise item
                self.handle(item)
            with self._core_lock:
                self._ended.set()
                if isinstance(item, Stop):
                    self.core.on_stop(time.monotonic())
                    self._perform_effects()
                self._pending_requests.refuse_all()
            self._shut_down()
        return 0

    def _next_item(self) -> Any:
        """Wait for the next item in the inbox. Return None when the core's timer is due."""
        with self._core_lock:
            self._wakes_at = self.core.next_timer()
        try:
            return get_within(self._inbox, self._wakes_at - time.monotonic())
        except queue.Empty:
            return None

    def handle(self, item: Any, inline_runner: InlineRunner | None = None) -> None:
        """Pass an item to the core, and perform the resulting effects.

        An item of None means that only time has passed. Any thread may call this. An error ends the worker.
        """
        with self._core_lock:
            if not self._ended.is_set():
                self._step_or_stop(item, inline_runner)

    def _on_bus(self, event: BusEvent) -> None:
        """Handle an event on the bus's thread.

        In a serving job, this thread may run one short op after each read. It runs no follow-up ops, or it might never
        get back to reading.
        """
        inline_runner: InlineRunner | None = None
        if isinstance(event, Received) and self.served_versions.model:
            inline_runner = InlineRunner(
                self._connection.state.call_after_read, MAX_BUS_INLINE_S, runs_follow_up_ops=False
            )
        self.handle(event, inline_runner)

    def submit_request(
        self,
        request: InferRequest,
        on_reply: Callable[[InferReply], None],
        inline_runner: InlineRunner | None = None,
    ) -> None:
        """Hand a request to the serving task. See `InferenceWorker.submit_request`."""
        with self._core_lock:
            if self._ended.is_set():
                on_reply(NOT_SERVING_REFUSAL)
            else:
                request_id = self._pending_requests.register(on_reply)
                self._step_or_stop(RequestReceived(request_id, request), inline_runner)

    @property
    def served_versions(self) -> ServedVersions:
        return ServedVersions() if self.core.host is None else self.core.host.served_versions

    def _step_or_stop(self, item: Any, inline_runner: InlineRunner | None) -> None:
        try:
            self._step(item, inline_runner)
        except Exception as error:
            self._ended.set()
            self._inbox.put(error)
            self._pending_requests.refuse_all()

    def _step(self, item: Any, inline_runner: InlineRunner | None) -> None:
        now = time.monotonic()
        core = self.core
        if self._bus is not None and (link := self._bus.stats) is not self._link_stats:
            self._link_stats = link
            core.on_link(link, self._max_bytes_per_s)
        match item:
            case RequestReceived(request_id, message):
                at_once = inline_runner is not None and inline_runner.at_once
                core.on_request(now, request_id, message, self._run_at_once if at_once else None)
            case Received() | Connected() | SubscriptionDenied() | Disconnected():
                core.on_bus(now, item)
            case Assign(desired):
                self._share.expected_bytes = desired.memory_bytes
                core.on_assign(now, desired)
                self._set_machine_roles()
                if self.monitor is not None:
                    self.monitor.wake()
            case Throttle(duty, reason):
                self._throttle.set_duty_cycle(duty)
                core.on_throttle(reason or None)
            case LinkLimits():
                self._link_limits = item
                self._apply_link_limits()
            case ExampleQuery():
                self._submit_example_query(item)
            case SignedSettings() | AlarmClock() if self._alarms is not None:
                self._alarms.submit(item)
            case AlarmClock():
                self._setup = replace(self._setup, alarm_clock=item)
            case SourceChanged():
                core.report_soon(now)
            case OtherWorkers(pids):
                set_memory_limit(self._setup.memory_bytes, pids)
            case FeedbackReply(device, reply):
                core.on_feedback_reply(device, reply)
            case OpSucceeded(compute, outputs, metrics, seconds):
                core.on_op_completed(now, compute, outputs, metrics, seconds)
            case OpErrored(compute, reason):
                core.on_op_failed(now, compute, reason)
            case CheckpointWritten(persist, seconds):
                core.on_checkpoint_written(now, persist, seconds)
            case CheckpointWriteFailed(reason):
                core.on_checkpoint_write_failed(now, reason)
            case CheckpointInvalid(persist, reason):
                core.on_checkpoint_invalid(now, persist, reason)
        self._perform_effects(inline_runner)
        if self._feeds is not None and self.served_versions is not self._versions_of_feeds:
            self._versions_of_feeds = self.served_versions
            self._feeds.wake()
        due_at = core.next_timer()
        now = time.monotonic()
        if due_at <= now:
            core.on_timer(now)
            self._perform_effects()
            due_at = core.next_timer()
        if due_at < self._wakes_at:
            self._wakes_at = due_at
            self._inbox.put(None)

    def _shut_down(self) -> None:
        for service in (self._alarms, self._feeds, self._http, self.monitor, self._labelling, self._op_executor):
            if service is not None:
                service.close()
        if self._checkpoint_thread is not None:
            for persist in self.core.take_unwritten_checkpoints():
                self._checkpoint_thread.put(persist)
            # With a checkpoint interval, the last checkpoint may cover many rounds, so it is worth waiting for.
            has_checkpoint_interval = self._prepared is not None and self._prepared.job.checkpoint_every_s > 0
            self._checkpoint_thread.close(wait=has_checkpoint_interval)
        if self._bus is not None:
            self._bus.close()
        # The job's next worker must be the only one to write its files, and no exit ends these threads.
        for part in (self._alarms, self._feeds, self.monitor) if self._share.is_shared else ():
            if part is not None:
                part.join()

    # -- effects ---------------------------------------------------------------------------

    def _perform_effects(self, inline_runner: InlineRunner | None = None) -> None:
        published_bytes = 0
        while effects := self.core.take():
            for effect in effects:
                match effect:
                    case PublishReply() if self._connection.queued_bytes > CONGESTED_BYTES:
                        self.core.on_congested()
                    case PublishFrame(topic, payload, _):
                        # The broker may have a lower limit after a reconnect. A Connected event with it follows.
                        with contextlib.suppress(TooLarge):
                            self._connection.enqueue(topic, payload, copy=False)
                        published_bytes += len(topic) + len(payload)
                    case Compute():
                        self._op_executor.put(effect, inline_runner)
                    case Respond():
                        self._pending_requests.resolve(effect)
                    case SubmitLabels(device, payload):
                        self._submit_labels(device, payload)
                    case WithdrawCompute(serial):
                        if (withdrawn := self._op_executor.withdraw(serial)) is not None:
                            self.core.on_op_withdrawn(withdrawn)
                    case Persist():
                        assert self._checkpoint_thread is not None
                        self._checkpoint_thread.put(effect)
                    case Subscribe(filters):
                        self._connection.subscribe(*filters)
                    case Unsubscribe(filters):
                        self._connection.unsubscribe(*filters)
                    case AssignSlots(desired):  # a slot is one numbered part of the training data
                        assert self._prepared is not None
                        local_slots, slot_count = hosting.slots_of(desired, self._setup.node)
                        # `desired.inputs` describes the model's inputs and outputs.
                        self._prepared.backend.assign(local_slots, slot_count, desired.inputs)
                    case StateReport():
                        self._send_report(effect)
                        for log_message in self._progress_log.messages_for(time.monotonic(), effect.state):
                            _log(log_message)
                    case LogMessage():
                        _log(effect)
                    case RecordWithheldError(text):  # the full text may quote data, so it stays on the node
                        withheld_errors.record(Path(self._setup.state_dir), self._setup.job, text)
                    case LogException(text, error):
                        log.error("%s", text, exc_info=error)
                    case PrepareBackend(desired):
                        self._prepare(desired)
                    case Connect(filters):
                        self._connect(filters)
        if published_bytes:
            # A serving worker sends from this thread at any size, since waking the bus would delay its replies.
            self._connection.flush(inline=published_bytes <= MAX_INLINE_FLUSH_BYTES or bool(self.served_versions.model))

    @property
    def _connection(self) -> MqttBus:
        assert self._bus is not None
        return self._bus

    def _prepare(self, desired: DesiredJob) -> None:
        result: PreparedJob | list[str]
        try:
            result = self._build(desired)
        except FogError as error:  # the job file is invalid, or the backend cannot be opened
            result = [problem_of(error, reads_rows=False)]
        except Exception as error:  # a broken node must report it instead of restarting for ever
            log.exception("preparing the job failed job=%s", desired.job)
            result = [problem_with_type_name(error)]
        now = time.monotonic()
        if isinstance(result, list):
            self.core.on_prepare_failed(now, tuple(result))
        else:
            self.core.on_prepared(now, result)

    def _build(self, desired: DesiredJob) -> PreparedJob | list[str]:
        """Build the job's backend and stores, and run the preflight: the check of data, code and resources.

        Return the built parts, or the problems that the check has found.
        """
        METHODS.allow(self._setup.methods)
        setup = self._setup
        job = job_from(desired.spec, f"job {desired.job}")
        backend = open_initial_backend(setup, job, desired)
        local_roles = {peer.role for peer in desired.placement.tasks if peer.node == setup.node}
        if is_cut := method_of(job).segments is not None:
            release_library_pages()
        if problems := hosting.preflight(job, backend, local_roles):
            return problems
        if job.privacy.is_enabled:
            from fog_common.crypto.aes_support import has_aes
            from fog_common.privacy.ledger import FolderLedgerStore
            from fog_learning.privacy.guard import PrivacyGuard

            local_slots, slot_count = hosting.slots_of(desired, setup.node)
            secrets = self.core.node_secrets(os.urandom, has_aes())
            self._privacy_guard = PrivacyGuard(
                job,
                backend,
                slot_count,
                secrets,
                self._store.log,
                FolderLedgerStore(Path(setup.state_dir)),
                setup.privacy_budgets,
                setup.ledger_names,
            )
            if problems := self._privacy_guard.preflight(local_slots.values()):
                return problems
        self._spill_folder = SpillFolder(
            self._store.folder,
            self._free_memory_bytes,
            prefer_memory=setup.sd_card or job.checkpoint_every_s > 0,  # in both cases, disk writes should be rare
            overflow_bytes=setup.memory_bytes // 2,
            is_frugal=is_cut,
        )
        if is_cut:
            buffers.join_model = self._spill_folder.join
        checkpoints = self._store.load()
        speed = measure_speed_gauges(setup, backend, self._store.folder, self._connect_probe_bus)
        self._prepared = PreparedJob(
            job, backend, self._store, checkpoints, speed, self._spill_folder, self._privacy_guard
        )
        return self._prepared

    def _connect_probe_bus(self, on_event: OnEvent) -> Bus:
        """Create a connection on which the worker sends messages to itself (a "rally"), to measure their cost."""
        client_id = f"{self._setup.node}-{self._setup.job}-rally"
        bus = MqttBus(self._setup.broker, client_id, on_event)
        self._probe_buses.append(bus)
        return bus

    def _connect(self, filters: tuple[str, ...]) -> None:
        """Start the monitor, the HTTP server, the checkpoint thread, the bus and the feeds for the new host."""
        setup, host, desired, prepared = self._setup, self.core.host, self.core.desired, self._prepared
        assert host and desired and prepared
        serving_settings: Any = None
        if deployment := desired.entry_deployment:
            _, serving_settings = plan_of(prepared.job)  # parses the job file's `method` section
            self._start_monitor(host, prepared.backend, deployment.model, serving_settings)
        if setup.http is not None:
            from fog_agent.worker.http.startup import HttpFrontend

            self._http = HttpFrontend(self, setup.http, setup.node)
            self._http.open()
        self._checkpoint_thread = CheckpointThread(self._store, host.refs.blobs.get, self.handle)
        client_id = f"{setup.node}-{setup.job}-{setup.incarnation}"  # the incarnation rises with each restart
        self._bus = MqttBus(setup.broker, client_id, self._on_bus)
        self._bus.subscribe(*filters)
        self._apply_link_limits()
        self._bus.start()
        if deployment and serving_settings.sources:
            self._start_feeds(deployment.model, serving_settings, desired.submitted_at)

    @property
    def _is_serving(self) -> bool:
        return self.core.desired is not None and self.core.desired.deployment is not None

    @property
    def _max_bytes_per_s(self) -> float | None:
        return None if self._is_serving else self._link_limits.max_bytes_per_s

    def _apply_link_limits(self) -> None:
        if self._bus is None:
            return
        if self._is_serving:
            self._bus.set_keepalive(self._link_limits.keepalive_s(self._setup.broker))
        self._bus.set_rate_limit(self._max_bytes_per_s)
        self._link_stats = None  # the core gets the new cap with its next event

    def _report_with_link_stats(self, state: WorkerState, urgent: bool) -> StateReport:
        """Return the report with the byte counts of all broker connections and the transfers in progress."""
        stats = LinkStats() if self._bus is None else self._bus.stats
        sent_bytes = stats.sent_bytes + sum(bus.stats.sent_bytes for bus in self._probe_buses)
        received_bytes = stats.received_bytes + sum(bus.stats.received_bytes for bus in self._probe_buses)
        if sent_bytes:
            state.counters.update({LINK_SENT_COUNTER: float(sent_bytes), LINK_RECEIVED_COUNTER: float(received_bytes)})
        # The endpoint sends and receives the host's messages, and splits large ones into chunks.
        active_transfers = self.core.host.endpoint.transfers() if self.core.host is not None else []
        transfers = tuple(
            TransferState(self._setup.job, active.node, active.sending, max(0, active.done_bytes), active.size_bytes)
            for active in active_transfers
        )
        total_stats = replace(stats, sent_bytes=sent_bytes, received_bytes=received_bytes)
        return StateReport(state, urgent, total_stats, transfers)

    def _start_monitor(self, host: Host, backend: Backend, model: str, serving_settings: Any) -> None:
        from fog_agent.worker.monitor.monitor import Monitor

        def fetch_sample(max_requests: int) -> tuple[Any, ServedVersions, Deployment | None]:
            with self._core_lock:
                return (
                    host.take_request_sample(max_requests),
                    host.served_versions,
                    self.core.desired.deployment if self.core.desired else None,
                )

        inputs = {each.traits.gives for name, each in self._setup.sources.items() if name in serving_settings.sources}
        self.core.reads_only_sensors = inputs == {"readings"}
        self.monitor = Monitor(
            self._setup,
            model,
            serving_settings.drift,
            serving_settings.shadow_budget,  # the share of a core for comparing two versions during a rollout
            fetch_sample,
            getattr(backend, "sessions", {}),
            self.core.reads_only_sensors,
            has_sources=bool(inputs),
        )
        if self.monitor.is_enabled:
            self.monitor.start()

    def _start_feeds(self, model: str, serving_settings: Any, submitted_at: float) -> None:
        from fog_agent.worker.events.feeds import Feeds

        self._feeds = Feeds(self, self._setup, model, serving_settings, submitted_at)
        self._set_machine_roles()
        if self._setup.alarms is not None:
            from fog_agent.worker.alarms.service import AlarmService

            self._alarms = AlarmService(
                self._setup, model, serving_settings, self._feeds.by_source, self._send_frame, time.monotonic()
            )
            self._alarms.start()
        self._feeds.start(self._on_source_changed)

    def _set_machine_roles(self) -> None:
        if self._feeds is not None and self.core.desired is not None and (deployment := self.core.desired.deployment):
            self._feeds.set_roles(deployment.machine_roles or {})

    def _on_source_changed(self) -> None:
        self._inbox.put(SourceChanged())
        if self._alarms is not None:
            self._alarms.wake()

    def _submit_example_query(self, query: ExampleQuery) -> None:
        """Pass on an operator's query for examples or events. Most workers never get one, so the service starts here."""
        deployment = self.core.desired.deployment if self.core.desired else None
        if self.monitor is None or deployment is None:
            refusal = "it takes no requests for the model at present"
            with contextlib.suppress(OSError):
                pipe.send(self._sock, ExampleAnswer(self._setup.node, query.order.ticket, refusal=refusal))
            return
        if self._labelling is None:
            from fog_agent.worker.labelling.service import LabellingService

            self._labelling = LabellingService(
                self._setup,
                deployment.model,
                self.monitor.require_store,
                lambda: self._feeds.recent_events() if self._feeds else (0, []),
                self._send_frame,
                self._alarms.show if self._alarms is not None else None,
            )
            self._labelling.start()
        self._labelling.submit(query)

    def _send_frame(self, frame: ExampleAnswer | AlarmUpdate) -> None:
        with self._core_lock, contextlib.suppress(OSError):  # the lock keeps it from mingling with a report
            pipe.send(self._sock, frame)

    def _submit_labels(self, device: str, payload: bytes) -> None:
        assert self.monitor is not None

        def queue_reply(future: Future[tuple[int, bytes]]) -> None:
            _status, reply = future.result()
            self._inbox.put(FeedbackReply(device, reply))

        try:
            self.monitor.submit_feedback(payload, device).add_done_callback(queue_reply)
        except HttpError as error:
            self.core.on_feedback_reply(device, encode_feedback_error(error))

    def _send_report(self, report: StateReport) -> None:
        """Send a report to the daemon, with the CPU seconds and the memory of this process."""
        served_versions = self.served_versions
        if served_versions.model and served_versions is not self._last_trimmed_versions:
            self._last_trimmed_versions = served_versions
            start_thread("trim", return_freed_memory)
        if self._feeds is not None:
            report = self._feeds.add_to_report(report, self._link_limits.metered)
        state = report.state
        if served_versions.model and not self._share.is_shared:
            state = replace(state, has_own_process=True)
        if self._prepared is not None:
            # Add the ONNX execution provider and the memory of each served model.
            shares_process = self.core.desired is not None and self.core.desired.shared_memory is not UNSET
            state = with_providers(state, self._prepared.backend, shares_process)
        if self.monitor is not None:
            state = self.monitor.add_to_report(state, self._link_limits.metered)
        if self._http is not None:
            self._http.open()  # its port may have become free
            state = self._http.add_to_report(state, self._setup.metrics)
        if self._setup.metrics:
            state.counters["cpu_seconds"] = self._share.cpu_seconds()
            if self._spill_folder is not None:
                state.counters[DISK_WRITTEN_COUNTER] = float(
                    self._store.written_bytes + self._spill_folder.written_bytes
                )
            state.gauges["rss_bytes"] = self._rss_bytes() * self._share.memory_fraction()
        with contextlib.suppress(OSError):  # the daemon is gone: the reader thread ends the worker
            pipe.send(self._sock, self._report_with_link_stats(state, report.urgent))

    def _joules(self) -> EnergyBreakdown:
        return self._setup.power.work_energy(
            self._share.cpu_seconds(), sum(self.core.sent.values()), sum(self.core.received.values())
        )

    def _free_memory_bytes(self) -> int:
        self._cached_rss = (0.0, -inf)  # forces a fresh reading
        return min(available_bytes(), self._setup.memory_bytes - int(self._rss_bytes()))

    def _rss_bytes(self) -> float:
        rss_bytes, read_at = self._cached_rss
        now = time.monotonic()
        if now >= read_at + RSS_READ_INTERVAL_S:
            rss_bytes = float(child_process.resident_bytes(os.getpid()))
            self._cached_rss = (rss_bytes, now)
        return rss_bytes

    # -- threads ---------------------------------------------------------------------------

    def _read_pipe(self) -> None:
        while True:
            try:
                frame = pipe.receive(self._sock)
            except Exception:
                log.exception("bad frame from the daemon")
                frame = None
            if frame is None:
                self._inbox.put(DaemonGone())
                if not self._share.is_shared:  # an op may block the main thread, which must not outlive the daemon
                    threading.Timer(2.0, os._exit, (1,)).start()
                return
            self._inbox.put(frame)

    def _on_op_started(self, compute: Compute) -> None:
        assert self.core.host is not None
        with self._core_lock:
            self.core.host.on_op_started(compute)

    def _run_at_once(self, compute: Compute) -> OpCompleted | None:
        """Answer a request under the core's lock, which spares it a second pass through core and host (ADR 32).

        An accelerator may hang, so it gets no such op. An op that fails is queued as usual, which reports its error.
        """
        providers = getattr(self._prepared and self._prepared.backend, "providers", None)
        if compute.op != "infer" or (providers and providers.usable) or not self._op_executor.is_quick(compute):
            return None
        outcome = self._op_executor.run(compute)
        if isinstance(outcome, OpErrored):
            return None
        self.core.metrics.record_op(compute, None, outcome.seconds)
        return OpCompleted(compute.tag, {}, outcome.metrics, outcome.seconds, outcome.outputs["result"])

    def _run_op(self, compute: Compute) -> OpSucceeded | OpErrored:
        release_spare_buffer()  # frees memory that was kept for reuse, since the op allocates its own
        host = self.core.host
        prepared = self._prepared
        assert host is not None and prepared is not None
        # If other agents run on this computer, the elapsed time would include their work, so CPU time is measured.
        clock = _op_time if self._setup.shares_machine else time.perf_counter
        started_at = clock()
        paused_before_s = self._throttle.paused_s
        self._share.on_op_started(compute.concurrent)
        try:
            if compute.op == KEEP_MODEL_OP:
                outputs, metrics = store_personalised_model(
                    host, prepared.job, prepared.backend, self.core.desired, compute, partial(write_model, self._setup)
                )
            else:
                can_throttle = self.monitor is None and self.core.is_training(compute)
                with self._throttle.activate() if can_throttle else contextlib.nullcontext():
                    outputs, metrics = hosting.run_op(
                        host,
                        prepared.job,
                        self._privacy_guard or prepared.backend,
                        compute,
                        self._files,
                        self._store.log,
                        on_begun=self._on_op_started,
                    )
        except OpError as error:
            problem = problem_of(error)
            if isinstance(error.__cause__, FogError):  # it may quote data, and logs are sent unencrypted
                # The `unsealed` form of the text quotes no values.
                log.error("op failed op=%s task=%s: %s", compute.op, compute.task, problem.unsealed)
            else:
                log.exception("op failed op=%s task=%s", compute.op, compute.task)
            return OpErrored(compute, problem)
        finally:
            # A part of a cut model is chosen to fill its node, which leaves no room for the gaps in its heap.
            is_cut = self.monitor is None and self._setup.memory_bytes and method_of(prepared.job).segments is not None
            if is_cut and child_process.resident_bytes(os.getpid()) > TRIM_ABOVE_SHARE * self._setup.memory_bytes:
                return_freed_memory()
            busy_s = clock() - started_at
            self._share.on_op_ended(compute.concurrent, busy_s)
        duty = self._setup.duty
        if not self._setup.shares_machine:  # time spent paused by the throttle says nothing about the node's speed
            busy_s = max(0.0, busy_s - (self._throttle.paused_s - paused_before_s))
        if duty < 1.0:  # the node may compute only in this fraction of the time, so rest for the remainder
            self._ended.wait(busy_s * (1.0 / duty - 1.0))
        return OpSucceeded(compute, outputs, metrics, busy_s / duty)


def _op_time() -> float:
    """Return the CPU seconds of this thread, plus those of child processes that run user code or an ONNX provider."""
    return time.thread_time() + child_process.children_time()


def _read_keys(identity: IdentityConfig) -> IdentityKeys:
    from fog_common.identity.keyring import Keyring  # only an end-to-end encrypted job needs `cryptography`

    return Keyring.read(identity)


def _log(log_message: LogMessage) -> None:
    log.log(logging.WARNING if log_message.warning else logging.INFO, "%s", log_message.text)


def _lock_file(path: Path) -> Any:
    file = open_lock_file(path)
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        file.close()
        raise
    return file


def prepare_process() -> None:
    """Call this before any thread starts."""
    os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")  # otherwise numpy takes threads that the job was not given
    keep_freed_memory()
    with contextlib.suppress(ValueError, OSError):  # each update that is spilled to disk keeps a file open
        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, min(hard, OPEN_FILES_LIMIT)), hard))


def main(fd: int) -> int:
    """Run the worker on the socket `fd`, and return its exit code."""
    prepare_process()
    sock = socket.socket(fileno=fd)
    setup = pipe.receive(sock)
    if not isinstance(setup, WorkerSetup):
        return 1
    if isinstance(sys.stdout, io.TextIOWrapper):  # a model's own prints reach the log at once
        sys.stdout.reconfigure(line_buffering=True)
    log_to_stderr(setup.log_level, f"worker {setup.node}/{setup.job}")
    set_memory_limit(setup.memory_bytes)
    return Worker(sock, setup).run()

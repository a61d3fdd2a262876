"""The worker's live shell: owns the backend, a connection to the broker, and the threads around the core.

    python -m fog_agent.worker --fd N        (N: socket to the daemon; the worker ends when it closes)

There is one thread each for the bus, for ops, for the disk and for frames of the daemon. The first three pass their events to the core
themselves, one at a time, and perform its effects (ADR 26). The main thread does so for timers and for the frames of the daemon.
A worker that serves takes requests on the thread that asks, and has further ways to run ops (fog_agent.worker.op_threads).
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

from msgspec import Struct
from msgspec.structs import replace

from fog_agent.shared import hardware_probes, pipe, withheld_errors
from fog_agent.shared.pipe_frames import Assign, LinkTerms, State, Stop, Throttle, WorkerSetup
from fog_agent.worker import hosting
from fog_agent.worker.backend_choice import first_backend, with_providers
from fog_agent.worker.checkpoint_store import CheckpointStore, CheckpointThread, Saved, SaveRefused, SaveUnfit, save_seconds
from fog_agent.worker.core import WorkerCore
from fog_agent.worker.effects import Connect, Note, Prepare, PublishReply, Reslot, Subscribe, TakeLabels, Trace, Unsubscribe, Withhold
from fog_agent.worker.hosting import Prepared
from fog_agent.worker.log_lines import LogLines
from fog_agent.worker.message_cost import message_seconds
from fog_agent.worker.monitor.feedback import feedback_refusal
from fog_agent.worker.op_queue import OpDone, OpFailed
from fog_agent.worker.op_threads import BUS_SHORT_S, Lender, OpLanes, Soon
from fog_agent.worker.pending_requests import NO_TASK, Tickets
from fog_agent.worker.personalised_model import keep, write_model
from fog_agent.worker.request_errors import HttpError
from fog_common.bus.base import Bus, BusEvent, Connected, Denied, Disconnected, LinkStats, OnEvent, Received
from fog_common.bus.mqtt import MqttBus
from fog_common.compat.deprecation import keep_old_names
from fog_common.disclosure import named_problem_of, problem_of
from fog_common.energy.model import Parts
from fog_common.errors import FogError, OpError, TooLarge
from fog_common.files.folder import FileFolder
from fog_common.files.spill_to_disk import SpillFolder
from fog_common.identity.config import IdentityConfig
from fog_common.identity.interfaces import Keys
from fog_common.runtime.effects import Compute, Persist, Withdraw
from fog_common.runtime.host.host import Host
from fog_common.runtime.personalised_models import KEEP
from fog_common.runtime.serving_events import Offering, Requested, Respond
from fog_common.system import child_process
from fog_common.system.heap import keep_freed_memory, release_spare, return_freed_memory
from fog_common.system.logs import log_to_stderr
from fog_common.transfer.messages import PublishFrame
from fog_common.wire import topics
from fog_common.wire.byte_counters import WRITTEN
from fog_common.wire.control.link_report import LINK_RECEIVED, LINK_SENT, TransferState
from fog_common.wire.control.messages import DesiredJob
from fog_common.wire.serving.deployment import Deployment
from fog_learning.core.backend import Backend
from fog_learning.core.registry import METHODS, plan_of
from fog_learning.serving.inference.messages import InferReply, InferRequest
from fog_learning.training.throttling import Pacer
from fog_learning.validation.job_reader import job_from

if TYPE_CHECKING:
    from fog_agent.worker.http.startup import HttpFrontend
    from fog_agent.worker.monitor.monitor import Monitor
    from fog_learning.privacy.guard import PrivacyGuard


def measured_speed(setup: WorkerSetup, backend: Backend, folder: Path, connect: Callable[[OnEvent], Bus]) -> dict[str, float]:
    """Gauges for placement: the standard op, slowed by `duty` and the CPU quota, a message and a Save; {} if the backend measures nothing."""
    whole, quota = backend.speed(), hardware_probes.cpu_quota()
    if whole is None:
        return {}
    speed = replace(
        whole.slowed(setup.duty * min(1.0, quota or 1.0)),
        message_s=message_seconds(connect, topics.rally(setup.fleet, setup.site, setup.node, setup.job)),
        save_s=save_seconds(folder),
    )
    with contextlib.suppress(OSError):
        hardware_probes.save_speed(Path(setup.state_dir), speed)
    return speed.gauges()


log = logging.getLogger(__name__)
keep_old_names(__name__)

MEMORY_S: Final = 1.0
"""Seconds between two reads of the resident memory: reports of short rounds are frequent, and the read is their most expensive part."""
OPEN_FILES: Final = 16_384
SHORT_BYTES: Final = 16 << 10
"""Frames up to this sum are written by the thread that has made them: waking the bus's thread takes longer."""
CONGESTED_BYTES: Final = 4_000_000
"""While so much waits for the broker, replies to devices are dropped."""


class DaemonGone(Struct, frozen=True):
    """The socket closed."""


class Labelled(Struct, frozen=True):
    """The monitor's reply to a device."""

    device: str
    reply: bytes


class Worker:
    """One worker process: performs the core's effects and passes events to it."""

    def __init__(self, sock: socket.socket, setup: WorkerSetup) -> None:
        self._log_lines = LogLines()
        self.core = WorkerCore(setup, time.monotonic(), self._joules, None if setup.identity is None else partial(_read_keys, setup.identity))
        self._sock = sock
        self._setup = setup
        self._inbox: queue.SimpleQueue[Any] = queue.SimpleQueue()
        """For the main thread: frames of the daemon, errors of other threads, and None when the timer is due earlier."""
        self._turn = threading.Lock()
        """Held by the thread that works on the core."""
        self._wakes_at = 0.0
        """Time until which the main thread sleeps."""
        self._ops = OpLanes(self._run_op, self.handle)
        self._files = FileFolder.under(Path(setup.state_dir))
        self._tickets = Tickets()
        self._trimmed = Offering()
        """The one after which freed memory was last returned."""
        self._memory = (0.0, -inf)
        """(resident bytes, time of the read)."""
        self._bus: MqttBus | None = None
        self._link: LinkStats | None = None
        """The last measurement that the core was given."""
        self._link_terms = LinkTerms()
        self._rallies: list[MqttBus] = []
        """Connections that have measured the cost of a message."""
        self._prepared: Prepared | None = None
        self._disk: CheckpointThread | None = None
        self._space: SpillFolder | None = None
        self._http: HttpFrontend | None = None
        self._guard: PrivacyGuard | None = None
        self._ended = threading.Event()
        self._pacer = Pacer()
        self.monitor: Monitor | None = None

    # -- life ------------------------------------------------------------------------------

    def run(self) -> int:
        """Run until the daemon sends Stop or is gone; returns 0, or 3 if another worker holds the job's folder."""
        threading.Thread(target=self._read_pipe, name="pipe", daemon=True).start()
        try:
            self._store = CheckpointStore(self._setup.state_dir, self._setup.job)
            lock = _lock(self._store.folder / "lock")
        except BlockingIOError:
            log.error("another worker of this job holds its folder job=%s", self._setup.job)
            return 3
        with lock:
            while not isinstance(item := self._next(), DaemonGone | Stop):
                if isinstance(item, Exception):
                    raise item
                self.handle(item)
            with self._turn:
                self._ended.set()
                if isinstance(item, Stop):
                    self.core.on_stop(time.monotonic())
                    self._perform()
                self._tickets.refuse_all()
            self._end()
        return 0

    def _next(self) -> Any:
        """The next item of the inbox; None when the core's timer is due."""
        with self._turn:
            self._wakes_at = self.core.next_timer()
        try:
            return self._inbox.get(timeout=max(0.0, self._wakes_at - time.monotonic()))
        except queue.Empty:
            return None

    def handle(self, item: Any, lender: Lender | None = None) -> None:
        """Pass an item (None: only time has passed) to the core, then perform its effects. For any thread; an error ends the worker."""
        with self._turn:
            if not self._ended.is_set():
                self._guarded(item, lender)

    def _on_bus(self, event: BusEvent) -> None:
        """In a job that serves, the bus's thread computes one short op after a read; with further ones it might never read again."""
        serves = isinstance(event, Received) and self.offering.model
        self.handle(event, Lender(self._connection.line.after_read, BUS_SHORT_S, again=False) if serves else None)

    def ask(self, request: InferRequest, on_reply: Callable[[InferReply], None], soon: Soon | None = None) -> None:
        """See fog_agent.worker.http.worker_interface."""
        with self._turn:
            if self._ended.is_set():
                on_reply(NO_TASK)
            else:
                self._guarded(Requested(self._tickets.issue(on_reply), request), None if soon is None else Lender(soon))

    @property
    def offering(self) -> Offering:
        return Offering() if self.core.host is None else self.core.host.offering

    def _guarded(self, item: Any, lender: Lender | None) -> None:
        try:
            self._step(item, lender)
        except Exception as error:
            self._ended.set()
            self._inbox.put(error)
            self._tickets.refuse_all()

    def _step(self, item: Any, lender: Lender | None) -> None:
        now, core = time.monotonic(), self.core
        if self._bus is not None and (link := self._bus.stats) is not self._link:
            self._link = link
            core.on_link(link, self._max_bytes_per_s)
        match item:
            case Requested(ticket, message):
                core.on_request(now, ticket, message)
            case Received() | Connected() | Denied() | Disconnected():
                core.on_bus(now, item)
            case Assign(desired):
                core.on_assign(now, desired)
            case Throttle(duty, why):
                self._pacer.set(duty)
                core.on_throttle(why or None)
            case LinkTerms():
                self._link_terms = item
                self._keep_link_terms()
            case Labelled(device, reply):
                core.on_labelled(device, reply)
            case OpDone(compute, outputs, numbers, seconds):
                core.on_ran(now, compute, outputs, numbers, seconds)
            case OpFailed(compute, why):
                core.on_failed(now, compute, why)
            case Saved(persist, seconds):
                core.on_saved(now, persist, seconds)
            case SaveRefused(why):
                core.on_save_refused(now, why)
            case SaveUnfit(persist, why):
                core.on_save_unfit(now, persist, why)
        self._perform(lender)
        if (due := core.next_timer()) <= (now := time.monotonic()):
            core.on_timer(now)
            self._perform()
            due = core.next_timer()
        if due < self._wakes_at:
            self._wakes_at = due
            self._inbox.put(None)

    def _end(self) -> None:
        if self._http is not None:
            self._http.close()
        if self.monitor is not None:
            self.monitor.close()
        self._ops.close()
        if self._disk is not None:
            for persist in self.core.unwritten():
                self._disk.put(persist)
            self._disk.close(wait=self._prepared is not None and self._prepared.job.checkpoint_every_s > 0)
        if self._bus is not None:
            self._bus.close()

    # -- effects ---------------------------------------------------------------------------

    def _perform(self, lender: Lender | None = None) -> None:
        published_bytes = 0
        while effects := self.core.take():
            for effect in effects:
                match effect:
                    case PublishReply() if self._connection.queued_bytes > CONGESTED_BYTES:
                        self.core.on_congested()
                    case PublishFrame(topic, payload, _):
                        with contextlib.suppress(TooLarge):  # the broker takes less since it is back: its `Connected` follows
                            self._connection.queue(topic, payload, copy=False)
                        published_bytes += len(topic) + len(payload)
                    case Compute():
                        self._ops.put(effect, lender)
                    case Respond():
                        self._tickets.redeem(effect)
                    case TakeLabels(device, payload):
                        self._take_labels(device, payload)
                    case Withdraw(serial):
                        if (unbegun := self._ops.withdraw(serial)) is not None:
                            self.core.on_withdrawn(unbegun)
                    case Persist():
                        assert self._disk is not None
                        self._disk.put(effect)
                    case Subscribe(filters):
                        self._connection.subscribe(*filters)
                    case Unsubscribe(filters):
                        self._connection.unsubscribe(*filters)
                    case Reslot(desired):
                        assert self._prepared is not None
                        self._prepared.backend.assign(*hosting.slots_of(desired, self._setup.node), desired.inputs)
                    case State():
                        self._send(effect)
                        for note in self._log_lines.notes(time.monotonic(), effect.state):
                            _log(note)
                    case Note():
                        _log(effect)
                    case Withhold(text):
                        withheld_errors.record(Path(self._setup.state_dir), self._setup.job, text)
                    case Trace(text, error):
                        log.error("%s", text, exc_info=error)
                    case Prepare(desired):
                        self._prepare(desired)
                    case Connect(filters):
                        self._connect(filters)
        if published_bytes:
            self._connection.flush(here=published_bytes <= SHORT_BYTES or bool(self.offering.model))

    @property
    def _connection(self) -> MqttBus:
        assert self._bus is not None
        return self._bus

    def _prepare(self, desired: DesiredJob) -> None:
        built: Prepared | list[str]
        try:
            built = self._build(desired)
        except FogError as error:  # of the job's file or of a backend that cannot open; a preflight returns its problems
            built = [problem_of(error, reads_rows=False)]
        except Exception as error:  # a broken node must report it instead of restarting for ever
            log.exception("preparing the job failed job=%s", desired.job)
            built = [named_problem_of(error)]
        now = time.monotonic()
        if isinstance(built, list):
            self.core.on_refused(now, tuple(built))
        else:
            self.core.on_prepared(now, built)

    def _build(self, desired: DesiredJob) -> Prepared | list[str]:
        """The backend after its preflight, or the problems that the preflight found."""
        METHODS.allow(self._setup.methods)
        setup, job = self._setup, job_from(desired.spec, f"job {desired.job}")
        backend = first_backend(setup, job, desired)
        if problems := hosting.preflight(job, backend, {peer.role for peer in desired.placement.tasks if peer.node == setup.node}):
            return problems
        if job.privacy.protects:
            from fog_common.crypto.aes_support import has_aes
            from fog_common.privacy.ledger import LedgerFolder
            from fog_learning.privacy.guard import PrivacyGuard

            (own, slots), secrets = hosting.slots_of(desired, setup.node), self.core.secrets(os.urandom, has_aes())
            self._guard = PrivacyGuard(job, backend, slots, secrets, self._store.log, LedgerFolder(Path(setup.state_dir)), setup.privacy_budgets)
            if problems := self._guard.preflight(own.values()):
                return problems
        self._space = SpillFolder(
            self._store.folder, self._spare_memory, spares_disk=setup.sd_card or job.checkpoint_every_s > 0, overflow_bytes=setup.memory_bytes // 2
        )
        checkpoints, speed = self._store.load(), measured_speed(setup, backend, self._store.folder, self._connect_rally)
        self._prepared = Prepared(job, backend, self._store, checkpoints, speed, self._space, self._guard)
        return self._prepared

    def _connect_rally(self, on_event: OnEvent) -> Bus:
        self._rallies.append(MqttBus(self._setup.broker, f"{self._setup.node}-{self._setup.job}-rally", on_event))
        return self._rallies[-1]

    def _connect(self, filters: tuple[str, ...]) -> None:
        """Start the HTTP server, the thread of Saves and the connection to the broker, for the new host."""
        setup, host = self._setup, self.core.host
        assert host is not None
        self._start_monitor(host)
        if setup.http is not None:
            from fog_agent.worker.http.startup import HttpFrontend

            self._http = HttpFrontend(self, setup.http)
            self._http.open()
        self._disk = CheckpointThread(self._store, host.refs.blobs.get, self.handle)
        self._disk.start()
        self._bus = MqttBus(setup.broker, f"{setup.node}-{setup.job}-{setup.incarnation}", self._on_bus)
        self._bus.subscribe(*filters)
        self._keep_link_terms()
        self._bus.start()

    @property
    def _serves(self) -> bool:
        return self.core.desired is not None and self.core.desired.deployment is not None

    @property
    def _max_bytes_per_s(self) -> float | None:
        return None if self._serves else self._link_terms.max_bytes_per_s

    def _keep_link_terms(self) -> None:
        if self._bus is None:
            return
        if self._serves:
            self._bus.set_keepalive(self._link_terms.keepalive_s(self._setup.broker))
        self._bus.cap(self._max_bytes_per_s)
        self._link = None  # the core gets the new cap with its next event

    def _with_link(self, report: State) -> State:
        """Return the report with the bytes of all connections, and the transfers."""
        stats = LinkStats() if self._bus is None else self._bus.stats
        sent_bytes = stats.sent_bytes + sum(bus.stats.sent_bytes for bus in self._rallies)
        received_bytes = stats.received_bytes + sum(bus.stats.received_bytes for bus in self._rallies)
        if sent_bytes:
            report.state.counters.update({LINK_SENT: float(sent_bytes), LINK_RECEIVED: float(received_bytes)})
        under_way = self.core.host.endpoint.transfers() if self.core.host is not None else []
        transfers = tuple(TransferState(self._setup.job, each.node, each.sending, max(0, each.done_bytes), each.size_bytes) for each in under_way)
        return State(report.state, report.urgent, replace(stats, sent_bytes=sent_bytes, received_bytes=received_bytes), transfers)

    def _start_monitor(self, host: Host) -> None:
        assert self._prepared is not None and self.core.desired is not None
        if (deployment := self.core.desired.deployment) is None or deployment.segment:
            return
        from fog_agent.worker.monitor.monitor import Monitor

        def look(most: int) -> tuple[Any, Offering, Deployment | None]:
            with self._turn:
                return host.take_answered(most), host.offering, self.core.desired.deployment if self.core.desired else None

        plan: Any = plan_of(self._prepared.job)[1]
        self.monitor = Monitor(self._setup, deployment.model, plan.drift, plan.shadow_budget, look, getattr(self._prepared.backend, "sessions", {}))
        if self.monitor.wanted:
            self.monitor.start()

    def _take_labels(self, device: str, payload: bytes) -> None:
        assert self.monitor is not None
        try:
            self.monitor.feedback(payload, device).add_done_callback(lambda done: self._inbox.put(Labelled(device, done.result()[1])))
        except HttpError as error:
            self.core.on_labelled(device, feedback_refusal(error))

    def _send(self, report: State) -> None:
        """Send a report to the daemon, with the CPU seconds and the memory of this process."""
        if (offering := self.offering).model and offering is not self._trimmed:
            self._trimmed = offering
            threading.Thread(target=return_freed_memory, name="trim", daemon=True).start()
        if self._prepared is not None:
            report = State(with_providers(report.state, self._prepared.backend), report.urgent)
        if self.monitor is not None:
            report = State(self.monitor.reported(report.state), report.urgent)
        if self._http is not None:
            self._http.open()  # its port may have become free
            report = State(self._http.reported(report.state, self._setup.metrics), report.urgent)
        if self._setup.metrics:
            report.state.counters["cpu_seconds"] = child_process.process_time()
            if self._space is not None:
                report.state.counters[WRITTEN] = float(self._store.written_bytes + self._space.written_bytes)
            report.state.gauges["rss_bytes"] = self._rss_bytes()
        with contextlib.suppress(OSError):  # the daemon is gone: the reader thread ends the worker
            pipe.send(self._sock, self._with_link(report))

    def _joules(self) -> Parts:
        return self._setup.power.work(child_process.process_time(), sum(self.core.sent.values()), sum(self.core.received.values()))

    def _spare_memory(self) -> int:
        self._memory = (0.0, -inf)
        return min(hardware_probes.memory_bytes()[1], self._setup.memory_bytes - int(self._rss_bytes()))

    def _rss_bytes(self) -> float:
        read, at = self._memory
        if (now := time.monotonic()) >= at + MEMORY_S:
            read = float(child_process.resident_bytes(os.getpid()))
            self._memory = (read, now)
        return read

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
                threading.Timer(2.0, os._exit, (1,)).start()  # an op may block the main thread, but the worker must not outlive its daemon
                return
            self._inbox.put(frame)

    def _on_begun(self, compute: Compute) -> None:
        assert self.core.host is not None
        with self._turn:
            self.core.host.on_begun(compute)

    def _run_op(self, compute: Compute) -> OpDone | OpFailed:
        release_spare()
        host, prepared = self.core.host, self._prepared
        assert host is not None and prepared is not None
        clock = _op_time if self._setup.shares_machine else time.perf_counter
        began, rested_s = clock(), self._pacer.rested_s
        try:
            if compute.op == KEEP:
                outputs, numbers = keep(host, prepared.job, prepared.backend, self.core.desired, compute, partial(write_model, self._setup))
            else:
                with self._pacer.pacing() if self.monitor is None and self.core.is_training(compute) else contextlib.nullcontext():
                    outputs, numbers = hosting.run(
                        host, prepared.job, self._guard or prepared.backend, compute, self._files, self._store.log, on_begun=self._on_begun
                    )
        except OpError as error:
            problem = problem_of(error)
            if isinstance(error.__cause__, FogError):  # it may quote a cell, and a log travels unsealed
                log.error("op failed op=%s task=%s: %s", compute.op, compute.task, problem.unsealed)
            else:
                log.exception("op failed op=%s task=%s", compute.op, compute.task)
            return OpFailed(compute, problem)
        busy, duty = clock() - began, self._setup.duty
        if not self._setup.shares_machine:  # a night's pause says nothing of the node's speed
            busy = max(0.0, busy - (self._pacer.rested_s - rested_s))
        if duty < 1.0:
            self._ended.wait(busy * (1.0 / duty - 1.0))
        return OpDone(compute, outputs, numbers, busy / duty)


def _op_time() -> float:
    """CPU seconds of this thread, and of the process of a Learner or a provider for which it waits."""
    return time.thread_time() + child_process.children_time()


def _read_keys(identity: IdentityConfig) -> Keys:
    from fog_common.identity.keyring import Keyring  # only the worker of a sealed job pays for `cryptography`

    return Keyring.read(identity)


def _log(note: Note) -> None:
    log.log(logging.WARNING if note.warning else logging.INFO, "%s", note.text)


def _lock(path: Path) -> Any:
    file = open(path, "w")  # noqa: SIM115 - held for the life of the worker
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        file.close()
        raise
    return file


def main(fd: int) -> int:
    """Run the worker on the socket `fd`; returns the exit code."""
    os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")  # otherwise numpy takes threads that the job was not given
    sock = socket.socket(fileno=fd)
    setup = pipe.receive(sock)
    if not isinstance(setup, WorkerSetup):
        return 1
    if isinstance(sys.stdout, io.TextIOWrapper):  # a model's own prints reach the log at once
        sys.stdout.reconfigure(line_buffering=True)
    log_to_stderr(setup.log_level, f"worker {setup.node}/{setup.job}")
    keep_freed_memory()
    with contextlib.suppress(ValueError, OSError):  # each update that waits in a file keeps that open
        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, min(hard, OPEN_FILES)), hard))
    return Worker(sock, setup).run()

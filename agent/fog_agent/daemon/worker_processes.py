"""Starts and kills the workers of a node's daemon, one for each job, and exchanges frames with them.

A worker has a process of its own, or runs in the shared process. The workers' reports and exits become events for the
`Supervisor`, which makes all decisions. Each worker has four threads, none of which touches the daemon's state:

- `life` starts the process and waits for its exit.
- `read` forwards its reports.
- `log` copies its output to the job's log.
- `write` sends it frames, so that a frozen worker never blocks the daemon. A slow worker gets only the newest assignment.

If the daemon dies, its workers end too: their sockets close, and on Linux the kernel kills them.
"""

from __future__ import annotations

import contextlib
import logging
import queue
import signal
import socket
import subprocess
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final, Protocol

from msgspec import Struct

from fog_agent.daemon.node.worker_logs import MAX_LINE_BYTES, LogFile
from fog_agent.daemon.shared_process import SharedProcess
from fog_agent.daemon.supervised_job import exit_reason
from fog_agent.daemon.supervisor import EXIT_CANNOT_START
from fog_agent.shared import pipe, withheld_errors
from fog_agent.shared.alarm_clock import AlarmClock
from fog_agent.shared.config import AgentConfig
from fog_agent.shared.hardware_probes import on_sd_card
from fog_agent.shared.http_config import HttpConfig
from fog_agent.shared.pipe_frames import (
    EXIT_NEEDS_FULL_WORKER,
    AlarmUpdate,
    Assign,
    Frame,
    LinkLimits,
    OtherWorkers,
    StateReport,
    Stop,
    Throttle,
    WorkerSetup,
)
from fog_agent.shared.policy import is_private
from fog_agent.shared.spawner_connection import ForkedProcess
from fog_common.bus.base import LinkStats
from fog_common.disclosure import RUN_CHECK_HINT, without_values
from fog_common.system.child_process import child_pids, resident_bytes
from fog_common.system.child_start import module_command, start_child
from fog_common.system.heap import compact_heap_variables
from fog_common.system.logs import without_timestamp
from fog_common.system.memory import machine_memory
from fog_common.system.threads import start_thread
from fog_common.wire.control.link_report import TransferState
from fog_common.wire.control.messages import DesiredJob, WorkerState
from fog_common.wire.data.examples import ExampleAnswer, ExampleQuery
from fog_common.wire.serving.alarms import SignedSettings
from fog_common.wire.text import printable

log = logging.getLogger(__name__)

SPAWNER_BACKOFF_S: Final = 1.0
SPAWNER_BACKOFF_MAX_S: Final = 600.0
"""The longest delay between two starts of the spawner. The delay doubles, so that a machine with too little memory for
a spawner is not kept busy.
"""


class WarmSpawner:
    """Keeps a spawner running: a child process that has already imported torch, and from which workers are forked.

    The spawner is restarted whenever it exits, and ends with the daemon. The key `warm_spawner` turns it on.
    """

    def __init__(self, path: Path) -> None:
        self.socket_path = ""
        """The spawner's socket. It is empty while the spawner is not ready, and workers then start without it."""
        start_thread("spawner", self._keep_running, str(path))

    def _keep_running(self, path: str) -> None:
        backoff_s = SPAWNER_BACKOFF_S
        while True:
            started_at = time.monotonic()
            try:
                reason = exit_reason(self._run_once(path))
            except OSError as error:
                reason = f"cannot start: {error}"
            if time.monotonic() - started_at > SPAWNER_BACKOFF_MAX_S:
                backoff_s = SPAWNER_BACKOFF_S
            log.warning("spawner gone reason=%r again_in_s=%.0f", reason, backoff_s)
            time.sleep(backoff_s)
            backoff_s = min(2 * backoff_s, SPAWNER_BACKOFF_MAX_S)

    def _run_once(self, path: str) -> int:
        """Run one spawner until it exits, and return its exit code."""
        command = module_command("fog_agent.worker.spawner", "--socket", path)
        with start_child(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=None) as process:
            for line in process.stdout or ():
                if line == b"ready\n":
                    self.socket_path = path
                    log.info("spawner ready pid=%d", process.pid)
            self.socket_path = ""
        return process.returncode


SHARED_PROCESS_COMMAND: Final = module_command("fog_agent.worker.shared_process")
EXIT_GRACE_S: Final = 10.0
"""How long a worker that has closed its socket may take to exit before it is killed."""
MAX_PENDING_QUERIES: Final = 32
"""So many queries for examples wait for a worker that does not read. The coordinator repeats those that are dropped."""
LOG_TAIL_LINES: Final = 3
"""How many log lines are reported for a worker that a signal has killed. Native libraries print there why they abort.
"""


class WorkerReported(Struct, frozen=True):
    """A worker has sent a report. If it is `urgent`, the coordinator should get it at once.

    `link` holds the worker's measurements of its connection to the broker.
    """

    job: str
    state: WorkerState
    urgent: bool
    link: LinkStats = LinkStats()
    transfers: tuple[TransferState, ...] = ()


class WorkerExited(Struct, frozen=True):
    """A worker has exited or could not start.

    `exit_code` is its exit status, or the negated signal number. `hint` is a detail for the operator.
    """

    job: str
    incarnation: int
    exit_code: int
    hint: str = ""


WorkerEvent = WorkerReported | WorkerExited | ExampleAnswer | AlarmUpdate


class Process(Protocol):
    """A started worker process."""

    pid: int

    def wait(self) -> int:
        """Block until the process exits, and return its exit status or the negated signal number."""
        ...

    def kill(self) -> None: ...


Launcher = Callable[[socket.socket, int], Process]
"""Starts a process, given the worker's end of the socket and a file descriptor for its log. Raises OSError on failure.
"""


class WorkerProcesses:
    """All worker processes of one daemon. Only the daemon's main thread calls the methods, and they never block."""

    def __init__(
        self, config: AgentConfig, state_dir: Path, datasets: dict[str, str], on_event: Callable[[WorkerEvent], None]
    ) -> None:
        self._config = config
        self._state_dir = state_dir
        self._datasets = datasets
        self._ledger_names: dict[str, str] = {}
        self._on_event = on_event
        self._running: dict[str, _WorkerProcess] = {}
        self._throttle = Throttle()
        self._link_limits = LinkLimits()
        self._alarm_clock = AlarmClock()
        self._warm_spawner = WarmSpawner(state_dir / "spawner.sock") if config.warm_spawner else None
        self._shared = SharedProcess(partial(_start_subprocess, SHARED_PROCESS_COMMAND, {}))

    def start(
        self,
        job: str,
        incarnation: int,
        torch_free: bool = False,
        http: HttpConfig | None = None,
        may_share: bool = False,
    ) -> None:
        """Start a job's worker, whose `incarnation` is its start number.

        A failure is reported as a `WorkerExited` event.

        A `torch_free` worker is not forked from a spawner, because it would inherit memory that it does not need.
        `http` holds the settings of its HTTP server, if the job takes requests here. With `may_share`, it runs in
        the shared process, unless it has crashed there too often or the node has a `worker_command`.
        """
        config = self._config
        setup = WorkerSetup(  # the first frame that the worker gets
            node=config.node,
            site=config.site,
            tier=config.tier,
            fleet=config.fleet,
            broker=config.broker,
            identity=config.identity,
            state_dir=str(self._state_dir),
            job=job,
            incarnation=incarnation,
            datasets=self._datasets,
            weights=config.weights,
            allow_models=config.allow_models,
            modules=config.policy.modules,
            methods=config.methods,
            chunk_bytes=config.chunk_bytes,
            memory_bytes=config.memory_mb * 1_000_000 or machine_memory()[0],  # with no limit, the machine's total
            sd_card=on_sd_card(config, self._state_dir),
            rows=config.policy.rows,  # the nodes with which this one may exchange data samples
            privacy_budgets=config.policy.privacy_budgets,
            record=config.policy.record,
            ledger_names=self._ledger_names,
            max_row_share=config.policy.max_row_share,  # of the examples in a secure aggregate
            withhold=config.policy.withhold,  # the statistics that must not leave the node
            backend=config.backend,
            duty=config.duty,  # the fraction of the time in which the worker may compute
            shares_machine=config.shares_machine,
            metrics=config.metrics,
            power=config.energy.power_model(config.tier),
            log_level=config.log_level,
            http=http,
            providers=config.providers,  # of ONNX Runtime
            capture=config.policy.capture,  # which inference requests may be stored for labelling
            sources=config.sources,
            brokers=config.brokers,
            alarms=config.policy.alarms,
            alarm_clock=self._alarm_clock,
        )
        try:
            (self._state_dir / "logs").mkdir(parents=True, exist_ok=True)
            log_file = LogFile(self._state_dir, job)
            launcher = self._choose_launcher(torch_free)
            if may_share and self._shared.strikes.is_moved_out(job, time.monotonic()):
                text = "the worker gets a process of its own, since it may have caused the crashes of the shared one"
                log.warning("%s job=%s", text, job)
                log_file.append(f"WARNING agent {config.node}: {text}")
            elif may_share and not config.worker_command:
                launcher = partial(self._shared.launch, job)
            worker = _WorkerProcess(setup, launcher, log_file, self._on_event)
        except OSError as error:  # the disk is full, or no file descriptor is left for its socket
            self._on_event(WorkerExited(job, incarnation, EXIT_CANNOT_START, f"cannot start: {error}"))
            return
        self._running[job] = worker
        if self._throttle.reason:
            worker.update(self._throttle)
        if self._link_limits != LinkLimits():
            worker.update(self._link_limits)
        worker.start()

    def set_datasets(self, config: AgentConfig, datasets: dict[str, str], ledger_names: dict[str, str]) -> None:
        """Give the workers that start from now on these data sets, and the privacy budgets in `config`."""
        self._config = config
        self._datasets = datasets
        self._ledger_names = ledger_names

    def throttle(self, throttle: Throttle) -> None:
        """Limit the fraction of the time spent on training for all workers, including those that start later."""
        if throttle != self._throttle:
            log.info("%s", throttle.reason or "training goes on at full speed")
            self._throttle = throttle
            for worker in self._running.values():
                worker.update(throttle)

    def set_link_limits(self, limits: LinkLimits) -> None:
        """Limit the use of the node's network connection for all workers, including those that start later."""
        self._link_limits = limits
        for worker in self._running.values():
            worker.update(limits)

    def assign(self, job: str, desired: DesiredJob) -> None:
        if worker := self._running.get(job):
            worker.assign(desired)

    def set_alarm_clock(self, clock: AlarmClock) -> None:
        if clock != self._alarm_clock:
            self._alarm_clock = clock
            for worker in self._running.values():
                worker.forward(clock)

    def forward(self, frame: ExampleQuery | SignedSettings) -> None:
        if worker := self._running.get(frame.order.job if isinstance(frame, ExampleQuery) else frame.job):
            worker.forward(frame)

    def stop(self, job: str) -> None:
        if worker := self._running.get(job):
            worker.stop()

    def kill(self, job: str) -> None:
        if worker := self._running.get(job):
            worker.kill()

    def on_exited(self, job: str) -> None:
        """Forget a worker whose `WorkerExited` was handled."""
        self._running.pop(job, None)

    def resident_bytes(self) -> dict[str, int]:
        """Return each running worker's resident memory by job, including that of its decoders and user code.

        That of the shared process is divided in proportion to the coordinator's estimates.
        """
        sizes: dict[str, int] = {}
        for pids, workers in self._processes():
            size = sum(map(resident_bytes, pids))
            weights = {job: worker.expected_bytes + 1 for job, worker in workers.items()}
            sizes |= {job: size * weight // sum(weights.values()) for job, weight in weights.items()}
        return {job: size for job, size in sizes.items() if size}

    def share_memory_limit(self, recorder_pids: Sequence[int] = ()) -> None:
        """Tell each worker the other processes, so that it refuses what would exceed `memory_mb` together with them."""
        processes = self._processes()
        for own_pids, workers in processes:
            other_pids = (pid for pids, _ in processes if pids is not own_pids for pid in pids)
            others = OtherWorkers((*other_pids, *recorder_pids))
            for worker in workers.values():
                worker.set_other_workers(others)

    def _processes(self) -> list[tuple[list[int], dict[str, _WorkerProcess]]]:
        """Return the pids of each running process and of its children, with the workers in it by job."""
        by_pid: dict[int, dict[str, _WorkerProcess]] = {}
        for job, worker in self._running.items():
            if pid := worker.pid:
                by_pid.setdefault(pid, {})[job] = worker
        return [
            ([pid, *(child_pids(pid) if any(each.has_children for each in workers.values()) else ())], workers)
            for pid, workers in by_pid.items()
        ]

    def kill_all(self) -> None:
        for worker in self._running.values():
            worker.kill()

    def _choose_launcher(self, torch_free: bool) -> Launcher:
        spawner = self._config.spawner if self._warm_spawner is None else self._warm_spawner.socket_path
        if spawner and not torch_free:
            return partial(ForkedProcess, spawner)
        command = self._config.worker_command or module_command("fog_agent.worker")
        variables = compact_heap_variables() if self._config.memory_mb and not torch_free else {}
        return partial(_start_subprocess, command, variables)


class _WorkerProcess:
    """One worker process, with its socket and its four threads."""

    def __init__(
        self, setup: WorkerSetup, launch: Launcher, log: LogFile, on_event: Callable[[WorkerEvent], None]
    ) -> None:
        self._setup = setup
        self._launch = launch
        self._log = log
        self._on_event = on_event
        self._newest: dict[type, Frame] = {}
        """The frames that wait to be sent, and of which only the newest of each kind counts."""
        self._pending_queries: deque[Frame] = deque(maxlen=MAX_PENDING_QUERIES)
        self._other_workers = OtherWorkers()
        self._writer_wakeups: queue.SimpleQueue[bool] = queue.SimpleQueue()
        """Wakes the `write` thread with True after each change, and ends it with False."""
        self._stop_requested = False
        self._kill_requested = False
        self._daemon_socket, self._worker_socket = socket.socketpair()
        self._process: Process | None = None
        self._exited = threading.Event()
        self._pipe_error: str | None = None
        self._runs_user_code = False
        self._last_lines: deque[str] = deque(maxlen=LOG_TAIL_LINES)
        self.pid = 0
        self.expected_bytes = 0
        self.has_children = False
        """Whether the job has a custom training loop or aggregation strategy, or may decode a camera, in a child."""

    def start(self) -> None:
        for name, run in (("life", self._run_process), ("write", self._write_frames)):
            start_thread(f"{name} {self._setup.job}", run)

    def assign(self, desired: DesiredJob) -> None:
        method = desired.spec.get("method")
        names = method.get("sources") if isinstance(method, dict) else None
        has_camera = isinstance(names, list | tuple) and any(
            name in names and source.traits.is_video for name, source in self._setup.sources.items()
        )
        self.has_children = "learner" in desired.spec or "strategy" in desired.spec or has_camera
        self.expected_bytes = desired.memory_bytes
        self._runs_user_code = _has_user_code(desired.spec)
        self._log.private |= is_private(desired, self._setup.privacy_budgets)
        self.update(Assign(desired))

    def update(self, frame: Throttle | LinkLimits | OtherWorkers | Assign) -> None:
        self._newest[type(frame)] = frame
        self._writer_wakeups.put(True)

    def set_other_workers(self, others: OtherWorkers) -> None:
        if others != self._other_workers:
            self._other_workers = others
            self.update(others)

    def forward(self, frame: Frame) -> None:
        self._pending_queries.append(frame)
        self._writer_wakeups.put(True)

    def stop(self) -> None:
        self._stop_requested = True
        self._writer_wakeups.put(True)

    def kill(self) -> None:
        self._kill_requested = True
        if self._process is not None:
            with contextlib.suppress(OSError):
                self._process.kill()

    def _run_process(self) -> None:
        """Start the process and wait for its exit. This is the `life` thread, whose death also kills the process."""
        setup = self._setup
        oom_kills_before = oom_kill_count()
        try:
            with self._worker_socket, self._capture_output() as log_fd:
                process = self._process = self._launch(self._worker_socket, log_fd)
                self._worker_socket.close()
                exit_code = self._wait_for_exit(process)
            hint = self._pipe_error or self._redact_hint(
                exit_code, _exit_hint(exit_code, list(self._last_lines), oom_kills_before)
            )
        except Exception as error:  # any failure must reach the supervisor as an exit
            self.kill()
            exit_code = EXIT_CANNOT_START
            hint = f"cannot start: {error}"
        self._writer_wakeups.put(False)
        self._daemon_socket.close()
        if self._stop_requested and not exit_code:
            level, outcome = "INFO", "stopped as asked"
        else:
            level, outcome = "WARNING", f"ended: {exit_reason(exit_code, hint)}"
        self._log.append(f"{level} agent {setup.node}: the worker {outcome}")
        self._on_event(WorkerExited(setup.job, setup.incarnation, exit_code, hint))

    def _redact_hint(self, exit_code: int, hint: str) -> str:
        """Return a version of the hint that may leave the node.

        The tail of the log could quote rows of the node's data. It is kept on the node if the job is private (the node
        or the job uses differential privacy), or if user code may have printed it.
        """
        # EXIT_NEEDS_FULL_WORKER is our own exit, of a worker that was started without torch and now needs it.
        is_foglearn_output = exit_code == EXIT_NEEDS_FULL_WORKER or not self._runs_user_code
        quotes_log = bool(hint) and exit_code != -signal.SIGKILL
        if not quotes_log or (is_foglearn_output and not self._log.private):
            # After a signal, quoted strings and numbers in the hint are masked.
            return hint if exit_code >= 0 else without_values(hint)
        withheld_errors.record(
            Path(self._setup.state_dir), self._setup.job, f"its worker ended: {exit_reason(exit_code, hint)}"
        )
        return f"its last output may quote rows; {RUN_CHECK_HINT}"

    @contextlib.contextmanager
    def _capture_output(self) -> Iterator[int]:
        """Yield a file descriptor for the worker's output. When the block ends, all of the output is in the log."""
        read_end, write_end = socket.socketpair()
        with read_end, write_end:
            copier = start_thread(f"log {self._setup.job}", self._copy_output_to_log, read_end)
            try:
                yield write_end.fileno()
            finally:
                write_end.shutdown(socket.SHUT_WR)  # unlike a pipe it ends even if a grandchild holds it
                copier.join()

    def _copy_output_to_log(self, output: socket.socket) -> None:
        """Copy the worker's output to the log, line by line. This is the `log` thread."""
        with output.makefile("rb") as stream:
            while raw := stream.readline(MAX_LINE_BYTES):
                if line := raw.decode(errors="replace").rstrip():
                    self._log.append(line)
                    self._last_lines.append(printable(without_timestamp(line).strip(), 300))

    def _wait_for_exit(self, process: Process) -> int:
        self.pid = process.pid
        if self._kill_requested:  # kill() was called during the start
            process.kill()
        reader = start_thread(f"read {self._setup.job}", self._read_reports, process)
        exit_code = process.wait()
        self.pid = 0
        self._exited.set()
        # The shutdown ends the `read` thread and a blocked `write` thread, even if a grandchild holds the other end.
        with contextlib.suppress(OSError):
            self._daemon_socket.shutdown(socket.SHUT_RDWR)
        reader.join()
        return exit_code

    def _read_reports(self, process: Process) -> None:
        """Forward reports until the socket closes, then kill a process that lingers. This is the `read` thread."""
        while True:
            try:
                frame = pipe.receive(self._daemon_socket)
            except Exception as error:
                self._pipe_error = f"stopped, it sent an invalid message: {error}"
                process.kill()
                return
            if frame is None:
                break
            if isinstance(frame, StateReport):
                self._on_event(WorkerReported(self._setup.job, frame.state, frame.urgent, frame.link, frame.transfers))
            elif isinstance(frame, ExampleAnswer | AlarmUpdate):
                self._on_event(frame)
        if not self._exited.wait(EXIT_GRACE_S):
            process.kill()

    def _write_frames(self) -> None:
        """Send pending frames, and kill a worker whose job cannot be sent to it.

        This is the `write` thread, which blocks if the worker does not read.
        """
        try:
            pipe.send(self._daemon_socket, self._setup)
            while self._writer_wakeups.get():
                for kind in (Throttle, LinkLimits, OtherWorkers, Assign):  # the limits come before the work
                    if (frame := self._newest.pop(kind, None)) and not self._stop_requested:
                        pipe.send(self._daemon_socket, frame)
                while self._pending_queries:
                    pipe.send(self._daemon_socket, self._pending_queries.popleft())
                if self._stop_requested:
                    pipe.send(self._daemon_socket, Stop())
                    return
        except OSError:
            return  # the worker is gone, which the `life` thread reports
        except Exception as error:
            self._pipe_error = f"stopped, its job could not be sent to it: {error}"
            self.kill()


# -- processes -----------------------------------------------------------------------------


def _start_subprocess(
    command: Sequence[str], variables: dict[str, str], sock: socket.socket, log_fd: int
) -> subprocess.Popen[bytes]:
    fd = sock.fileno()
    return start_child((*command, "--fd", str(fd)), variables, log_fd, pass_fds=(fd,))


def _exit_hint(exit_code: int, last_lines: list[str], oom_kills_before: int | None) -> str:
    """Return a detail that explains an exit: lack of memory, or the tail of the log. It is empty if there is none."""
    if exit_code == -signal.SIGKILL:
        oom_kills_now = oom_kill_count()
        if oom_kills_now is None or oom_kills_before is None:
            return "perhaps out of memory"
        return "out of memory (the kernel killed a process)" if oom_kills_now > oom_kills_before else ""
    if not exit_code:
        return ""
    return " | ".join(last_lines if exit_code < 0 else last_lines[-1:])


def _has_user_code(spec: Mapping[str, Any]) -> bool:
    return any(
        key in ("learner", "import", "module") or (isinstance(value, dict) and _has_user_code(value))
        for key, value in spec.items()
    )


def oom_kill_count() -> int | None:
    """Return how many processes the kernel has killed for lack of memory, or None if that is unknown."""
    try:
        with open("/proc/vmstat") as file:
            return next((int(line.split()[1]) for line in file if line.startswith("oom_kill ")), None)
    except OSError:
        return None

"""Worker processes: start, frames to and from them, end. Their reports and ends are events; the supervisor decides.

Each worker has four threads, none of which touches state of the daemon: `life` starts the process and waits for its end, `read`
passes its reports on, `log` copies its output to the job's log, `write` sends it frames, so that a frozen worker never blocks the daemon.
Only the newest assignment waits for a slow worker.
Two things end the workers when the daemon dies: their sockets close, and the kernel kills them (Linux).
"""

from __future__ import annotations

import contextlib
import glob
import logging
import queue
import signal
import socket
import subprocess
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any, Final, Protocol

from msgspec import Struct

from fog_agent.daemon.node.worker_logs import LINE_BYTES, LogFile
from fog_agent.daemon.supervised_job import exit_reason
from fog_agent.daemon.supervisor import CANNOT_START
from fog_agent.shared import pipe, withheld_errors
from fog_agent.shared.config import AgentConfig
from fog_agent.shared.hardware_probes import memory_bytes, on_sd_card
from fog_agent.shared.http_config import HttpConfig
from fog_agent.shared.pipe_frames import UNFIT, Assign, LinkTerms, State, Stop, Throttle, WorkerSetup
from fog_agent.shared.policy import is_private
from fog_agent.shared.spawner_connection import Forked
from fog_common.bus.base import LinkStats
from fog_common.disclosure import SEE_CHECK, without_values
from fog_common.system.child_process import environment, resident_bytes
from fog_common.system.die_with_parent import tethered
from fog_common.system.logs import without_stamp
from fog_common.wire.control.link_report import TransferState
from fog_common.wire.control.messages import DesiredJob, WorkerState
from fog_common.wire.text import printable

log = logging.getLogger(__name__)

FIRST_PAUSE_S: Final = 1.0
LONGEST_PAUSE_S: Final = 600.0
"""Between two starts; the pause doubles, so that a machine without the memory for a spawner is not kept busy."""


class WarmSpawner:
    """An agent's own spawner (`warm_spawner`): a child of the daemon that is started again whenever it ends, and ends with the daemon."""

    def __init__(self, path: Path) -> None:
        self.socket = ""
        """Where the spawner listens; '' while it is not ready, and workers start without it."""
        threading.Thread(target=self._keep, args=(str(path),), name="spawner", daemon=True).start()

    def _keep(self, path: str) -> None:
        pause_s = FIRST_PAUSE_S
        while True:
            began = time.monotonic()
            try:
                why = exit_reason(self._run(path))
            except OSError as error:
                why = f"cannot start: {error}"
            if time.monotonic() - began > LONGEST_PAUSE_S:
                pause_s = FIRST_PAUSE_S
            log.warning("spawner gone reason=%r again_in_s=%.0f", why, pause_s)
            time.sleep(pause_s)
            pause_s = min(2 * pause_s, LONGEST_PAUSE_S)

    def _run(self, path: str) -> int:
        """Run one spawner to its end; returns its exit code."""
        command = tethered(sys.executable, "-m", "fog_agent.worker.spawner", "--socket", path)
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environment(), start_new_session=True) as process:
            for line in process.stdout or ():
                if line == b"ready\n":
                    self.socket = path
                    log.info("spawner ready pid=%d", process.pid)
            self.socket = ""
        return process.returncode


GRACE_S: Final = 10.0
"""Seconds after which a worker is killed that closed its socket but does not exit."""
LAST_LINES: Final = 3
"""Lines of its log that are told of a worker that a signal ended: the libraries under Python say there why they abort."""


class Reported(Struct, frozen=True):
    """A worker's report. urgent: pass it on at once."""

    job: str
    state: WorkerState
    urgent: bool
    link: LinkStats = LinkStats()
    transfers: tuple[TransferState, ...] = ()


class Ended(Struct, frozen=True):
    """The process is gone, or could not start. code: exit status, or minus the signal; hint: more, for a person."""

    job: str
    incarnation: int
    code: int
    hint: str = ""


WorkerEvent = Reported | Ended


class Process(Protocol):
    """A started worker process."""

    pid: int

    def wait(self) -> int:
        """Block until the process ends; returns its exit status, or minus the signal."""
        ...

    def kill(self) -> None: ...


Launch = Callable[[socket.socket, int], Process]
"""(the worker's end of the socket, file descriptor for its log) -> the process; OSError if it cannot start."""


class Workers:
    """All workers of one daemon. Methods are called by the daemon's owner thread and never block."""

    def __init__(self, config: AgentConfig, folder: Path, datasets: dict[str, str], on_event: Callable[[WorkerEvent], None]) -> None:
        self._config, self._folder, self._datasets, self._on_event = config, folder, datasets, on_event
        self._running: dict[str, _Worker] = {}
        self._throttle, self._link_terms = Throttle(), LinkTerms()
        self._warm = WarmSpawner(folder / "spawner.sock") if config.warm_spawner else None

    def start(self, job: str, incarnation: int, light: bool = False, http: HttpConfig | None = None) -> None:
        """light: the worker needs no torch, so it is not forked from a spawner, whose memory it would keep. http: see WorkerSetup."""
        config = self._config
        setup = WorkerSetup(
            node=config.node,
            site=config.site,
            tier=config.tier,
            fleet=config.fleet,
            broker=config.broker,
            identity=config.identity,
            state_dir=str(self._folder),
            job=job,
            incarnation=incarnation,
            datasets=self._datasets,
            weights=config.weights,
            allow_models=config.allow_models,
            modules=config.policy.modules,
            methods=config.methods,
            chunk_bytes=config.chunk_bytes,
            memory_bytes=config.memory_mb * 1_000_000 or memory_bytes()[0],
            sd_card=on_sd_card(config, self._folder),
            rows=config.policy.rows,
            privacy_budgets=config.policy.privacy_budgets,
            max_row_share=config.policy.max_row_share,
            withhold=config.policy.withhold,
            backend=config.backend,
            duty=config.duty,
            shares_machine=config.shares_machine,
            metrics=config.metrics,
            power=config.energy.model(config.tier),
            log_level=config.log_level,
            http=http,
            providers=config.providers,
            capture=config.policy.capture,
        )
        try:
            (self._folder / "logs").mkdir(parents=True, exist_ok=True)
            worker = _Worker(setup, self._launch(light), LogFile(self._folder, job), self._on_event)
        except OSError as error:  # the disk is full, or no file is left for its socket
            self._on_event(Ended(job, incarnation, CANNOT_START, f"cannot start: {error}"))
            return
        self._running[job] = worker
        if self._throttle.why:
            worker.throttle(self._throttle)
        if self._link_terms != LinkTerms():
            worker.set_link(self._link_terms)
        worker.start()

    def throttle(self, throttle: Throttle) -> None:
        """Tell all workers, and those that start later."""
        if throttle != self._throttle:
            log.info("%s", throttle.why or "training goes on at full speed")
            self._throttle = throttle
            for worker in self._running.values():
                worker.throttle(throttle)

    def set_link(self, terms: LinkTerms) -> None:
        """Tell all workers, and those that start later."""
        self._link_terms = terms
        for worker in self._running.values():
            worker.set_link(terms)

    def assign(self, job: str, desired: DesiredJob) -> None:
        if worker := self._running.get(job):
            worker.assign(desired)

    def stop(self, job: str) -> None:
        if worker := self._running.get(job):
            worker.stop()

    def kill(self, job: str) -> None:
        if worker := self._running.get(job):
            worker.kill()

    def ended(self, job: str) -> None:
        """Forget a worker whose `Ended` was handled."""
        self._running.pop(job, None)

    def resident_bytes(self) -> dict[str, int]:
        """Resident memory by job, from /proc, of the workers that have a process, each with that of its Learner."""
        sizes = {}
        for job, worker in self._running.items():
            if worker.pid and (size := resident_bytes(worker.pid)):
                sizes[job] = size + (sum(map(resident_bytes, children(worker.pid))) if worker.has_children else 0)
        return sizes

    def kill_all(self) -> None:
        for worker in self._running.values():
            worker.kill()

    def _launch(self, light: bool) -> Launch:
        spawner = self._config.spawner if self._warm is None else self._warm.socket
        if spawner and not light:
            return lambda sock, log_fd: Forked(spawner, sock, log_fd)
        command = list(self._config.worker_command) or [sys.executable, "-m", "fog_agent.worker"]
        return lambda sock, log_fd: _subprocess(command, sock, log_fd)


class _Worker:
    def __init__(self, setup: WorkerSetup, launch: Launch, log: LogFile, on_event: Callable[[WorkerEvent], None]) -> None:
        self._setup, self._launch, self._log, self._on_event = setup, launch, log, on_event
        self._assignment: deque[DesiredJob] = deque(maxlen=1)
        self._throttle: deque[Throttle] = deque(maxlen=1)
        self._link_terms: deque[LinkTerms] = deque(maxlen=1)
        self._orders: queue.SimpleQueue[bool] = queue.SimpleQueue()
        """One True per change; False ends the thread."""
        self._stop = False
        self._kill = False
        self._ours, self._theirs = socket.socketpair()
        self._process: Process | None = None
        self._gone = threading.Event()
        self._nonsense: str | None = None
        self._runs_user_code = False
        self._last_lines: deque[str] = deque(maxlen=LAST_LINES)
        self.pid = 0
        self.has_children = False

    def start(self) -> None:
        for name, run in (("life", self._live), ("write", self._write)):
            threading.Thread(target=run, name=f"{name} {self._setup.job}", daemon=True).start()

    def assign(self, desired: DesiredJob) -> None:
        self.has_children = "learner" in desired.spec or "strategy" in desired.spec
        self._runs_user_code = _has_user_code(desired.spec)
        self._log.private |= is_private(desired, self._setup.privacy_budgets)
        self._assignment.append(desired)
        self._orders.put(True)

    def throttle(self, throttle: Throttle) -> None:
        self._throttle.append(throttle)
        self._orders.put(True)

    def set_link(self, terms: LinkTerms) -> None:
        self._link_terms.append(terms)
        self._orders.put(True)

    def stop(self) -> None:
        self._stop = True
        self._orders.put(True)

    def kill(self) -> None:
        self._kill = True
        if self._process is not None:
            with contextlib.suppress(OSError):
                self._process.kill()

    def _live(self) -> None:
        """Thread: start the process and wait for its end. The kernel kills the process when this thread, its parent, dies."""
        setup, kills = self._setup, oom_kills()
        try:
            with self._theirs, self._output() as log_fd:
                process = self._process = self._launch(self._theirs, log_fd)
                self._theirs.close()
                code = self._wait(process)
            hint = self._nonsense or self._outgoing(code, _hint(code, list(self._last_lines), kills))
        except Exception as error:  # any failure must reach the core as an end
            self.kill()
            code, hint = CANNOT_START, f"cannot start: {error}"
        self._orders.put(False)
        self._ours.close()
        level, end = ("INFO", "stopped as asked") if self._stop and not code else ("WARNING", f"ended: {exit_reason(code, hint)}")
        self._log.append(f"{level} agent {setup.node}: the worker {end}")
        self._on_event(Ended(setup.job, setup.incarnation, code, hint))

    def _outgoing(self, code: int, hint: str) -> str:
        """Return the hint as it may leave the node. The end of the log stays here if the job is private, or if a user's code may have printed it."""
        ours = code == UNFIT or not self._runs_user_code
        if not hint or code == -signal.SIGKILL or (ours and not self._log.private):
            return hint if code >= 0 else without_values(hint)
        withheld_errors.record(Path(self._setup.state_dir), self._setup.job, f"its worker ended: {exit_reason(code, hint)}")
        return f"its last output may quote rows; {SEE_CHECK}"

    @contextlib.contextmanager
    def _output(self) -> Iterator[int]:
        """A file descriptor for the worker's output; all of it is in the log after the block."""
        ours, theirs = socket.socketpair()
        with ours, theirs:
            copier = threading.Thread(target=self._copy, args=(ours,), name=f"log {self._setup.job}", daemon=True)
            copier.start()
            try:
                yield theirs.fileno()
            finally:
                theirs.shutdown(socket.SHUT_WR)  # unlike a pipe it ends even if a grandchild holds it
                copier.join()

    def _copy(self, output: socket.socket) -> None:
        """Thread: copy the worker's output to the log, line by line."""
        with output.makefile("rb") as stream:
            while raw := stream.readline(LINE_BYTES):
                if line := raw.decode(errors="replace").rstrip():
                    self._log.append(line)
                    self._last_lines.append(printable(without_stamp(line).strip(), 300))

    def _wait(self, process: Process) -> int:
        """Pass on the reports of the process until it ends; returns its exit code."""
        self.pid = process.pid
        if self._kill:  # kill() was called during the start
            process.kill()
        reader = threading.Thread(target=self._read, args=(process,), name=f"read {self._setup.job}", daemon=True)
        reader.start()
        code = process.wait()
        self.pid = 0
        self._gone.set()
        with contextlib.suppress(OSError):  # ends `read` and a blocked `write`, even if a grandchild holds the other end
            self._ours.shutdown(socket.SHUT_RDWR)
        reader.join()
        return code

    def _read(self, process: Process) -> None:
        """Thread: pass on the worker's reports until its socket closes, then kill a process that does not end."""
        while True:
            try:
                frame = pipe.receive(self._ours)
            except Exception as error:
                self._nonsense = f"stopped, it sent an invalid message: {error}"
                process.kill()
                return
            if frame is None:
                break
            if isinstance(frame, State):
                self._on_event(Reported(self._setup.job, frame.state, frame.urgent, frame.link, frame.transfers))
        if not self._gone.wait(GRACE_S):
            process.kill()

    def _write(self) -> None:
        """Thread: send frames; blocks on a worker that does not read. A worker that cannot be told its job ends."""
        try:
            pipe.send(self._ours, self._setup)
            while self._orders.get():
                if self._throttle:
                    pipe.send(self._ours, self._throttle.popleft())
                if self._link_terms:
                    pipe.send(self._ours, self._link_terms.popleft())
                while self._assignment and not self._stop:
                    pipe.send(self._ours, Assign(self._assignment.popleft()))
                if self._stop:
                    pipe.send(self._ours, Stop())
                    return
        except OSError:
            return  # the worker is gone, as `life` reports
        except Exception as error:
            self._nonsense = f"stopped, its job could not be sent to it: {error}"
            self.kill()


# -- processes -----------------------------------------------------------------------------


def _subprocess(command: list[str], sock: socket.socket, log_fd: int) -> Process:
    """Start a worker in a session of its own, so that Ctrl-C in a terminal reaches only the daemon, which ends its workers in order."""
    fd = sock.fileno()
    tied = tethered(*command, "--fd", str(fd))
    return subprocess.Popen(tied, stdin=subprocess.DEVNULL, stdout=log_fd, stderr=log_fd, env=environment(), pass_fds=(fd,), start_new_session=True)


def _hint(code: int, last_lines: list[str], kills: int | None) -> str:
    """A hint for a person beside the exit code: out of memory, or the end of the worker's log; '' for none."""
    if code == -signal.SIGKILL:
        now = oom_kills()
        if now is None or kills is None:
            return "perhaps out of memory"
        return "out of memory (the kernel killed a process)" if now > kills else ""
    return " | ".join(last_lines if code < 0 else last_lines[-1:]) if code else ""


def _has_user_code(spec: Mapping[str, Any]) -> bool:
    """Whether the job has a Learner or a module of its user, in any section."""
    return any(key in ("learner", "import", "module") or (isinstance(value, dict) and _has_user_code(value)) for key, value in spec.items())


def oom_kills() -> int | None:
    """Number of processes that this kernel has killed for lack of memory; None if it is unknown."""
    try:
        with open("/proc/vmstat") as file:
            return next((int(line.split()[1]) for line in file if line.startswith("oom_kill ")), None)
    except OSError:
        return None


def children(pid: int) -> list[int]:
    """The processes that this one has started; [] if this system has no /proc. Not every kernel has /proc/PID/task/TID/children."""
    found = []
    for stat in glob.glob("/proc/[0-9]*/stat"):
        with contextlib.suppress(OSError, IndexError, ValueError):
            if int(Path(stat).read_bytes().rpartition(b")")[2].split()[1]) == pid:
                found.append(int(Path(stat).parent.name))
    return found

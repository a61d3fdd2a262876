"""The daemon's side of the shared process, which runs from its first worker's start to its last worker's end (ADR 102).

`fog_agent.worker.shared_process` describes what the two exchange.
"""

from __future__ import annotations

import contextlib
import os
import signal
import socket
import subprocess
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from io import BufferedReader, FileIO
from typing import Final

from fog_agent.daemon.node.worker_logs import MAX_LINE_BYTES
from fog_agent.shared.pipe_frames import BUSY_FLAG_BYTES
from fog_common.system.memory_files import memory_file
from fog_common.system.threads import start_thread

KILL_GRACE_S: Final = 15.0
"""A thread cannot be killed. If a worker has not ended this long after its socket was closed, the process is."""
MAX_STRIKES: Final = 3
STRIKE_LASTS_S: Final = 86_400.0

StartProcess = Callable[[socket.socket, int], "subprocess.Popen[bytes]"]


class Strikes:
    """Counts the crashes that each job may have caused."""

    def __init__(self) -> None:
        self._times: dict[str, list[float]] = {}

    def add(self, job: str, now: float) -> None:
        self._times[job] = [*self._times.get(job, ()), now][-MAX_STRIKES:]

    def on_process_crashed(self, jobs: Sequence[str], busy_jobs: Sequence[str], exit_code: int, now: float) -> None:
        """Suspect the jobs that were computing, or else the newest, unless the process was killed from outside."""
        for job in busy_jobs or (() if exit_code in (-signal.SIGKILL, -signal.SIGTERM) else jobs[-1:]):
            self.add(job, now)

    def is_moved_out(self, job: str, now: float) -> bool:
        return sum(now < at + STRIKE_LASTS_S for at in self._times.get(job, ())) >= MAX_STRIKES


class SharedProcess:
    """Any thread may call its methods. `start_process` takes the process's end of a socket, and its output."""

    def __init__(self, start_process: StartProcess) -> None:
        self.strikes = Strikes()
        self.lock = threading.Lock()
        self._start_process = start_process
        self._current: _Run | None = None

    def launch(self, job: str, sock: socket.socket, log_fd: int) -> Guest:
        """Start a worker, and the process if none runs. Raises OSError."""
        with self.lock:
            if self._current is None or not self._current.takes_guests:
                self._current = _Run(self, self._start_process)
            return Guest(self._current, job, sock, log_fd)


class _Run:
    """One life of the process."""

    def __init__(self, shared: SharedProcess, start_process: StartProcess) -> None:
        self.lock = shared.lock
        """Guards `guests` and `takes_guests`."""
        self.strikes = shared.strikes
        self.guests: list[Guest] = []
        self.takes_guests = True
        self.ended = threading.Event()
        self._was_killed = False
        self.control, theirs = socket.socketpair()
        started = Future[subprocess.Popen[bytes]]()
        start_thread("shared", self._run, start_process, theirs, started)
        self.process = started.result()

    def kill(self) -> None:
        self.takes_guests = False
        self._was_killed = True
        self.process.kill()

    def _run(self, start: StartProcess, theirs: socket.socket, started: Future[subprocess.Popen[bytes]]) -> None:
        """The kernel kills the process when this thread ends."""
        try:
            output_fd, write_fd = os.pipe()
            output = FileIO(output_fd)
            with theirs, FileIO(write_fd, "w"):
                process = start(theirs, write_fd)
        except Exception as error:
            self.control.close()
            started.set_exception(error)
            return
        started.set_result(process)
        with process, self.control, BufferedReader(output) as lines:
            while line := lines.readline(MAX_LINE_BYTES):
                with self.lock:
                    for guest in self.guests:
                        guest.write_log(line)
            with self.lock:
                self.takes_guests = False
                jobs = [guest.job for guest in self.guests]
                busy_jobs = [guest.job for guest in self.guests if guest.is_busy]
        if not self._was_killed:
            self.strikes.on_process_crashed(jobs, busy_jobs, process.returncode, time.monotonic())
        self.ended.set()


class Guest:
    """A worker in the shared process, with the interface of `worker_processes.Process`."""

    def __init__(self, run: _Run, job: str, sock: socket.socket, log_fd: int) -> None:
        self.job = job
        self.pid = run.process.pid
        self._run = run
        self._log_fd = log_fd
        self._kill_timer: threading.Timer | None = None
        with contextlib.ExitStack() as stack:
            self._sock = stack.enter_context(sock.dup())
            self._busy_flags = stack.enter_context(memory_file())
            self._busy_flags.truncate(BUSY_FLAG_BYTES)
            self._exit_socket, theirs = map(stack.enter_context, socket.socketpair())
            socket.send_fds(run.control, [b"w"], [sock.fileno(), log_fd, theirs.fileno(), self._busy_flags.fileno()])
            theirs.close()
            self._resources = stack.pop_all()
        run.guests.append(self)

    @property
    def is_busy(self) -> bool:
        return any(os.pread(self._busy_flags.fileno(), BUSY_FLAG_BYTES, 0))

    def write_log(self, line: bytes) -> None:
        with contextlib.suppress(OSError):
            os.write(self._log_fd, line)

    def wait(self) -> int:
        run = self._run
        reply = b""
        with contextlib.suppress(OSError):
            reply = self._exit_socket.recv(1)
        if not reply and not run.ended.wait(KILL_GRACE_S):  # the worker's thread has failed in its cleaning up
            run.kill()
            run.ended.wait()
        with run.lock, self._resources:
            run.guests.remove(self)
            if self._kill_timer is not None:
                self._kill_timer.cancel()
            if is_last := not run.guests:
                run.kill()
        if is_last:
            run.ended.wait()
        if not reply:
            return run.process.returncode
        if reply[0]:
            run.strikes.add(self.job, time.monotonic())
        return reply[0] if self._kill_timer is None else -signal.SIGKILL

    def kill(self) -> None:
        with self._run.lock:
            if self._run.guests == [self]:
                self._run.kill()
            elif self in self._run.guests and self._kill_timer is None:
                self._kill_timer = threading.Timer(KILL_GRACE_S, self._kill_process)
                self._kill_timer.daemon = True
                self._kill_timer.start()
                self._sock.shutdown(socket.SHUT_RDWR)

    def _kill_process(self) -> None:
        self._run.strikes.add(self.job, time.monotonic())
        self._run.kill()

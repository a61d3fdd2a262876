"""Runs one decoder for a camera, for all of the process's jobs that read it (ADR 103).

FFmpeg parses whatever the camera sends, and may hang or crash on it. It therefore runs in a child process
(`decoder.py`), which is replaced if it ends or stops reporting.
"""

from __future__ import annotations

import contextlib
import socket
import subprocess
import threading
import time
from collections import Counter
from collections.abc import Callable
from typing import Final

from msgspec.structs import replace

from fog_agent.sources.decoder_messages import (
    MAX_REPORT_GAP_S,
    Crashed,
    Open,
    Report,
    Take,
    Taken,
    TakeWhole,
    WholePicture,
    receive_message,
    send_message,
)
from fog_common.system.child_process import add_child_cpu_time, cpu_seconds
from fog_common.system.child_start import module_command, start_child
from fog_common.wire.text import printable

START_TIMEOUT_S: Final = 60.0
"""The time that a new decoder has for its imports, which are slow on a busy board."""
FIRST_RESTART_S: Final = 0.25
MAX_RESTART_S: Final = 4.0

_running: Final[dict[tuple[str, Open], SharedDecoder]] = {}
_running_lock: Final = threading.Lock()


class _DecoderError(Exception):
    """An exception has ended the decoder. The message is its type."""


class SharedDecoder:
    """It runs from the first `join` until its last taker leaves."""

    def __init__(self, name: str, settings: Open) -> None:
        self._key = (name, settings)
        self._settings = settings
        self._supervisor = threading.Thread(target=self._supervise, name=f"camera-{name}", daemon=True)
        self._closed = threading.Event()
        self.changed = threading.Condition()
        """Guards everything below."""
        self.takers: dict[object, int] = {}
        """The number of the last frame or part that each has had."""
        self.totals = Report()
        self.faults: Counter[str] = Counter()
        self.process: subprocess.Popen[bytes] | None = None
        self.connection: socket.socket | None = None
        """The connection to a decoder that is ready for requests."""
        self._tickets = 0
        self._replies_due_at: dict[int, float] = {}
        self._replies: dict[int, Taken | WholePicture | None] = {}
        """It has a key for each request whose caller still waits."""

    def join(self, taker: object) -> SharedDecoder:
        """Add the taker to the camera's running decoder, and return that. If there is none, this one is started."""
        with _running_lock:
            decoder = _running.setdefault(self._key, self)
            with decoder.changed:
                decoder.takers[taker] = decoder.totals.parts
            if decoder is self:
                self._supervisor.start()
        return decoder

    def leave(self, taker: object) -> None:
        with _running_lock, self.changed:
            self.changed.notify_all()
            if self.takers.pop(taker, None) is None or self.takers:
                return
            del _running[self._key]
            self._closed.set()
            if self.process is not None:
                self.process.kill()
        self._supervisor.join(MAX_REPORT_GAP_S)

    def ask(
        self, request: Take | TakeWhole, timeout_s: float, gives_up: Callable[[], bool]
    ) -> Taken | WholePicture | None:
        """Return the reply, or None if it does not come in time. The caller holds `changed`."""
        if self.connection is None:
            return None
        self._tickets = ticket = self._tickets + 1
        self._replies[ticket] = None
        self._replies_due_at[ticket] = time.monotonic() + (request.timeout_s if isinstance(request, Take) else 0.0)
        with contextlib.suppress(OSError):  # the supervisor notices a decoder that has gone
            send_message(self.connection, replace(request, ticket=ticket))
        self.changed.wait_for(lambda: ticket not in self._replies_due_at or gives_up(), timeout_s)
        return self._replies.pop(ticket, None)

    def _supervise(self) -> None:
        """Run one decoder after another. The kernel kills a decoder when this thread ends."""
        pause_s = FIRST_RESTART_S
        while not self._closed.is_set():
            started_at = time.monotonic()
            remedy = "check the free memory, or try another codec"
            try:
                fault, text = self._run_decoder()
            except _DecoderError as error:
                fault, text = "decoder_crashed", f"the decoder crashed with {error}"
                if str(error) != "MemoryError":
                    remedy = "try another release of PyAV, and report it as a bug"
            except OSError as error:
                fault, text = "decoder_crashed", f"the decoder could not be started ({error.strerror})"
            if self._closed.is_set():
                return
            with self.changed:
                self.faults[fault] += 1
                self.totals.last_fault = text
                self.totals.problem = f"{text}; if that goes on, {remedy}"
            has_lasted = time.monotonic() - started_at > START_TIMEOUT_S
            pause_s = FIRST_RESTART_S if has_lasted else min(2 * pause_s, MAX_RESTART_S)
            self._closed.wait(pause_s)

    def _run_decoder(self) -> tuple[str, str]:
        """Run a decoder until it ends or hangs. Return the fault's name and its description."""
        ours, theirs = socket.socketpair()
        with ours:
            with theirs:  # its output is dropped, since FFmpeg's messages and tracebacks quote the address
                command = module_command("fog_agent.sources.decoder")
                process = start_child(command, {"OPENBLAS_NUM_THREADS": "1"}, stdin=theirs)
            has_hung = False
            try:
                with self.changed:
                    self.process = process
                self._listen(ours, process.pid)
            except TimeoutError:
                has_hung = True
            except (EOFError, OSError):
                pass
            finally:
                with self.changed:
                    self.process = self.connection = None
                    self._replies, self._replies_due_at = {}, {}
                    # The next decoder goes on counting parts, and counts its frames anew.
                    self.takers = dict.fromkeys(self.takers, self.totals.parts)
                    self.changed.notify_all()
                process.kill()
                process.wait()
        if has_hung:
            return "decoder_hung", "the decoder hung and was stopped"
        return "decoder_crashed", f"the decoder crashed with exit code {process.returncode}"

    def _listen(self, connection: socket.socket, pid: int) -> None:
        """Take in the decoder's messages. Raises TimeoutError if one of its threads hangs."""
        connection.settimeout(START_TIMEOUT_S)
        parts = self._settings.parts and replace(self._settings.parts, counted=self.totals.parts)
        send_message(connection, replace(self._settings, parts=parts))
        counted_cpu_s = 0.0
        while not self._closed.is_set():
            message = receive_message(connection)
            if isinstance(message, Crashed):
                raise _DecoderError(printable(message.exception_type, 60))
            if isinstance(message, Report):
                cpu_s = max(cpu_seconds(pid), counted_cpu_s)
                add_child_cpu_time(cpu_s - counted_cpu_s)
                counted_cpu_s = cpu_s
            with self.changed:
                if self.connection is None:
                    connection.settimeout(MAX_REPORT_GAP_S)
                    self.connection = connection
                    self.changed.notify_all()
                if isinstance(message, Taken | WholePicture):
                    self._replies_due_at.pop(message.ticket, None)
                    if message.ticket in self._replies:
                        self._replies[message.ticket] = message
                        self.changed.notify_all()
                elif isinstance(message, Report):
                    self._add(message)
                if any(time.monotonic() > due_at + MAX_REPORT_GAP_S for due_at in self._replies_due_at.values()):
                    raise TimeoutError

    def _add(self, report: Report) -> None:
        totals = self.totals
        totals.received += report.received
        totals.parts += report.parts
        totals.last_fault = report.last_fault or totals.last_fault
        self.faults.update(report.faults)
        if report.problem or report.live_until:  # a new decoder that knows nothing yet leaves the state as it is
            totals.problem = report.problem
            totals.blindness = report.blindness
            totals.live_until = report.live_until

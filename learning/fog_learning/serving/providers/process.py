"""Runs an ONNX Runtime execution provider (an accelerator such as CUDA) in a child process of a serving worker.

This isolates the worker from the provider's crashes, hangs and slow model loads (ADR 58). The worker sends commands
over a socket, each a dict with the action (`load`, `run` or `drop`) under `do`, together with named arrays. A test run
checks a loaded graph, whereas other runs answer a client's request.
"""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import threading
import time
import weakref
from collections.abc import Callable, Mapping
from contextlib import suppress
from math import inf
from typing import Any, Final, NamedTuple

import numpy as np

from fog_common.errors import OpError
from fog_common.system import child_process
from fog_common.system.child_process import resident_bytes
from fog_common.system.child_start import module_command, start_child
from fog_common.system.framing import is_readable
from fog_learning.serving.inference.session import Feed
from fog_learning.serving.providers.comparison import Outputs
from fog_learning.training.process import pipe

POLL_S: Final = 0.02
"""The seconds between checks that the caller still wants the result of a run."""
WATCH_INTERVAL_S: Final = 0.5


class ProviderError(OpError):
    """A provider cannot load or run a graph. The text holds no values of a request."""


class ProviderLimits(NamedTuple):
    threads: int = 1
    memory_bytes: int = 0
    """The limit for the worker and the child process together. 0 means no limit."""
    load_s: float = 1800.0
    """The timeout for a load, and for each test run after it, in which TensorRT builds its engine."""
    run_s: float = 60.0
    """The timeout for any other command."""


class ProviderProcess:
    """The worker's handle on the child process of one provider.

    The process starts with the first graph, and executes one command at a time, from any thread. A supervisor thread
    kills it when it misses a deadline, exceeds the memory limit or has no graph left. Once `exit_reason` is set, the
    process is never restarted and the caller needs a new ProviderProcess.
    """

    def __init__(
        self, provider: str, limits: ProviderLimits, module: str = "fog_learning.serving.providers.child"
    ) -> None:
        self._provider = provider
        self._limits = limits
        self._module = module
        self.exit_reason: str | None = None
        """Why the process has ended, or None while it runs."""
        self._socket, self._child_socket = socket.socketpair()
        weakref.finalize(self, self._socket.close)
        self._command_lock = threading.Lock()
        """Held from sending a command until its reply has been read."""
        self._is_busy_for_long = False
        """Whether the current command is a load, a test run, or a run that nobody waits for any more."""
        self._reply_deadline = inf, 0.0
        """When the current reply is due, and the timeout in seconds from which that follows."""
        self._cpu_s = 0.0
        self._graphs_lock = threading.Lock()
        self._last_graph_id = 0
        self._live_graph_ids: set[int] = set()
        self._dropped_graph_ids: list[int] = []
        self._hung_up = threading.Event()
        self._ended = threading.Event()

    def new_graph(self) -> RemoteGraph | None:
        """Return a handle into which one graph can be loaded, or None if the process has ended."""
        with self._graphs_lock:
            if self.exit_reason:
                return None
            self._last_graph_id += 1
            self._live_graph_ids.add(self._last_graph_id)
            graph = RemoteGraph(self, self._last_graph_id)
            weakref.finalize(graph, self._dropped_graph_ids.append, self._last_graph_id)
            if self._last_graph_id == 1:
                threading.Thread(target=self._supervise, name=self._provider, daemon=True).start()
        return graph

    def execute(
        self, command: Mapping[str, Any], arrays: Feed, is_awaited: Callable[[], bool] | None = None
    ) -> Outputs | None:
        """Send a command and return its outputs. Raises ProviderError if it fails.

        A run for a request passes `is_awaited`. The result is then None as soon as that returns False, or if the
        process is busy with a long command.
        """
        # The first try does not block, so that a request gives up at once if the process is busy with a long command.
        while not self._command_lock.acquire(blocking=False):
            if is_awaited is not None and (self._is_busy_for_long or not is_awaited()):
                return None
            if self._command_lock.acquire(timeout=POLL_S):
                break
        self._is_busy_for_long = is_awaited is None
        self._send(command, arrays, self._limits.load_s if self._is_busy_for_long else self._limits.run_s)
        if is_awaited is not None:
            while not is_readable(self._socket.fileno(), POLL_S):
                if not is_awaited():
                    self._is_busy_for_long = True
                    threading.Thread(target=self._discard_reply, name=self._provider, daemon=True).start()
                    return None
        return self._receive_reply()

    def _send(self, command: Mapping[str, Any], arrays: Feed, limit_s: float) -> None:
        self._reply_deadline = time.monotonic() + limit_s, limit_s
        with suppress(OSError):  # the reply is then missing, too
            pipe.send(self._socket, command, {"arrays": arrays})

    def _receive_reply(self) -> Outputs:
        """Read the reply to the current command, and release the command lock."""
        try:
            reply, array_groups = pipe.receive(self._socket)
            child_process.add_child_cpu_time(reply["cpu_s"] - self._cpu_s)
            self._cpu_s = reply["cpu_s"]
        except (EOFError, OSError):
            self._hung_up.set()
            self._ended.wait()
            raise ProviderError(self.exit_reason) from None
        finally:
            self._reply_deadline = (inf, 0.0)
            self._is_busy_for_long = False
            self._command_lock.release()
        if reply["error"]:
            raise ProviderError(reply["error"])
        return list(array_groups["arrays"].values())

    def _discard_reply(self) -> None:
        with suppress(ProviderError):
            self._receive_reply()

    def _supervise(self) -> None:
        """Start the process, and kill it once there is a reason to.

        This runs on its own thread. The kernel kills the process if this thread, its parent, dies.
        """
        fd = self._child_socket.fileno()
        command = module_command(self._module, str(fd), self._provider, str(self._limits.threads))
        process = None
        try:
            with self._child_socket:
                process = start_child(command, pass_fds=(fd,))
        except OSError as error:
            self.exit_reason = f"its process cannot start: {error.strerror or error}"
        else:
            while not self.exit_reason:
                if self._hung_up.wait(WATCH_INTERVAL_S):
                    with suppress(subprocess.TimeoutExpired):
                        process.wait(WATCH_INTERVAL_S)
                with self._graphs_lock:
                    self.exit_reason = self._reason_to_end(process)
            process.kill()
        with suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)
        self._ended.set()
        if process is not None:
            process.wait()

    def _reason_to_end(self, process: subprocess.Popen[bytes]) -> str | None:
        """Return why the process must end, or None. Also tell it to free the graphs that were garbage-collected."""
        deadline, limit_s = self._reply_deadline
        max_bytes = self._limits.memory_bytes
        if (code := process.poll()) is not None:
            cause = signal.strsignal(-code) if code < 0 else f"exit code {code}"
            return f"its process ended: {cause}"
        if self._hung_up.is_set():
            return "its process has closed the connection"
        if time.monotonic() > deadline:
            return f"it did not answer within {limit_s:g} s"
        if max_bytes and (used_bytes := resident_bytes(process.pid) + resident_bytes(os.getpid())) > max_bytes:
            return (
                f"it and the worker used {used_bytes // 1_000_000} MB, "
                f"and this node's workers may use {max_bytes // 1_000_000} MB (memory_mb)"
            )
        if self._dropped_graph_ids and self._command_lock.acquire(blocking=False):
            dropped = [self._dropped_graph_ids.pop() for _ in range(len(self._dropped_graph_ids))]
            self._live_graph_ids.difference_update(dropped)
            self._send({"do": "drop", "graphs": dropped}, {}, self._limits.run_s)
            threading.Thread(target=self._discard_reply, name=self._provider, daemon=True).start()
        return None if self._live_graph_ids else "it has no graph left"


class RemoteGraph:
    """A graph in a provider's process. The process frees it once this object is garbage-collected."""

    def __init__(self, process: ProviderProcess, graph_id: int) -> None:
        self.process = process
        self._graph_id = graph_id

    def load(self, content: bytes) -> None:
        self.process.execute({"do": "load", "graph": self._graph_id}, {"content": np.frombuffer(content, np.uint8)})

    def run(self, outputs: list[str], feed: Feed, is_awaited: Callable[[], bool] | None = None) -> Outputs | None:
        """Run the graph through `execute`. Without `is_awaited` this is a test run, whose errors may quote inputs."""
        is_test_run = is_awaited is None
        command = {"do": "run", "graph": self._graph_id, "outputs": outputs, "trial": is_test_run}
        return self.process.execute(command, feed, is_awaited)

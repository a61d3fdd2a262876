"""The process in which one provider computes for a worker. Its crashes, hangs and long loads then cost the worker nothing (ADR 58)."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
import threading
import time
import weakref
from collections.abc import Callable, Mapping
from contextlib import suppress
from math import inf
from select import POLLIN, poll
from typing import Any, Final, NamedTuple

import numpy as np

from fog_common.errors import OpError
from fog_common.system import child_process, die_with_parent
from fog_common.system.child_process import resident_bytes
from fog_learning.serving.inference.session import Feed
from fog_learning.serving.providers.comparison import Outputs
from fog_learning.training.process import pipe

POLL_S: Final = 0.02
"""Seconds between two questions whether a run is still awaited."""
WATCH_INTERVAL_S: Final = 0.5


class ProviderError(OpError):
    """A provider cannot load or run a graph. The text holds no values of a request."""


class ProviderLimits(NamedTuple):
    threads: int = 1
    memory_bytes: int = 0
    """Of the worker and the process together; 0: any."""
    load_s: float = 1800.0
    """For a load, and for each of its trials, in which TensorRT builds its engine."""
    run_s: float = 60.0


class ProviderProcess:
    """Takes one order at a time, from any thread. It ends with the last of its graphs."""

    def __init__(
        self, provider: str, limits: ProviderLimits, module: str = "fog_learning.serving.providers.child"
    ) -> None:
        self._provider, self._limits, self._module = provider, limits, module
        self.exit_reason: str | None = None
        """Why it has ended; None while it runs."""
        self._socket, self._child_socket = socket.socketpair()
        weakref.finalize(self, self._socket.close)
        self._command_lock = threading.Lock()
        """Held from an order until its reply."""
        self._is_busy_for_long = False
        """The order is a load, or a run that nobody awaits any more."""
        self._reply_deadline = inf, 0.0
        """(time, seconds allowed) of its reply."""
        self._cpu_s = 0.0
        self._graphs_lock = threading.Lock()
        self._last_graph_id = 0
        self._live_graph_ids: set[int] = set()
        self._dropped_graph_ids: list[int] = []
        self._hung_up, self._ended = threading.Event(), threading.Event()

    def new_graph(self) -> RemoteGraph | None:
        """A place for one graph; None if the process has ended."""
        with self._graphs_lock:
            if self.exit_reason:
                return None
            self._last_graph_id += 1
            self._live_graph_ids.add(self._last_graph_id)
            weakref.finalize(
                graph := RemoteGraph(self, self._last_graph_id), self._dropped_graph_ids.append, self._last_graph_id
            )
            if self._last_graph_id == 1:
                threading.Thread(target=self._supervise, name=self._provider, daemon=True).start()
        return graph

    def execute(
        self, command: Mapping[str, Any], arrays: Feed, is_awaited: Callable[[], bool] | None = None
    ) -> Outputs | None:
        """ProviderError if the order fails. awaited: given for a run; the result is None once it says no, or if the process is occupied for long."""
        while not self._command_lock.acquire(blocking=False):
            if is_awaited is not None and (self._is_busy_for_long or not is_awaited()):
                return None
            if self._command_lock.acquire(timeout=POLL_S):
                break
        self._is_busy_for_long = is_awaited is None
        self._send(command, arrays, self._limits.load_s if self._is_busy_for_long else self._limits.run_s)
        if is_awaited is not None:
            (poller := poll()).register(self._socket, POLLIN)
            while not poller.poll(1000 * POLL_S):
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
        """Ends the turn."""
        try:
            values, groups = pipe.receive(self._socket)
            child_process.add_child_cpu_time(values["cpu_s"] - self._cpu_s)
            self._cpu_s = values["cpu_s"]
        except (EOFError, OSError):
            self._hung_up.set()
            self._ended.wait()
            raise ProviderError(self.exit_reason) from None
        finally:
            self._reply_deadline, self._is_busy_for_long = (inf, 0.0), False
            self._command_lock.release()
        if values["error"]:
            raise ProviderError(values["error"])
        return list(groups["arrays"].values())

    def _discard_reply(self) -> None:
        with suppress(ProviderError):
            self._receive_reply()

    def _supervise(self) -> None:
        """Thread: start the process, and end it when that is due. The kernel kills it when this thread, its parent, dies."""
        fd, limits = self._child_socket.fileno(), self._limits
        command = die_with_parent.command_tied_to_parent(
            sys.executable, "-m", self._module, str(fd), self._provider, str(limits.threads)
        )
        null = subprocess.DEVNULL  # a library's messages may quote inputs
        process = None
        try:
            with self._child_socket:
                process = subprocess.Popen(
                    command, stdin=null, stdout=null, stderr=null, env=child_process.child_environment(), pass_fds=(fd,)
                )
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
        (deadline, limit_s), max_bytes = self._reply_deadline, self._limits.memory_bytes
        if (code := process.poll()) is not None:
            return f"its process ended: {signal.strsignal(-code) if code < 0 else f'exit code {code}'}"
        if self._hung_up.is_set():
            return "its process has closed the connection"
        if time.monotonic() > deadline:
            return f"it did not answer within {limit_s:g} s"
        if max_bytes and (used_bytes := resident_bytes(process.pid) + resident_bytes(os.getpid())) > max_bytes:
            return f"it and the worker used {used_bytes // 1_000_000} MB, and this node's workers may use {max_bytes // 1_000_000} MB (memory_mb)"
        if self._dropped_graph_ids and self._command_lock.acquire(blocking=False):
            dropped = [self._dropped_graph_ids.pop() for _ in range(len(self._dropped_graph_ids))]
            self._live_graph_ids.difference_update(dropped)
            self._send({"do": "drop", "graphs": dropped}, {}, self._limits.run_s)
            threading.Thread(target=self._discard_reply, name=self._provider, daemon=True).start()
        return None if self._live_graph_ids else "it has no graph left"


class RemoteGraph:
    """A graph in such a process, which frees it when this object is gone."""

    def __init__(self, process: ProviderProcess, graph_id: int) -> None:
        self.process, self._graph_id = process, graph_id

    def load(self, content: bytes) -> None:
        self.process.execute({"do": "load", "graph": self._graph_id}, {"content": np.frombuffer(content, np.uint8)})

    def run(self, outputs: list[str], feed: Feed, is_awaited: Callable[[], bool] | None = None) -> Outputs | None:
        """See `execute`. Without `is_awaited` it is a trial, whose errors may quote its made-up inputs."""
        return self.process.execute(
            {"do": "run", "graph": self._graph_id, "outputs": outputs, "trial": is_awaited is None}, feed, is_awaited
        )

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
WATCH_S: Final = 0.5


class ProviderError(OpError):
    """A provider cannot load or run a graph. The text holds no values of a request."""


class Limits(NamedTuple):
    threads: int = 1
    memory_bytes: int = 0
    """Of the worker and the process together; 0: any."""
    load_s: float = 1800.0
    """For a load, and for each of its trials, in which TensorRT builds its engine."""
    run_s: float = 60.0


class ProviderProcess:
    """Takes one order at a time, from any thread. It ends with the last of its graphs."""

    def __init__(self, provider: str, limits: Limits, module: str = "fog_learning.serving.providers.child") -> None:
        self._provider, self._limits, self._module = provider, limits, module
        self.why: str | None = None
        """Why it has ended; None while it runs."""
        self._socket, self._theirs = socket.socketpair()
        weakref.finalize(self, self._socket.close)
        self._turn = threading.Lock()
        """Held from an order until its reply."""
        self._slow = False
        """The order is a load, or a run that nobody awaits any more."""
        self._due = inf, 0.0
        """(time, seconds allowed) of its reply."""
        self._cpu_s = 0.0
        self._count = threading.Lock()
        self._graphs = 0
        self._live: set[int] = set()
        self._dropped: list[int] = []
        self._hung_up, self._ended = threading.Event(), threading.Event()

    def graph(self) -> RemoteGraph | None:
        """A place for one graph; None if the process has ended."""
        with self._count:
            if self.why:
                return None
            self._graphs += 1
            self._live.add(self._graphs)
            weakref.finalize(graph := RemoteGraph(self, self._graphs), self._dropped.append, self._graphs)
            if self._graphs == 1:
                threading.Thread(target=self._watch, name=self._provider, daemon=True).start()
        return graph

    def ask(self, order: Mapping[str, Any], arrays: Feed, awaited: Callable[[], bool] | None = None) -> Outputs | None:
        """ProviderError if the order fails. awaited: given for a run; the result is None once it says no, or if the process is occupied for long."""
        while not self._turn.acquire(blocking=False):
            if awaited is not None and (self._slow or not awaited()):
                return None
            if self._turn.acquire(timeout=POLL_S):
                break
        self._slow = awaited is None
        self._send(order, arrays, self._limits.load_s if self._slow else self._limits.run_s)
        if awaited is not None:
            (replied := poll()).register(self._socket, POLLIN)
            while not replied.poll(1000 * POLL_S):
                if not awaited():
                    self._slow = True
                    threading.Thread(target=self._discard, name=self._provider, daemon=True).start()
                    return None
        return self._reply()

    def _send(self, order: Mapping[str, Any], arrays: Feed, limit_s: float) -> None:
        self._due = time.monotonic() + limit_s, limit_s
        with suppress(OSError):  # the reply is then missing, too
            pipe.send(self._socket, order, {"arrays": arrays})

    def _reply(self) -> Outputs:
        """Ends the turn."""
        try:
            values, groups = pipe.receive(self._socket)
            child_process.add_cpu(values["cpu_s"] - self._cpu_s)
            self._cpu_s = values["cpu_s"]
        except (EOFError, OSError):
            self._hung_up.set()
            self._ended.wait()
            raise ProviderError(self.why) from None
        finally:
            self._due, self._slow = (inf, 0.0), False
            self._turn.release()
        if values["error"]:
            raise ProviderError(values["error"])
        return list(groups["arrays"].values())

    def _discard(self) -> None:
        with suppress(ProviderError):
            self._reply()

    def _watch(self) -> None:
        """Thread: start the process, and end it when that is due. The kernel kills it when this thread, its parent, dies."""
        fd, limits = self._theirs.fileno(), self._limits
        command = die_with_parent.tethered(sys.executable, "-m", self._module, str(fd), self._provider, str(limits.threads))
        null = subprocess.DEVNULL  # a library's messages may quote inputs
        process = None
        try:
            with self._theirs:
                process = subprocess.Popen(command, stdin=null, stdout=null, stderr=null, env=child_process.environment(), pass_fds=(fd,))
        except OSError as error:
            self.why = f"its process cannot start: {error.strerror or error}"
        else:
            while not self.why:
                if self._hung_up.wait(WATCH_S):
                    with suppress(subprocess.TimeoutExpired):
                        process.wait(WATCH_S)
                with self._count:
                    self.why = self._reason_to_end(process)
            process.kill()
        with suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)
        self._ended.set()
        if process is not None:
            process.wait()

    def _reason_to_end(self, process: subprocess.Popen[bytes]) -> str | None:
        (due, limit_s), most = self._due, self._limits.memory_bytes
        if (code := process.poll()) is not None:
            return f"its process ended: {signal.strsignal(-code) if code < 0 else f'exit code {code}'}"
        if self._hung_up.is_set():
            return "its process has closed the connection"
        if time.monotonic() > due:
            return f"it did not answer within {limit_s:g} s"
        if most and (used := resident_bytes(process.pid) + resident_bytes(os.getpid())) > most:
            return f"it and the worker used {used // 1_000_000} MB, and this node's workers may use {most // 1_000_000} MB (memory_mb)"
        if self._dropped and self._turn.acquire(blocking=False):
            dropped = [self._dropped.pop() for _ in range(len(self._dropped))]
            self._live.difference_update(dropped)
            self._send({"do": "drop", "graphs": dropped}, {}, self._limits.run_s)
            threading.Thread(target=self._discard, name=self._provider, daemon=True).start()
        return None if self._live else "it has no graph left"


class RemoteGraph:
    """A graph in such a process, which frees it when this object is gone."""

    def __init__(self, process: ProviderProcess, number: int) -> None:
        self.process, self._number = process, number

    def load(self, content: bytes) -> None:
        self.process.ask({"do": "load", "graph": self._number}, {"content": np.frombuffer(content, np.uint8)})

    def run(self, outputs: list[str], feed: Feed, awaited: Callable[[], bool] | None = None) -> Outputs | None:
        """See `ask`. Without `awaited` it is a trial, whose errors may quote its made-up inputs."""
        return self.process.ask({"do": "run", "graph": self._number, "outputs": outputs, "trial": awaited is None}, feed, awaited)

"""Answers an operator's queries for the statistics of a data set on this node.

A child process (the "reader") computes and encrypts them, because the agent's daemon imports neither numpy nor
cryptography. It stays between the query for moments and that for histograms, so that the files are read only once.
"""

from __future__ import annotations

import socket
from collections.abc import Callable
from queue import Empty, SimpleQueue
from subprocess import Popen
from threading import Thread
from typing import Final

import msgspec

from fog_agent.daemon.supervised_job import exit_reason
from fog_agent.shared.config import AgentConfig, datasets
from fog_common.errors import ConfigError
from fog_common.system.child_start import module_command, start_child
from fog_common.system.framing import receive_frame, send_frame
from fog_common.system.memory import memory_limit_variables
from fog_common.system.threads import start_thread
from fog_common.wire.data.data_stats import StatsAnswer, StatsQuery, StatsWorkItem
from fog_common.wire.text import printable

KEEP_READER_S: Final = 30.0
"""How long a reader holds a data set in memory for the second query. A later one gets a new reader."""


class StatsReader:
    """Talks to the reader on a thread of its own, where `on_event` receives each answer or refusal."""

    def __init__(self, on_event: Callable[[StatsAnswer], None]) -> None:
        self._on_event = on_event
        self._queries: SimpleQueue[tuple[AgentConfig, StatsQuery]] = SimpleQueue()
        self._thread: Thread | None = None
        self._child: tuple[Popen[bytes], socket.socket] | None = None

    def measure(self, config: AgentConfig, query: StatsQuery) -> None:
        self._queries.put((config, query))
        self._thread = self._thread or start_thread("data stats", self._run)

    def _run(self) -> None:
        while True:
            try:
                config, query = self._queries.get(timeout=KEEP_READER_S if self._child else None)
            except Empty:
                self._end_child()
                continue
            request = query.request
            if request.limits is None or (self._child and self._child[0].poll() is not None):
                self._end_child()
            try:
                answer = self._ask_child(config, query)
            except (ConfigError, msgspec.MsgspecError, UnicodeError) as error:
                answer = StatsAnswer(config.node, request.ticket, refusal=printable(str(error), 500))
            if answer.refusal or request.limits or request.with_patterns or request.outline:  # no second query follows
                self._end_child()
            self._on_event(answer)

    def _ask_child(self, config: AgentConfig, query: StatsQuery) -> StatsAnswer:
        if (path := datasets(config).get(query.request.data)) is None:
            raise ConfigError("it has no such data set")
        # The paths of the CA, the certificate and the key, with which the child encrypts its answer.
        identity = () if config.identity is None else msgspec.structs.astuple(config.identity)
        work_item = StatsWorkItem(config.node, query, path, "class_counts" in config.policy.withhold, identity)
        process, channel = self._child = self._child or _start_reader(config.memory_mb)
        try:
            send_frame(channel, msgspec.msgpack.encode(work_item))
            return msgspec.msgpack.decode(receive_frame(channel), type=StatsAnswer)
        except (OSError, EOFError):
            raise ConfigError(f"its reader has ended: {exit_reason(process.wait())}") from None

    def _end_child(self) -> None:
        if self._child:
            (process, channel), self._child = self._child, None
            with process, channel:
                process.kill()


def _start_reader(memory_mb: int) -> tuple[Popen[bytes], socket.socket]:
    try:
        ours, theirs = socket.socketpair()
        with theirs:
            command = module_command("fog_learning.data.stats.answer")
            return start_child(command, memory_limit_variables(memory_mb * 1_000_000), stdin=theirs), ours
    except OSError as error:
        raise ConfigError(f"its reader has ended: cannot start a process: {error.strerror or error}") from None

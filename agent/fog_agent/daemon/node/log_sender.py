"""Answers the queries for a worker's log and for the agent's own.

A child process encrypts the text for its reader, because the agent's daemon does not import cryptography.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from pathlib import Path

from msgspec import UNSET
from msgspec.structs import replace

from fog_agent.daemon.node.agent_log import running_agent_log
from fog_agent.daemon.node.password_filter import PasswordFilter
from fog_agent.daemon.node.worker_logs import LogFile
from fog_agent.daemon.run_in_child import call_in_child
from fog_agent.shared.config import AgentConfig
from fog_common.disclosure import Problem
from fog_common.identity.config import IdentityConfig
from fog_common.system.threads import start_thread
from fog_common.wire.control.logs import MAX_LOG_CHUNK_BYTES, MAX_REFUSAL_CHARS, LogChunk, LogQuery, LogReader
from fog_common.wire.text import printable


class LogSender:
    """`on_chunk` receives each answer, possibly on another thread."""

    def __init__(self, config: AgentConfig, state_dir: Path, on_chunk: Callable[[LogChunk], None]) -> None:
        self._config = config
        self._state_dir = state_dir
        self._on_chunk = on_chunk
        self._busy = threading.Lock()
        self._last_sealed: tuple[object, LogChunk] | None = None
        """The child's last input and output. A page that shows a quiet log asks for the same lines again and again."""

    def answer(self, query: LogQuery, running: bool) -> None:
        """Answer a query. One that comes while another is being sealed is dropped, and the coordinator repeats it."""
        if query.reader is UNSET:
            self._on_chunk(self._read(query, running))
        elif self._busy.acquire(blocking=False):
            start_thread("sealed log", self._answer_sealed, query, query.reader, running)

    def _answer_sealed(self, query: LogQuery, reader: LogReader, running: bool) -> None:
        try:
            chunk = self._read(query, running)
            if chunk.text:
                chunk = replace(self._seal(reader, query.job, chunk), request_id=query.request_id)
        finally:
            self._busy.release()
        self._on_chunk(chunk)

    def _read(self, query: LogQuery, running: bool) -> LogChunk:
        # The node's owner decides whether a log that may quote private data leaves the node.
        share_private = bool(self._config.policy.logs)
        chunk = LogFile(self._state_dir, query.job).read_chunk(self._config.node, query, running, share_private)
        if query.job or chunk.refusal:
            return chunk
        text = chunk.text
        is_last_chunk = query.after is None or (bool(text) and not chunk.has_more)
        if is_last_chunk and (agent_log := running_agent_log()) is not None:
            text += agent_log.unwritten_text()
        if not text:
            return chunk
        # A password file may have changed since the agent's start.
        text = PasswordFilter(self._config).hide(text.decode(errors="replace")).encode()
        return replace(chunk, text=text[-3 * MAX_LOG_CHUNK_BYTES :])

    def _seal(self, reader: LogReader, job: str, chunk: LogChunk) -> LogChunk:
        order = (self._config.identity, reader, job, replace(chunk, request_id="", text=b""), chunk.text)
        if self._last_sealed is None or self._last_sealed[0] != order:
            sealed = call_in_child(_seal_in_child, *order)
            if isinstance(sealed, Problem):
                return _refusal(chunk, sealed.unsealed)
            self._last_sealed = (order, sealed)
        return self._last_sealed[1]


def _refusal(chunk: LogChunk, reason: str) -> LogChunk:
    return LogChunk(chunk.node, "", refusal=printable(f"it cannot be sealed: {reason}", MAX_REFUSAL_CHARS))


def _seal_in_child(
    identity: IdentityConfig | None, reader: LogReader, job: str, chunk: LogChunk, text: bytes
) -> LogChunk:
    from fog_common.errors import FogError
    from fog_common.identity.keyring import Keyring
    from fog_common.identity.log_encryption import seal_log_text

    try:
        keys = Keyring.read(identity) if identity else None
        sealed_text = seal_log_text(keys, reader, job, replace(chunk, text=text))
    except FogError as error:
        return _refusal(chunk, str(error))
    return replace(chunk, sealed_text=sealed_text)

"""`fogctl node logs` prints the log of a node's agent, which the node encrypts for this command alone.

The coordinator fetches each chunk of the log in the background, so a request is repeated until its chunk is there.
"""

from __future__ import annotations

import contextlib
import math
import time
from typing import TYPE_CHECKING, Final

from fog_common.errors import ConfigError, TimedOut, WireError
from fog_common.wire.api.requests import ReadAgentLog
from fog_common.wire.control.logs import MAX_LOG_CHUNK_BYTES, LogChunk, LogCursor
from fogctl.commands.nodes import NodeArgument
from fogctl.session import Session, option, switch
from fogctl.show.output import Output, write_line
from foglearn.job_polling import ask_with_retry

if TYPE_CHECKING:
    from foglearn.client import Client

MAX_TAIL_LINES: Final = 500
"""The most lines that one request can ask for. For more, the whole log is fetched."""
MAX_CHUNKS: Final = 16
"""An agent's whole log has fewer chunks, so that a faulty node cannot keep the command busy."""
MIN_WAIT_S: Final = 60.0
"""How long a node that is online may take for a chunk, since its link may be slow."""
FETCH_RETRY_S: Final = 0.2
FOLLOW_INTERVAL_S: Final = 2.0


def logs(
    session: Session,
    node: NodeArgument,
    follow: bool = switch("Keep printing new lines until Ctrl-C.", flag="--follow -f"),
    lines: int = option(100, "Number of recent lines to show.", min=1),
) -> None:
    """Show the log of a node's agent, oldest first. Only admins may."""
    out = session.out
    if follow and out.json:
        raise ConfigError("--follow prints lines as they come, --json one object; leave one of them out")
    with session.client(watching=follow) as client:
        log = RemoteAgentLog(client, node, out, math.inf if follow else max(session.timeout, MIN_WAIT_S))
        if not follow:
            tail = log.last_lines(lines)
            out.result({"node": node, "lines": tail}, tail or [f"the log of {node} is empty"])
            return
        with contextlib.suppress(KeyboardInterrupt):  # the usual way to stop following
            new_lines = log.last_lines(lines)
            while True:
                for line in new_lines:
                    write_line(line)
                time.sleep(FOLLOW_INTERVAL_S)
                new_lines = log.next_lines()


class RemoteAgentLog:
    """Reads one agent's log. It waits `wait_s` for each chunk, and for an offline node only if that is infinite."""

    def __init__(self, client: Client, node: str, out: Output, wait_s: float) -> None:
        from fog_common.identity.log_encryption import AgentLogOpener

        signer = client.signer
        self._opener = AgentLogOpener(client.user, signer.keys if signer else None, signer is None or signer.insecure)
        self._client = client
        self._node = node
        self._out = out
        self._wait_s = wait_s
        self._cursor = LogCursor()
        self._has_warned = False

    def last_lines(self, count: int) -> list[str]:
        if count <= MAX_TAIL_LINES:
            chunk, lines = self._fetch(count, None)
            may_be_cut = len(lines) < count and sum(len(line.encode()) for line in lines) > MAX_LOG_CHUNK_BYTES // 2
            if not may_be_cut:
                self._cursor = chunk.end
                return lines[-count:]
        return self.next_lines()[-count:]

    def next_lines(self) -> list[str]:
        """Return the lines that follow those of the last call, or all lines at the first call."""
        new_lines: list[str] = []
        for _ in range(MAX_CHUNKS):
            chunk, lines = self._fetch(MAX_TAIL_LINES, self._cursor)
            if not lines:
                break
            if chunk.gap:
                self._out.note(f"some lines are missing here: {self._node} has rotated its log")
            self._cursor = chunk.end
            new_lines += lines
            if not chunk.has_more:
                break
        return new_lines

    def _fetch(self, count: int, after: LogCursor | None) -> tuple[LogChunk, list[str]]:
        from fog_common.identity.sealed_logs import text_lines

        reader = self._opener.reader
        chunk = self._wait_for_chunk(ReadAgentLog(self._node, reader.one_time_key, reader.certificate, count, after))
        try:
            lines = list(text_lines(self._opener.open(chunk, self._node)))
        except WireError as error:
            raise WireError(f"the log of {self._node} fails its check: {error}") from None
        if isinstance(chunk.sealed_text, bytes) and not self._has_warned:
            self._has_warned = True
            self._out.note("without certificates, the log is encrypted only against those who listen at the broker")
        return chunk, lines

    def _wait_for_chunk(self, request: ReadAgentLog) -> LogChunk:
        waits_forever = math.isinf(self._wait_s)
        deadline = time.monotonic() + self._wait_s
        last_absence = ""
        while True:
            reply = ask_with_retry(self._client, request) if waits_forever else self._client.ask(request)
            if reply.chunk is not None:
                return reply.chunk
            if (reply.offline and not waits_forever) or time.monotonic() >= deadline:
                raise TimedOut(
                    f"{reply.absent or f'{self._node} does not answer'}; "
                    "its log stays on the node, so ask again later, or wait for it with --follow"
                )
            if reply.absent not in ("", last_absence):
                self._out.note(f"{reply.absent}; waiting for it")
            last_absence = reply.absent
            time.sleep(FOLLOW_INTERVAL_S if reply.offline else FETCH_RETRY_S)

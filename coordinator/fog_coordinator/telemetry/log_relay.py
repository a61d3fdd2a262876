"""Questions of operators for workers' logs, on their way to the nodes and back. Pure; nothing of it is durable.

The coordinator never waits: a question sends a query to the node, and the same question fetches the node's piece once it is here.
"""

from __future__ import annotations

from typing import Final

from msgspec import Struct

from fog_common.wire.api.requests import ReadWorkerLog
from fog_common.wire.control.logs import LogChunk, LogQuery
from fog_coordinator.security.rate_limit import RateLimit
from fog_coordinator.state.effects import EffectQueue, SendToNode

MAX_OPEN_QUERIES: Final = 128
"""Open queries, each with at most one piece; beyond it the one that was not asked for longest is forgotten."""
QUERIES_PER_S: Final = 4.0
"""To one node, whatever the number of readers."""
RESEND_AFTER_S: Final = 3.0
"""Time after which a query without an answer is sent again."""
ABANDONED_AFTER_S: Final = 10.0
"""Time without a question after which a query and its piece are out of date."""


class OpenQuery(Struct):
    query: LogQuery
    opened_at: float
    last_polled_at: float
    resend_at: float
    chunk: LogChunk | None = None


class LogRelay:
    def __init__(self, nonce: str, effects: EffectQueue) -> None:
        self._nonce, self._effects = nonce, effects
        self._open_queries: dict[tuple[str, ReadWorkerLog], OpenQuery] = {}
        self._rate_limit = RateLimit(2 * QUERIES_PER_S, QUERIES_PER_S)
        self._query_count = 0

    def fetch(self, now: float, user: str, request: ReadWorkerLog, site: str) -> tuple[LogChunk | None, float]:
        """(the node's piece, or None while it is on its way; seconds since the question was first asked)."""
        open_query = self._open_queries.pop((user, request), None)
        if open_query is None or now > open_query.last_polled_at + ABANDONED_AFTER_S:
            self._query_count += 1
            open_query = OpenQuery(
                LogQuery(f"{self._nonce}-{self._query_count}", request.job, request.lines, request.after), now, now, now
            )
        if open_query.chunk is None:
            self._open_queries[user, request], open_query.last_polled_at = open_query, now
            if len(self._open_queries) > MAX_OPEN_QUERIES:
                del self._open_queries[next(iter(self._open_queries))]
            if now >= open_query.resend_at and self._rate_limit.try_acquire(now, request.node):
                open_query.resend_at = now + RESEND_AFTER_S
                self._effects.emit(SendToNode(request.node, site, open_query.query))
        return open_query.chunk, now - open_query.opened_at

    def on_chunk(self, chunk: LogChunk) -> None:
        """piece: its `node` is its sender."""
        for (_, request), open_query in self._open_queries.items():
            if (request.node, open_query.query.request_id) == (
                chunk.node,
                chunk.request_id,
            ) and open_query.chunk is None:
                open_query.chunk = chunk

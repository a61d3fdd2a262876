"""Relays operators' queries for data set statistics to the nodes and back. It does no I/O and stores nothing durably.

The coordinator never blocks, so the client polls. Its first request sends a query to the node, and a repetition
collects the answer once it has arrived. The coordinator looks into neither. A query's `ticket` is its id.
"""

from __future__ import annotations

from typing import Final

from msgspec import Struct

from fog_common.wire.api.data_stats import RelayedStats
from fog_common.wire.api.states import OFFLINE
from fog_common.wire.data.data_stats import StatsAnswer, StatsQuery, StatsRequest
from fog_coordinator.security.rate_limit import RateLimit
from fog_coordinator.state.effects import EffectQueue, SendToNode
from fog_coordinator.state.nodes.node import Node

MAX_OPEN_QUERIES: Final = 128
"""Beyond this number, the least recently polled query is dropped."""
QUERIES_PER_S: Final = 4.0
"""The rate of queries to one node, after a burst of twice as many."""
RESEND_AFTER_S: Final = 2.0
"""The delay before a query is sent again. A node that is still computing confirms that each time."""
ANSWER_TIMEOUT_S: Final = 10.0
"""After this long without any answer from the node, the operator is told that it is absent."""


class OpenStatsQuery(Struct):
    """One operator's query that waits for its node's answer, or for the operator to collect that."""

    last_seen_at: float
    """When the query was opened, or the node last answered it."""
    resend_at: float
    answer: StatsAnswer | None = None


class StatsRelay:
    """The open queries. Messages to nodes are queued in `effects`, for the caller to send."""

    def __init__(self, effects: EffectQueue) -> None:
        self._effects = effects
        self._open_queries: dict[tuple[str, str, str], OpenStatsQuery] = {}
        """The open queries by user, node and query id."""
        self._rate_limit = RateLimit(2 * QUERIES_PER_S, QUERIES_PER_S)

    def fetch(self, now: float, user: str, node: Node, request: StatsRequest) -> RelayedStats:
        """Return the node's answer, the reason why none will come, or an empty reply that means "poll again"."""
        key = (user, node.node, request.ticket)
        # A query that stays open is put back below, which keeps the dict in the order of the last poll.
        open_query = self._open_queries.pop(key, None) or OpenStatsQuery(last_seen_at=now, resend_at=now)
        if open_query.answer is not None:
            return RelayedStats(answer=open_query.answer)
        if node.state == OFFLINE:
            return RelayedStats(absent=f"offline ({node.reason})" if node.reason else "offline")
        if node.needs_upgrade:
            return RelayedStats(absent=node.upgrade_advice)
        if now >= open_query.last_seen_at + ANSWER_TIMEOUT_S:
            return RelayedStats(absent="no answer; the agent is cut off")
        self._open_queries[key] = open_query
        if len(self._open_queries) > MAX_OPEN_QUERIES:
            del self._open_queries[next(iter(self._open_queries))]
        if now >= open_query.resend_at and self._rate_limit.try_acquire(now, node.node):
            open_query.resend_at = now + RESEND_AFTER_S
            self._effects.emit(SendToNode(node.node, node.profile.site, StatsQuery(user, request)))
        return RelayedStats()

    def on_answer(self, now: float, answer: StatsAnswer) -> None:
        """Store a final answer, or note that the node is still computing. The caller has verified the sender."""
        for (_, node, request_id), open_query in self._open_queries.items():
            if (node, request_id) == (answer.node, answer.ticket) and open_query.answer is None:
                open_query.last_seen_at = now
                open_query.answer = answer if answer.is_final else None

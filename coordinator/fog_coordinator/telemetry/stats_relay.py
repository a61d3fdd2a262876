"""Operators' queries for statistics of data sets, on their way to the nodes and back. Pure; nothing of it is durable.

As with logs, a question sends a query to the node, and the same question fetches the answer once it is here. The coordinator opens neither.
"""

from __future__ import annotations

from typing import Final

from msgspec import Struct

from fog_common.wire.api.data_stats import RelayedStats
from fog_common.wire.api.states import OFFLINE
from fog_common.wire.data.data_stats import StatsAnswer, StatsAsk, StatsQuery
from fog_coordinator.security.rate_limit import RateLimit
from fog_coordinator.state.effects import EffectQueue, Tell
from fog_coordinator.state.nodes.node import Node

MOST_OPEN: Final = 128
"""Open queries; beyond it the one that was not asked for longest is forgotten."""
AGAIN_S: Final = 2.0
"""Time after which a query is sent again. A node that is at work says so each time."""
SILENT_S: Final = 10.0
"""Time without a word of the node after which the operator is told."""


class OpenStats(Struct):
    heard_at: float
    due_at: float
    answer: StatsAnswer | None = None


class StatsRelay:
    def __init__(self, out: EffectQueue) -> None:
        self._out = out
        self._open: dict[tuple[str, str, str], OpenStats] = {}
        """By user, node and ticket."""
        self._ration = RateLimit(8.0, 4.0)

    def fetch(self, now: float, user: str, node: Node, ask: StatsAsk) -> RelayedStats:
        key = (user, node.node, ask.ticket)
        asked = self._open.pop(key, None) or OpenStats(now, now)
        if asked.answer is not None:
            return RelayedStats(answer=asked.answer)
        if node.state == OFFLINE:
            return RelayedStats(absent=f"offline ({node.why})" if node.why else "offline")
        if now >= asked.heard_at + SILENT_S:
            return RelayedStats(absent="no answer; the agent is cut off, or too old to give statistics")
        self._open[key] = asked
        if len(self._open) > MOST_OPEN:
            del self._open[next(iter(self._open))]
        if now >= asked.due_at and self._ration.take(now, node.node):
            asked.due_at = now + AGAIN_S
            self._out.emit(Tell(node.node, node.profile.site, StatsQuery(user, ask)))
        return RelayedStats()

    def on_answer(self, now: float, answer: StatsAnswer) -> None:
        """answer: its `node` is its sender."""
        for (_, node, ticket), asked in self._open.items():
            if (node, ticket) == (answer.node, answer.ticket) and asked.answer is None:
                asked.heard_at, asked.answer = now, answer if answer.final else None

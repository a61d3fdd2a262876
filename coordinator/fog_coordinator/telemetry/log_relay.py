"""Questions of operators for workers' logs, on their way to the nodes and back. Pure; nothing of it is durable.

The coordinator never waits: a question sends a query to the node, and the same question fetches the node's piece once it is here.
"""

from __future__ import annotations

from typing import Final

from msgspec import Struct

from fog_common.wire.api.requests import ReadWorkerLog
from fog_common.wire.control.logs import LogPiece, LogQuery
from fog_coordinator.security.rate_limit import RateLimit
from fog_coordinator.state.effects import EffectQueue, Tell

MOST_OPEN: Final = 128
"""Open queries, each with at most one piece; beyond it the one that was not asked for longest is forgotten."""
QUERIES_PER_S: Final = 4.0
"""To one node, whatever the number of readers."""
AGAIN_S: Final = 3.0
"""Time after which a query without an answer is sent again."""
ABANDONED_S: Final = 10.0
"""Time without a question after which a query and its piece are out of date."""


class OpenQuery(Struct):
    query: LogQuery
    since: float
    asked_at: float
    due_at: float
    piece: LogPiece | None = None


class LogRelay:
    def __init__(self, nonce: str, out: EffectQueue) -> None:
        self._nonce, self._out = nonce, out
        self._open: dict[tuple[str, ReadWorkerLog], OpenQuery] = {}
        self._ration = RateLimit(2 * QUERIES_PER_S, QUERIES_PER_S)
        self._tickets = 0

    def fetch(self, now: float, user: str, question: ReadWorkerLog, site: str) -> tuple[LogPiece | None, float]:
        """(the node's piece, or None while it is on its way; seconds since the question was first asked)."""
        asked = self._open.pop((user, question), None)
        if asked is None or now > asked.asked_at + ABANDONED_S:
            self._tickets += 1
            asked = OpenQuery(LogQuery(f"{self._nonce}-{self._tickets}", question.job, question.lines, question.after), now, now, now)
        if asked.piece is None:
            self._open[user, question], asked.asked_at = asked, now
            if len(self._open) > MOST_OPEN:
                del self._open[next(iter(self._open))]
            if now >= asked.due_at and self._ration.take(now, question.node):
                asked.due_at = now + AGAIN_S
                self._out.emit(Tell(question.node, site, asked.query))
        return asked.piece, now - asked.since

    def on_piece(self, piece: LogPiece) -> None:
        """piece: its `node` is its sender."""
        for (_, question), asked in self._open.items():
            if (question.node, asked.query.ticket) == (piece.node, piece.ticket) and asked.piece is None:
                asked.piece = piece

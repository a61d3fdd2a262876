"""The coordinator's term, which rises with every start and every change of leader. Agents obey only the highest (ADR 69). Pure."""

from __future__ import annotations

from typing import Final

from fog_common.wire.types import MAX_SAFE_INTEGER

MAX_TERM_JUMP: Final = 1_000_000
"""Most by which a node can raise the term of the whole fleet, so that a liar cannot use up the numbers."""
MIN_CLAIM_INTERVAL_S: Final = 1.0
"""Shortest time between two claims of a node that count; each costs a write."""


class LeaderTerm:
    def __init__(self, number: int = 0) -> None:
        """number: of the journal; 0 in a simulation, whose messages then have no term."""
        self.number = number
        self.needs_commit = False
        """The shell must commit `number` before it sends anything, which a deposed leader cannot do."""
        self._claims: dict[str, tuple[int, float]] = {}

    def term_for(self, node: str) -> int:
        """The term in messages to this node. One with an implausible claim is told its own number, or it would never obey again."""
        return max(self.number, self._claims.get(node, (0, 0.0))[0])

    def on_claim(self, now: float, node: str, claimed_term: int) -> None:
        """A node obeys this term. If it is higher, the journal was lost or restored, or another coordinator has taken over."""
        if claimed_term > self.term_for(node) and now >= self._claims.get(node, (0, now))[1]:
            self._claims[node], self.needs_commit = (claimed_term, now + MIN_CLAIM_INTERVAL_S), True
            if claimed_term <= min(self.number + MAX_TERM_JUMP, MAX_SAFE_INTEGER // 2):
                self.number = claimed_term + 1

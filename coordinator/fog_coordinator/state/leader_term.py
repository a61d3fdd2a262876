"""The coordinator's term, a number that rises with every start and every change of leader (ADR 69).

The nodes' agents obey only the highest term that they have seen, which fences off a deposed leader. The term is stored
in the journal, which a leader shares with its standby. This module does no I/O.
"""

from __future__ import annotations

from typing import Final

from fog_common.wire.types import MAX_SAFE_INTEGER

MAX_TERM_JUMP: Final = 1_000_000
"""The most by which a node can raise the fleet's term, so that a lying node cannot exhaust the numbers."""
MIN_CLAIM_INTERVAL_S: Final = 1.0
"""The shortest time between two accepted claims of one node. Each claim costs a write to the journal."""


class LeaderTerm:
    """The current term, and the *claims* of nodes that report having seen a higher one."""

    def __init__(self, number: int = 0) -> None:
        """Start at the journal's term. A simulation uses 0, and its messages then carry no term."""
        self.number = number
        self.needs_commit = False
        """Whether `number` must be committed to the journal before anything is sent. A deposed leader cannot commit."""
        self._claims: dict[str, tuple[int, float]] = {}
        """For each node, the term that it has claimed, and the earliest time of its next claim."""

    def term_for(self, node: str) -> int:
        """Return the term to put into messages to this node.

        A node with an implausibly high claim is sent its own number, since it would otherwise never obey again.
        """
        claimed_term, _ = self._claims.get(node, (0, 0.0))
        return max(self.number, claimed_term)

    def on_claim(self, now: float, node: str, claimed_term: int) -> None:
        """Handle a node's report of the term that it obeys, and move past that term if it is plausible.

        A higher term means that the journal was lost or restored, or that another coordinator has taken over.
        """
        _, next_claim_at = self._claims.get(node, (0, now))
        if claimed_term > self.term_for(node) and now >= next_claim_at:
            self._claims[node] = (claimed_term, now + MIN_CLAIM_INTERVAL_S)
            self.needs_commit = True
            # Half of the range stays free, so that the term can keep rising after any claim.
            if claimed_term <= min(self.number + MAX_TERM_JUMP, MAX_SAFE_INTEGER // 2):
                self.number = claimed_term + 1

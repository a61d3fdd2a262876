"""The coordinator's term, which rises with every start and every change of leader. Agents obey only the highest (ADR 69). Pure."""

from __future__ import annotations

from typing import Final

from fog_common.wire.types import LARGEST

PLAUSIBLE: Final = 1_000_000
"""Most by which a node can raise the term of the whole fleet, so that a liar cannot use up the numbers."""
EVERY_S: Final = 1.0
"""Shortest time between two claims of a node that count; each costs a write."""


class Term:
    def __init__(self, number: int = 0) -> None:
        """number: of the journal; 0 in a simulation, whose messages then have no term."""
        self.number = number
        self.unwritten = False
        """The shell must commit `number` before it sends anything, which a deposed leader cannot do."""
        self._claims: dict[str, tuple[int, float]] = {}

    def told(self, node: str) -> int:
        """The term in messages to this node. One with an implausible claim is told its own number, or it would never obey again."""
        return max(self.number, self._claims.get(node, (0, 0.0))[0])

    def heard(self, now: float, node: str, claim: int) -> None:
        """A node obeys this term. If it is higher, the journal was lost or restored, or another coordinator has taken over."""
        if claim > self.told(node) and now >= self._claims.get(node, (0, now))[1]:
            self._claims[node], self.unwritten = (claim, now + EVERY_S), True
            if claim <= min(self.number + PLAUSIBLE, LARGEST // 2):
                self.number = claim + 1

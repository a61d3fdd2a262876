"""Subscriptions of one connection on their way to the broker, and the broker's refusals. Pure.

A refusal is final if it names the access list, which only MQTT 5 tells. Any other is tried again: brokers of a cluster refuse everything while
they elect a leader.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Final

Change = tuple[str, int | None]
"""(filter, QoS to subscribe with, or None to unsubscribe)."""
AGAIN_S: Final = (0.25, 0.5, 1.0, 2.0)
"""Seconds until each further try of a refused subscription."""


class Subscriptions:
    def __init__(self) -> None:
        self.refused: list[str] = []
        """Filters that the broker refuses for good."""
        self.due_at = math.inf
        """Time of the next try."""
        self._not_authorised: set[bool] = set()
        """For each answer, whether it was a final refusal."""
        self._sent: dict[int, list[Change]] = {}
        self._again: list[Change] = []
        self._tries: dict[str, int] = {}

    @property
    def settled(self) -> bool:
        """Whether every subscription is confirmed or refused for good."""
        return not self._sent and not self._again

    @property
    def barred(self) -> bool:
        """Whether the access list has refused every subscription."""
        return self._not_authorised == {True}

    def sent(self, packet: int, changes: list[Change]) -> None:
        """A SUBSCRIBE left. packet: its number."""
        self._sent[packet] = changes

    def answered(self, packet: int, refusals: Sequence[bool | None], now: float) -> list[str]:
        """The broker answered. refusals: for each filter None if it is confirmed, else whether the refusal is final. Returns the filters that are
        refused for good now."""
        gone = []
        for change, final in zip(self._sent.pop(packet, []), refusals, strict=False):
            self._not_authorised.add(bool(final))
            if final is None:
                continue
            tries = self._tries[change[0]] = self._tries.get(change[0], 0) + 1
            if final or tries > len(AGAIN_S):
                gone.append(change[0])
            else:
                self._again.append(change)
                self.due_at = min(self.due_at, now + AGAIN_S[tries - 1])
        self.refused += gone
        return gone

    def due(self, now: float) -> list[Change]:
        """Subscriptions to try again now."""
        if now < self.due_at:
            return []
        again, self._again, self.due_at = self._again, [], math.inf
        return again

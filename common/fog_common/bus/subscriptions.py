"""Subscriptions of one connection on their way to the broker, and the broker's refusals. Pure.

A refusal is final if it names the access list, which only MQTT 5 tells. Any other is tried again: brokers of a cluster refuse everything while
they elect a leader.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Final

SubscriptionChange = tuple[str, int | None]
"""(filter, QoS to subscribe with, or None to unsubscribe)."""
RETRY_DELAYS_S: Final = (0.25, 0.5, 1.0, 2.0)
"""Seconds until each further try of a refused subscription."""


class Subscriptions:
    def __init__(self) -> None:
        self.refused: list[str] = []
        """Filters that the broker refuses for good."""
        self.next_retry_at = math.inf
        """Time of the next try."""
        self._final_refusal_flags: set[bool] = set()
        """For each answer, whether it was a final refusal."""
        self._awaiting_suback: dict[int, list[SubscriptionChange]] = {}
        self._pending_retries: list[SubscriptionChange] = []
        self._attempts: dict[str, int] = {}

    @property
    def is_settled(self) -> bool:
        """Whether every subscription is confirmed or refused for good."""
        return not self._awaiting_suback and not self._pending_retries

    @property
    def all_refused(self) -> bool:
        """Whether the access list has refused every subscription."""
        return self._final_refusal_flags == {True}

    def record_sent(self, packet_id: int, changes: list[SubscriptionChange]) -> None:
        """A SUBSCRIBE left. packet: its number."""
        self._awaiting_suback[packet_id] = changes

    def record_suback(self, packet_id: int, refusals: Sequence[bool | None], now: float) -> list[str]:
        """The broker answered. refusals: for each filter None if it is confirmed, else whether the refusal is final. Returns the filters that are
        refused for good now."""
        newly_refused = []
        for change, is_final in zip(self._awaiting_suback.pop(packet_id, []), refusals, strict=False):
            self._final_refusal_flags.add(bool(is_final))
            if is_final is None:
                continue
            attempts = self._attempts[change[0]] = self._attempts.get(change[0], 0) + 1
            if is_final or attempts > len(RETRY_DELAYS_S):
                newly_refused.append(change[0])
            else:
                self._pending_retries.append(change)
                self.next_retry_at = min(self.next_retry_at, now + RETRY_DELAYS_S[attempts - 1])
        self.refused += newly_refused
        return newly_refused

    def take_due_retries(self, now: float) -> list[SubscriptionChange]:
        """Subscriptions to try again now."""
        if now < self.next_retry_at:
            return []
        retries, self._pending_retries, self.next_retry_at = self._pending_retries, [], math.inf
        return retries

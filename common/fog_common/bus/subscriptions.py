"""Tracks the MQTT broker's answers (SUBACKs) to the subscriptions of one connection. This module does no I/O.

A refusal is reported at once if its reason is the access list, which only MQTT 5 can say. Any other is first retried a
few times, because the brokers of a cluster refuse everything while they elect a leader. A filter that has been reported
is still tried now and then, since the broker may recover, or its access list be corrected.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Final

SubscriptionChange = tuple[str, int | None]
"""A topic filter with the QoS to subscribe with, or with None to unsubscribe."""
RETRY_DELAYS_S: Final = (0.25, 0.5, 1.0, 2.0)
"""The wait before each retry of a refused subscription."""
RETRY_REFUSED_S: Final = 30.0
SUBACK_TIMEOUT_S: Final = 30.0


class Subscriptions:
    """The subscriptions of one connection that are unanswered, due for a retry, or refused."""

    def __init__(self) -> None:
        self.refused: list[str] = []
        """The filters that the broker keeps refusing."""
        self.has_recovered = False
        """Whether the broker has granted one of them after all."""
        self._retry_refused_at = math.inf
        self._refused_changes: list[SubscriptionChange] = []
        self._waiting_since: float | None = None
        self.next_retry_at = math.inf
        self._final_refusal_flags: set[bool] = set()
        """The kinds of answer seen so far: True for a final refusal, and False for any other. See `all_refused`."""
        self._awaiting_suback: dict[int, list[SubscriptionChange]] = {}
        """The filters of each unanswered SUBSCRIBE, by its packet id."""
        self._pending_retries: list[SubscriptionChange] = []
        self._attempts: dict[str, int] = {}

    @property
    def is_settled(self) -> bool:
        """Whether every subscription is confirmed or in `refused`."""
        return not self._awaiting_suback and not self._pending_retries

    @property
    def all_refused(self) -> bool:
        """Whether the access list has refused every subscription."""
        return self._final_refusal_flags == {True}

    def record_sent(self, packet_id: int, changes: list[SubscriptionChange]) -> None:
        """Record that a SUBSCRIBE packet was sent."""
        self._awaiting_suback[packet_id] = changes

    def record_suback(self, packet_id: int, refusals: Sequence[bool | None], now: float) -> list[str]:
        """Record the broker's answer, and return the filters that it adds to `refused`.

        `refusals` has an entry for each filter. It is None if the filter is confirmed, and otherwise says whether the
        refusal is final.
        """
        newly_refused = []
        self._waiting_since = None
        for change, is_final in zip(self._awaiting_suback.pop(packet_id, []), refusals, strict=False):
            self._final_refusal_flags.add(bool(is_final))
            topic_filter, _ = change
            if is_final is None:
                self.has_recovered |= topic_filter in self.refused
                continue
            attempts = self._attempts.get(topic_filter, 0) + 1
            self._attempts[topic_filter] = attempts
            if is_final or attempts > len(RETRY_DELAYS_S):
                if topic_filter not in self.refused:
                    newly_refused.append(topic_filter)
                self._refused_changes.append(change)
                self._retry_refused_at = min(self._retry_refused_at, now + RETRY_REFUSED_S)
            else:
                self._pending_retries.append(change)
                self.next_retry_at = min(self.next_retry_at, now + RETRY_DELAYS_S[attempts - 1])
        self.refused += newly_refused
        return newly_refused

    def is_overdue(self, now: float, is_link_busy: bool) -> bool:
        """Whether a SUBACK has been awaited for too long. On a busy link it may only be waiting behind other data."""
        if is_link_busy or not self._awaiting_suback:
            self._waiting_since = None
            return False
        if self._waiting_since is None:
            self._waiting_since = now
        return now - self._waiting_since > SUBACK_TIMEOUT_S

    def take_due_retries(self, now: float) -> list[SubscriptionChange]:
        """Remove and return the subscriptions to retry now."""
        if now >= self._retry_refused_at:
            retries, self._refused_changes = self._refused_changes, []
            self._retry_refused_at = math.inf
            return retries
        if now < self.next_retry_at:
            return []
        retries, self._pending_retries = self._pending_retries, []
        self.next_retry_at = math.inf
        return retries

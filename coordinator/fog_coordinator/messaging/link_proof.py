"""Tells the silence of nodes from that of the coordinator's own link. This module does no I/O.

A connection can be dead for twice its keepalive before the bus notices, which is longer than a node may be silent. Any
message that arrives proves the link. While a node is overdue and nothing arrives, the coordinator sends probes to its
own inbox, so a node that is really dead expires on time even if it was the only one.
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf
from typing import Final

from fog_common.ids import COORDINATOR
from fog_common.wire import topics
from fog_coordinator.core import Core

GIVE_UP_S: Final = 120.0
"""The keepalive ends a dead connection sooner. So if no probe has returned for this long, the broker drops them."""


class LinkProof:
    """Keeps the core from counting the nodes' silence while the link is in doubt."""

    def __init__(self, fleet: str, core: Core, publish: Callable[[str, bytes], None]) -> None:
        self.topic = topics.to_coordinator(fleet, COORDINATOR, topics.PROBE)
        self._core = core
        self._publish = publish
        timeout_s = core.rules.offline_after_s
        self._answer_s = timeout_s / 10
        """The link is in doubt once nothing has arrived for this long after a probe."""
        self._spell_s = core.node_table.min_offline_after_s / 4
        """After being deaf for this long, the coordinator counts the nodes' silence anew."""
        self._lead_s = max(timeout_s / 2, self._answer_s + 2 * core.rules.sweep_s)
        """A node is overdue from this long before it would expire."""
        self._is_connected = self._is_in_doubt = False
        self._heard_at = self._checked_at = self._probed_at = -inf
        self._unanswered_since = inf
        """The time of the first probe after which nothing has arrived."""
        self._unreturned_since = inf
        """The time of the first probe after which no probe has returned."""

    def on_connection(self, now: float, is_connected: bool) -> None:
        """Start afresh. The core learns of the connection from the caller."""
        self._is_connected, self._is_in_doubt = is_connected, False
        self._heard_at = self._checked_at = now
        self._unanswered_since = self._unreturned_since = inf

    def on_message(self, now: float, topic: str) -> None:
        if self._is_in_doubt and now >= self._unanswered_since + self._spell_s:
            self._core.node_table.start_listening(now)
        self._set_doubt(now, False)
        self._heard_at, self._unanswered_since = now, inf
        if topic == self.topic:
            self._unreturned_since = inf

    def check(self, now: float) -> None:
        """Call this before each sweep."""
        if not self._is_connected:
            return
        nodes, sweep_s = self._core.node_table, self._core.rules.sweep_s
        if now >= self._checked_at + sweep_s + self._spell_s:  # the process was frozen, and has yet to read its socket
            nodes.start_listening(now)
            self._unanswered_since = self._unreturned_since = inf
        self._checked_at = now
        has_given_up = now >= self._unreturned_since + GIVE_UP_S
        awaits_probe = self._unreturned_since < inf and not has_given_up
        is_needed = now >= nodes.next_overdue_at(self._lead_s) and now >= self._heard_at + sweep_s
        if (awaits_probe or is_needed or self._is_in_doubt) and now >= self._probed_at + sweep_s:
            self._probed_at = now
            self._unanswered_since = min(self._unanswered_since, now)
            self._unreturned_since = min(self._unreturned_since, now)
            self._publish(self.topic, b"")
        if has_given_up:
            self._set_doubt(now, False)
        elif now >= self._unanswered_since + self._answer_s:
            self._set_doubt(now, True)

    def _set_doubt(self, now: float, is_in_doubt: bool) -> None:
        if is_in_doubt != self._is_in_doubt:
            self._is_in_doubt = is_in_doubt
            self._core.on_link_doubt(now, is_in_doubt)

"""Decides when a node's agent sends its announcements, heartbeats and presence messages.

An announcement describes the node to the coordinator, and a heartbeat reports its current state. The presence is a
retained MQTT message that says whether the node is online.
"""

from __future__ import annotations

from math import inf
from random import Random
from typing import Final

from fog_agent.daemon.effects import Effect, Log, PublishPresence
from fog_common.wire.control.link_report import SLOW_HEARTBEAT_S
from fog_common.wire.control.messages import Presence

COALESCE_S: Final = 0.05
"""Urgent changes within this time share a heartbeat."""
PRESENCE_REFRESH_S: Final = 300.0
"""The interval at which the presence is published again. Its echo also measures the round trip to the broker."""
SLOW_PRESENCE_REFRESH_S: Final = 3600.0
FIRST_CONNECT_JITTER_S: Final = 0.05
RECONNECT_JITTER_S: Final = 2.0
URGENT_JITTER_S: Final = 0.25


class HeartbeatScheduler:
    """Keeps the timers for a node's messages to the coordinator. The caller supplies their content."""

    def __init__(
        self, node: str, nonce: str, site: str, heartbeat_s: float, rng: Random, effects: list[Effect]
    ) -> None:
        """Create a scheduler with `heartbeat_s` between heartbeats.

        `nonce` is the random id of this agent process, and `site` is the node's group on one local network. Messages to
        publish or log are appended to `effects`, for the daemon to carry out.
        """
        self.node = node
        self.nonce = nonce
        self.site = site
        self.connected = False
        self.has_connected = False
        self.slow_heartbeats = False
        """Whether the node saves traffic by sending heartbeats only every `SLOW_HEARTBEAT_S`."""
        self._heartbeats_since_change = 0
        self._heartbeat_s = heartbeat_s
        self._rng = rng
        self._effects = effects
        self._announce_at = self._heartbeat_at = self._presence_refresh_at = inf
        self._presence_sent_at: float | None = None

    def next_timer(self) -> float | None:
        due_at = min(self._announce_at, self._heartbeat_at, self._presence_refresh_at)
        return due_at if self.connected and due_at < inf else None

    def on_connected(self, now: float, urgent: bool = False) -> None:
        """Schedule an announcement, almost at once on the first connection and with jitter on later ones.

        The jitter keeps all nodes from announcing at the same moment. `urgent` shortens it for a node that is training
        or downloading, because its data waits for the announcement and the connection may not last.
        """
        self.connected = True
        reconnect_jitter_s = min(URGENT_JITTER_S if urgent else RECONNECT_JITTER_S, self._heartbeat_s / 2)
        jitter_s = reconnect_jitter_s if self.has_connected else FIRST_CONNECT_JITTER_S
        self.has_connected = True
        self.schedule_announcement(now + self._rng.uniform(0.0, jitter_s))

    def on_disconnected(self) -> None:
        self.connected = False
        self._announce_at = self._heartbeat_at = self._presence_refresh_at = inf
        self._presence_sent_at = None

    def on_presence(self, presence: Presence, now: float, shutting_down: bool) -> float | None:
        """Handle this node's presence as the broker delivers it, and return the round-trip time if it is our echo."""
        if not presence.online:  # a stale MQTT last will, from this process or an earlier one
            if self.connected and not shutting_down:
                self.schedule_announcement(now + self._rng.uniform(0.2, 1.0))
        elif presence.nonce == self.nonce and self._presence_sent_at is not None:
            rtt_s = now - self._presence_sent_at
            self._presence_sent_at = None
            return rtt_s
        elif presence.nonce != self.nonce:
            self._effects.append(
                Log(f"another agent uses the name {self.node}: give each node a name of its own", warning=True)
            )
        return None

    def on_announce_requested(self, now: float) -> None:
        """Schedule the announcement that the coordinator has asked for, because it does not know this node."""
        if self.connected:
            self.schedule_announcement(now + self._rng.uniform(0.0, COALESCE_S))

    def schedule_announcement(self, deadline: float) -> None:
        self._heartbeats_since_change = 0
        self._announce_at = min(self._announce_at, deadline)

    def schedule_heartbeat(self, deadline: float) -> None:
        self._heartbeats_since_change = 0
        if self.connected and self._announce_at == inf:  # an announcement brings a heartbeat with it
            self._heartbeat_at = min(self._heartbeat_at, deadline)

    def on_state_changed(self, now: float) -> None:
        """Send a heartbeat soon, with all changes until then."""
        self.schedule_heartbeat(now + COALESCE_S)

    def on_profile_changed(self, now: float) -> None:
        """Send an announcement soon, with all changes to the profile (the node's description) until then."""
        if self.connected:
            self.schedule_announcement(now + COALESCE_S)

    def take_due_announcement(self, now: float) -> bool:
        """Return whether an announcement is due, and clear its timer if so."""
        due = self.connected and now >= self._announce_at
        if due:
            self._announce_at = inf
        return due

    def is_presence_due(self, now: float) -> bool:
        return self.connected and now >= self._presence_refresh_at

    def is_heartbeat_due(self, now: float) -> bool:
        return self.connected and now >= self._heartbeat_at

    def can_send_empty_heartbeat(self, heartbeats_per_report: int) -> bool:
        """Return whether the next heartbeat may be empty, and so only show that the node is alive.

        Each change is reported twice, in case one is lost. After that, one in `heartbeats_per_report` is a full report.
        """
        sent_count = self._heartbeats_since_change
        return sent_count > 1 and (sent_count - 1) % heartbeats_per_report != 0

    def publish_presence(self, now: float) -> None:
        self._effects.append(PublishPresence(Presence(self.node, self.nonce, online=True, site=self.site)))
        self._presence_sent_at = now
        interval_s = SLOW_PRESENCE_REFRESH_S if self.slow_heartbeats else PRESENCE_REFRESH_S
        self._presence_refresh_at = now + interval_s * self._rng.uniform(0.9, 1.1)

    def on_heartbeat_sent(self, now: float, repeat_soon: bool) -> None:
        """Schedule the next heartbeat: almost at once with `repeat_soon`, and otherwise after the usual interval."""
        self._heartbeats_since_change = 0 if repeat_soon else self._heartbeats_since_change + 1
        interval_s = max(self._heartbeat_s, SLOW_HEARTBEAT_S) if self.slow_heartbeats else self._heartbeat_s
        self._heartbeat_at = now + (COALESCE_S if repeat_soon else interval_s * self._rng.uniform(0.9, 1.1))

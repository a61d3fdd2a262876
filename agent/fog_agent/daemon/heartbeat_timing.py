"""Timing of this node's announcements, heartbeats and retained presence. Pure."""

from __future__ import annotations

from collections.abc import Iterable
from random import Random
from typing import Final

from fog_agent.daemon.effects import Effect, Say, ShowPresence
from fog_common.wire.control.link_report import SLOW_HEARTBEAT_S
from fog_common.wire.control.messages import Presence

COALESCE_S: Final = 0.05
"""Urgent changes within this time share a heartbeat."""
REFRESH_S: Final = 300.0
"""Seconds between publications of the presence; its echo also measures the round trip to the broker."""
SLOW_REFRESH_S: Final = 3600.0
HURRIED_SPREAD_S: Final = 0.25


def earliest(times: Iterable[float | None]) -> float | None:
    """The first of the timers that are set; None if none is."""
    first = None
    for time in times:
        if time is not None and (first is None or time < first):
            first = time
    return first


class Herald:
    """Timers of one node's messages to the coordinator; the core fills the messages."""

    def __init__(self, node: str, nonce: str, site: str, heartbeat_s: float, random: Random, effects: list[Effect]) -> None:
        """heartbeat_s: seconds between heartbeats. effects: list to which effects are appended."""
        self.node, self.nonce, self.site = node, nonce, site
        self.connected = False
        self.met = False
        """The node was connected at least once."""
        self.slow = False
        """The node saves bytes by sending less often; see SLOW_HEARTBEAT_S."""
        self._calm = 0
        """Heartbeats since the last change."""
        self._heartbeat_s, self._random, self._effects = heartbeat_s, random, effects
        self._announce_at: float | None = None
        self._beat_at: float | None = None
        self._refresh_at: float | None = None
        self._asked_at: float | None = None

    def next_timer(self) -> float | None:
        times = (self._announce_at, self._beat_at, self._refresh_at) if self.connected else ()
        return earliest(times)

    def on_connected(self, now: float, hurried: bool = False) -> None:
        """Announce soon: at once after the start, jittered after a loss, so that a fleet does not announce all at once.

        hurried: a transfer waits for the announcement, and the link may not last.
        """
        self.connected = True
        spread = min(HURRIED_SPREAD_S if hurried else 2.0, self._heartbeat_s / 2) if self.met else 0.05
        self.met = True
        self.announce_by(now + self._random.uniform(0.0, spread))

    def on_disconnected(self) -> None:
        self.connected = False
        self._announce_at = self._beat_at = self._refresh_at = self._asked_at = None

    def on_presence(self, presence: Presence, now: float, leaving: bool) -> float | None:
        """Take this node's own presence from the broker. Returns the seconds of the round trip, if it echoes the last one shown."""
        if not presence.online:  # a stale will, of this connection or of an earlier process
            if self.connected and not leaving:
                self.announce_by(now + self._random.uniform(0.2, 1.0))
        elif presence.nonce == self.nonce and self._asked_at is not None:
            trip, self._asked_at = now - self._asked_at, None
            return trip
        elif presence.nonce != self.nonce:
            self._effects.append(Say(f"another agent uses the name {self.node}: give each node a name of its own", warning=True))
        return None

    def asked(self, now: float) -> None:
        """The coordinator does not know this node, and asks for an announcement."""
        if self.connected:
            self.announce_by(now + self._random.uniform(0.0, COALESCE_S))

    def announce_by(self, when: float) -> None:
        self._calm = 0
        self._announce_at = when if self._announce_at is None else min(self._announce_at, when)

    def beat_by(self, when: float) -> None:
        self._calm = 0
        if self.connected and self._announce_at is None:  # an announcement brings a heartbeat with it
            self._beat_at = when if self._beat_at is None else min(self._beat_at, when)

    def changed(self, now: float) -> None:
        """Send a heartbeat soon, with all changes until then."""
        self.beat_by(now + COALESCE_S)

    def profile_changed(self, now: float) -> None:
        """Send an announcement soon, with all changes until then."""
        if self.connected:
            self.announce_by(now + COALESCE_S)

    def announces(self, now: float) -> bool:
        """Whether an announcement is due now; it counts as made."""
        due = self.connected and self._announce_at is not None and now >= self._announce_at
        if due:
            self._announce_at = None
        return due

    def refreshes(self, now: float) -> bool:
        """Whether the presence is due to be shown again."""
        return self.connected and self._refresh_at is not None and now >= self._refresh_at

    def beats(self, now: float) -> bool:
        """Whether a heartbeat is due now."""
        return self.connected and self._beat_at is not None and now >= self._beat_at

    def may_be_empty(self, report_every: int) -> bool:
        """Whether the heartbeat that is due need not report anything. A change is reported twice, in case one heartbeat is lost."""
        return self._calm > 1 and (self._calm - 1) % report_every != 0

    def show(self, now: float) -> None:
        self._effects.append(ShowPresence(Presence(self.node, self.nonce, online=True, site=self.site)))
        self._asked_at = now
        self._refresh_at = now + (SLOW_REFRESH_S if self.slow else REFRESH_S) * self._random.uniform(0.9, 1.1)

    def beaten(self, now: float, again: bool) -> None:
        """A heartbeat was sent. again: the next one follows at once, otherwise after heartbeat_s."""
        self._calm = 0 if again else self._calm + 1
        interval_s = max(self._heartbeat_s, SLOW_HEARTBEAT_S) if self.slow else self._heartbeat_s
        self._beat_at = now + (COALESCE_S if again else interval_s * self._random.uniform(0.9, 1.1))

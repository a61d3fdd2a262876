"""Runs many agents in one process, for tests of a coordinator with a large fleet.

Each agent has a real core (the daemon's logic, without I/O) and its own connection to the broker, but starts no
workers. One thread drives all cores.
"""

from __future__ import annotations

import heapq
import queue
import time
from collections.abc import Callable
from typing import Self

from fog_agent.daemon import effects as do
from fog_agent.daemon.core import AgentCore
from fog_agent.daemon.supervisor import AgentLimits
from fog_common.bus.base import BrokerConfig, BusEvent, Connected, Disconnected, Received, Will
from fog_common.bus.mqtt import MqttBus
from fog_common.system.inbox import get_within
from fog_common.wire import topics
from fog_common.wire.control import messages
from fog_common.wire.control.messages import Announce, Presence, Profile


class SwarmAgent:
    """One agent's core and its connection. `put` receives each event of the connection, on the connection's thread."""

    def __init__(
        self, node: str, broker: BrokerConfig, fleet: str, put: Callable[[SwarmAgent, BusEvent], None], seed: int
    ) -> None:
        self.node = node
        self.fleet = fleet
        self.number = seed
        self.timer: float | None = None
        """The time of its newest entry in the swarm's heap of timers."""
        profile = Profile(
            tier="edge", site="home", cores=1, memory_bytes=1 << 30, memory_free_bytes=1 << 30, torch=True
        )
        self.core = AgentCore(node, f"{node}-0", profile, AgentLimits(heartbeat_s=5.0), seed=seed, now=time.monotonic())
        self.topic = topics.PRESENCE.format(fleet=fleet, node=node)
        will = Will(topic=self.topic, payload=messages.encode(Presence(node, f"{node}-0", online=False)))
        self.bus = MqttBus(broker, f"{node}_agent", lambda event: put(self, event), will)
        self.bus.subscribe(*topics.inbox_filters(fleet, "home", node, topics.CONTROL), self.topic, qos=1)
        self.announced_at: list[float] = []
        """The monotonic times at which its core chose to announce the node, even if a busy machine sent it later."""

    def perform_effects(self, now: float) -> None:
        """Publish the messages that the core wants sent, and ignore its other requests."""
        for effect in self.core.take_effects():
            match effect:
                case do.SendControl(message):
                    if isinstance(message, Announce):
                        self.announced_at.append(now)
                    self.bus.publish(topics.to_coordinator(self.fleet, self.node), messages.encode(message), qos=1)
                case do.PublishPresence(presence):
                    self.bus.publish(self.topic, messages.encode(presence), qos=1, retain=True)


class AgentSwarm:
    """A group of agents that stay connected inside a `with` block, but react only while `run` is running."""

    def __init__(self, broker: BrokerConfig, fleet: str, size: int) -> None:
        self._timers: list[tuple[float, int]] = []
        """A heap of (due time, index in `members`)."""
        self._inbox: queue.SimpleQueue[tuple[SwarmAgent, BusEvent]] = queue.SimpleQueue()
        self.members = [
            SwarmAgent(f"pi-{n:03d}", broker, fleet, lambda member, event: self._inbox.put((member, event)), n)
            for n in range(size)
        ]

    def __enter__(self) -> Self:
        for member in self.members:
            member.bus.start()
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: object) -> None:
        for member in self.members:
            member.bus.close_request.requested.set()  # signal all first, since each close() waits
        for member in self.members:
            member.bus.close()

    def run(self, is_done: Callable[[], bool], timeout_s: float) -> None:
        """Drive the agents until `is_done()` is true, or raise AssertionError after `timeout_s`.

        The agents run on this thread, so calls of `is_done` are spaced to take at most a fifth of the time.
        """
        end = time.monotonic() + timeout_s
        next_check_at = 0.0
        while (now := time.monotonic()) < end:
            if now >= next_check_at:
                if is_done():
                    return
                checked_at = time.monotonic()
                next_check_at = checked_at + max(0.1, 4 * (checked_at - now))
            due_at = self._timers[0][0] if self._timers else next_check_at
            try:
                member, event = get_within(self._inbox, min(next_check_at, due_at) - time.monotonic())
                while True:  # handle all events first, since they may cancel a timer that is due
                    self._handle(member, event, time.monotonic())
                    member, event = self._inbox.get_nowait()
            except queue.Empty:
                pass
            self._fire_timers(time.monotonic())
        raise AssertionError(f"not within {timeout_s:.0f} s")

    def _fire_timers(self, now: float) -> None:
        """Fire the timers that are due, and skip those that their core has since moved."""
        while self._timers and self._timers[0][0] <= now:
            at, number = heapq.heappop(self._timers)
            member = self.members[number]
            if member.core.next_timer() == at:
                member.core.on_timer(now)
                member.perform_effects(at)
                self._schedule(member)

    def _schedule(self, member: SwarmAgent) -> None:
        if (at := member.core.next_timer()) is not None and at != member.timer:
            heapq.heappush(self._timers, (at, member.number))
        member.timer = at

    def _handle(self, member: SwarmAgent, event: BusEvent, now: float) -> None:
        match event:
            case Connected():
                member.core.on_connected(now)
            case Disconnected():
                member.core.on_disconnected()
            case Received(topic, payload, retain):
                message = messages.decode(payload)
                if not (retain and isinstance(message, Presence) and message.online):
                    member.core.on_message(message, topics.parse(topic).sender, now)
        member.perform_effects(now)
        self._schedule(member)

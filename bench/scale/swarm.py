"""Connects thousands of stand-in agents to a real MQTT broker, to put a coordinator under load.

A stand-in agent has the logic (`core`) and message encoding (`exchange`) of a real agent, but does not train. Each has
its own connection and MQTT last will, and one thread runs them all.
"""

from __future__ import annotations

import heapq
import selectors
import ssl
import threading
import time
from collections import deque
from collections.abc import Mapping
from typing import Any, Final, Self

import paho.mqtt.client as paho
from paho.mqtt.enums import CallbackAPIVersion

from bench.scale.agents import StandInAgent, make_stand_in_agents
from fog_common.bus.base import BrokerConfig, Connected, Received
from fog_common.bus.paho_client import set_no_delay
from fog_common.bus.tls import tls_context

MAX_PENDING_CONNECTIONS: Final = 50
"""The limit on connections that the broker has not answered yet. mosquitto's backlog is 100."""


class Swarm:
    """A context manager whose agents begin to connect on entering, and run until leaving."""

    def __init__(self, broker: BrokerConfig, nodes: int, access: Mapping[str, BrokerConfig] = {}) -> None:
        """`access` holds the broker settings of the nodes that have their own. All others use `broker`."""
        self.agents = make_stand_in_agents(nodes, time.monotonic())
        self._broker = broker
        self._access = access
        self._clients: dict[StandInAgent, paho.Client] = {}
        self._connecting = 0
        self._selector = selectors.DefaultSelector()
        self._timers: list[tuple[float, int]] = []
        """A heap of (due time, agent number). An entry is outdated if `_timer_by_agent` has another time."""
        self._timer_by_agent: dict[StandInAgent, float | None] = {}
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run, name="swarm", daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *error: object) -> None:
        self._stop.set()
        self._thread.join()
        for client in self._clients.values():
            if (connection := client.socket()) is not None:
                connection.close()
        self._selector.close()

    @property
    def alive(self) -> bool:
        return self._thread.is_alive()

    @property
    def heartbeats(self) -> int:
        return sum(agent.heartbeats for agent in self.agents)

    def _run(self) -> None:
        waiting = deque(self.agents)
        while not self._stop.is_set():
            while waiting and self._connecting < MAX_PENDING_CONNECTIONS:
                self._connect(waiting.popleft())
            timeout_s = min(0.1, self._timers[0][0] - time.monotonic()) if self._timers else 0.1
            for key, _ in self._selector.select(timeout_s):
                self._read(key.data)
                self._flush_agent(key.data)
            now = time.monotonic()
            while self._timers and self._timers[0][0] <= now:
                due_at, number = heapq.heappop(self._timers)
                agent = self.agents[number]
                if self._timer_by_agent[agent] == due_at:
                    agent.on_timer(time.monotonic())
                    self._flush_agent(agent)

    def _read(self, agent: StandInAgent) -> None:
        """Read from an agent's socket, including data that TLS has buffered and the selector would not report."""
        client = self._clients[agent]
        while not client.loop_read():
            connection = client.socket()
            if not (isinstance(connection, ssl.SSLSocket) and connection.pending()):
                return
        raise ConnectionError(f"the broker closed the connection of {agent.core.node}")

    def _connect(self, agent: StandInAgent) -> None:
        def subscribed(*_: object) -> None:
            self._connecting -= 1
            agent.exchange.on_bus_event(time.monotonic(), Connected())

        client = self._clients[agent] = paho.Client(CallbackAPIVersion.VERSION2, client_id=agent.core.node)
        will = agent.exchange.last_will
        client.will_set(will.topic, will.payload, will.qos, will.retain)
        client.on_socket_open = set_no_delay
        client.on_subscribe = subscribed
        client.on_message = lambda _, __, message: agent.exchange.on_bus_event(
            time.monotonic(), Received(message.topic, message.payload, message.retain)
        )
        endpoints = self._access.get(agent.core.node, self._broker).endpoints
        broker = endpoints[agent.number % len(endpoints)]
        if (context := tls_context(broker)) is not None:
            client.tls_set_context(context)
        client.connect(broker.host, broker.port)
        client.subscribe([(name, 1) for name in agent.exchange.topic_filters])
        connection: Any = client.socket()
        self._selector.register(connection, selectors.EVENT_READ, agent)
        self._connecting += 1

    def _flush_agent(self, agent: StandInAgent) -> None:
        """Publish an agent's pending messages, and schedule its next timer."""
        for message in agent.take_outgoing(time.monotonic()):
            self._clients[agent].publish(*message)
        due_at = agent.core.next_timer()
        if due_at is not None and due_at != self._timer_by_agent.get(agent):
            heapq.heappush(self._timers, (due_at, agent.number))
        self._timer_by_agent[agent] = due_at

"""Measures the costs of a RabbitMQ cluster as the fleet's MQTT broker, configured by `fogctl broker init`.

There are three measurements: the CPU time and memory for many agents, the CPU time per GB relayed beside that of
mosquitto, and the time to revoke a node's access. The fleet has two coordinators, the leader and a standby, which keep
their state in PostgreSQL.
"""

from __future__ import annotations

import contextlib
import math
import os
import queue
import time
from collections.abc import Iterator
from typing import Final

import psutil

from bench.rawloop import CHUNK_BYTES, cpu_seconds
from bench.scale.agents import make_stand_in_agents
from bench.scale.live import SETTLE_S, STEADY_S, LiveFleet
from bench.scale.swarm import Swarm
from fog_common.bus.base import BrokerConfig, BusEvent, Connected, Disconnected, Received
from fog_common.bus.mqtt import MqttBus
from fog_common.wire import topics
from fog_testkit.fleets.cluster import ClusterFleet, cluster_fleet
from fog_testkit.fleets.engines import scratch_folder, wait_until
from fog_testkit.fleets.tls import TlsFleet
from foglearn.fleet.local_fleet import raise_open_file_limit

CHUNKS_IN_FLIGHT: Final = 16


@contextlib.contextmanager
def connected_bus(access: BrokerConfig, *filters: str) -> Iterator[tuple[MqttBus, queue.SimpleQueue[BusEvent]]]:
    """Yield an MQTT connection and the queue of its events, once the broker has accepted the user."""
    events = queue.SimpleQueue[BusEvent]()
    with contextlib.closing(MqttBus(access, "bench", events.put)) as bus:
        bus.subscribe(*filters)
        bus.start()
        wait_until(lambda: isinstance(events.get(timeout=60), Connected), "a connection", 900)
        yield bus, events


def many_agents(nodes: int) -> dict[str, float]:
    """Connect this many stand-in agents, which have certificates and send heartbeats but run no workers.

    Return the time until all are online, the CPU time per heartbeat and the memory of the services, and the time until
    all are online at the standby after the leader is killed.
    """
    raise_open_file_limit(nodes + 1000)
    records = {
        agent.core.node: {"tier": agent.core.profile.tier, "site": agent.core.profile.site}
        for agent in make_stand_in_agents(nodes, 0.0)
    }
    with cluster_fleet(0, backend="standin", start_agents=False) as fleet:
        access = {name: fleet.access(name) for name in records}
        with fleet.client(60.0) as client:
            for name, record in records.items():
                client.request("node.set", node=name, **record)
        with connected_bus(access[max(access)]):
            pids_by_service = {"brokers": _broker_pids(fleet), "leader": [fleet.processes[fleet.leader].pid]}
        before_mb = {name: _resident_mb(pids) for name, pids in pids_by_service.items()}
        with Swarm(fleet.broker_config, nodes, access) as swarm:
            live = LiveFleet(fleet, swarm, timeout_s=900.0)
            metrics = {"all online, s": live.seconds_until(live.all_online)}
            time.sleep(SETTLE_S)
            pids_by_service["PostgreSQL"] = [
                process.pid
                for process in fleet.database.process_tree()
                if "autovacuum" not in " ".join(process.cmdline())
            ]
            cpu_s = {name: cpu_seconds(pids) for name, pids in pids_by_service.items()}
            heartbeats = swarm.heartbeats
            time.sleep(STEADY_S)
            for name, pids in pids_by_service.items():
                metrics[f"{name}: CPU a heartbeat, µs"] = (
                    1e6 * (cpu_seconds(pids) - cpu_s[name]) / (swarm.heartbeats - heartbeats)
                )
            for name, idle_mb in before_mb.items():
                metrics |= {
                    f"{name}: memory before, MB": idle_mb,
                    f"{name}: memory with agents, MB": _resident_mb(pids_by_service[name]),
                }
            fleet.kill(fleet.leader)
            try:
                takeover_s = live.seconds_until(live.all_online)
            except TimeoutError:  # the heartbeats of several thousand agents alone fill a small machine
                takeover_s = math.inf
            return metrics | {"all online at the standby after kill -9, s": takeover_s}


def broker_cpu(fleet: ClusterFleet, gigabytes: int) -> dict[str, float]:
    """Return the brokers' CPU seconds per GB that one client sends to another in chunks, with TLS."""
    first, second, _ = fleet.access("agent-1").endpoints
    metrics = {
        "RabbitMQ, same node, s/GB": _relay_cpu_s_per_gb(first, first, _broker_pids(fleet), gigabytes),
        "RabbitMQ, two nodes, s/GB": _relay_cpu_s_per_gb(first, second, _broker_pids(fleet), gigabytes),
    }
    with scratch_folder() as folder, TlsFleet(folder, 1, backend="standin", start_agents=False) as mosquitto_fleet:
        pids = [child.pid for child in psutil.Process().children() if child.name() == "mosquitto"]
        access = mosquitto_fleet.access("agent-1")
        return metrics | {"mosquitto, s/GB": _relay_cpu_s_per_gb(access, access, pids, gigabytes)}


def revocations(fleet: ClusterFleet, count: int) -> dict[str, float]:
    """Measure the time from the operator's request to revoke a node until the broker has closed its connection.

    When the node connects again, all its subscriptions must be refused.
    """
    times = []
    with fleet.client() as client:
        for name in (f"stolen-{number}" for number in range(count)):
            client.request("node.set", node=name, tier="edge", site="home")
            topic = topics.from_coordinator(fleet.fleet, "home", name, "files")
            with connected_bus(fleet.access(name), topic) as (_, events):
                started_at = time.monotonic()
                client.request("node.revoke", node=name)
                assert isinstance(events.get(timeout=60), Disconnected)
                times.append(time.monotonic() - started_at)
                reconnected = events.get(timeout=60)
                assert isinstance(reconnected, Connected) and reconnected.all_refused
    return {"revocations": count, "slowest revocation, s": max(times)}


def _relay_cpu_s_per_gb(sender: BrokerConfig, receiver: BrokerConfig, pids: list[int], gigabytes: int) -> float:
    topic = topics.message_cost_probe("main", "home", "agent-1", "bench")
    chunk = os.urandom(CHUNK_BYTES)
    chunks = gigabytes * 10**9 // CHUNK_BYTES
    with connected_bus(receiver, topic) as (_, events), connected_bus(sender) as (bus, _):
        before_s = cpu_seconds(pids)
        for number in range(chunks + CHUNKS_IN_FLIGHT):
            if number >= CHUNKS_IN_FLIGHT:
                assert isinstance(events.get(timeout=60), Received)
            if number < chunks:
                bus.publish(topic, chunk)
        return (cpu_seconds(pids) - before_s) / gigabytes


def _broker_pids(fleet: ClusterFleet) -> list[int]:
    return [node.process_tree()[0].pid for node in fleet.nodes]


def _resident_mb(pids: list[int]) -> float:
    return sum(psutil.Process(pid).memory_info().rss for pid in pids) / 1e6

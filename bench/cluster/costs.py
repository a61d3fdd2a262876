"""What RabbitMQ costs beside mosquitto, both on the files of `fogctl broker init`: for many agents, for bytes, and for a revocation."""

from __future__ import annotations

import contextlib
import math
import os
import queue
import time
from collections.abc import Iterator
from typing import Final

import psutil

from bench.cluster.engines import scratch, wait_until
from bench.cluster.fleet import ClusterFleet, cluster_fleet
from bench.rawloop import CHUNK, cpu_seconds
from bench.scale.agents import stand_ins
from bench.scale.live import CALM_S, STEADY_S, LiveFleet
from bench.scale.swarm import Swarm
from fog_common.bus.base import BrokerConfig, BusEvent, Connected, Disconnected, Received
from fog_common.bus.mqtt import MqttBus
from fog_common.wire import topics
from fog_lab.testbed.tls_fleet import TlsFleet
from foglearn.fleet.local_fleet import allow_files

WINDOW: Final = 16


@contextlib.contextmanager
def connected(access: BrokerConfig, *filters: str) -> Iterator[tuple[MqttBus, queue.SimpleQueue[BusEvent]]]:
    """Waits until the broker lets the user in."""
    events = queue.SimpleQueue[BusEvent]()
    with contextlib.closing(MqttBus(access, "bench", events.put)) as bus:
        bus.subscribe(*filters)
        bus.start()
        wait_until(lambda: isinstance(events.get(timeout=60), Connected), "a connection", 900)
        yield bus, events


def many_agents(nodes: int) -> dict[str, float]:
    """Stand-in agents with certificates connect to the cluster, once their users exist."""
    allow_files(nodes + 1000)
    records = {each.core.node: {"tier": each.core.profile.tier, "site": each.core.profile.site} for each in stand_ins(nodes, 0.0)}
    with cluster_fleet(0, backend="standin", start_agents=False) as fleet:
        access = {name: fleet.access(name) for name in records}
        with fleet.client(60.0) as client:
            for name, record in records.items():
                client.request("node.set", node=name, **record)
        with connected(access[max(access)]):
            parts = {"brokers": _brokers(fleet), "leader": [fleet.processes[fleet.leader].pid]}
        before_mb = {name: _resident_mb(pids) for name, pids in parts.items()}
        with Swarm(fleet.broker_config, nodes, access) as swarm:
            live = LiveFleet(fleet, swarm, patience_s=900.0)
            figures = {"all online, s": live.seconds_until(live.all_online)}
            time.sleep(CALM_S)
            parts["PostgreSQL"] = [each.pid for each in fleet.database.family() if "autovacuum" not in " ".join(each.cmdline())]
            cpu_s, heartbeats = {name: cpu_seconds(pids) for name, pids in parts.items()}, swarm.heartbeats
            time.sleep(STEADY_S)
            for name, pids in parts.items():
                figures[f"{name}: CPU a heartbeat, µs"] = 1e6 * (cpu_seconds(pids) - cpu_s[name]) / (swarm.heartbeats - heartbeats)
            for name, idle_mb in before_mb.items():
                figures |= {f"{name}: memory before, MB": idle_mb, f"{name}: memory with agents, MB": _resident_mb(parts[name])}
            fleet.kill(fleet.leader)
            try:
                takeover_s = LiveFleet(fleet, swarm).seconds_until(live.all_online)
            except TimeoutError:  # the heartbeats of several thousand agents alone fill a small machine
                takeover_s = math.inf
            return figures | {"all online at the standby after kill -9, s": takeover_s}


def broker_cpu(fleet: ClusterFleet, gigabytes: int) -> dict[str, float]:
    """CPU seconds of the brokers for a GB in chunks, from one client to another, with TLS."""
    first, second, _ = fleet.access("agent-1").endpoints
    figures = {
        "RabbitMQ, same node, s/GB": _relay(first, first, _brokers(fleet), gigabytes),
        "RabbitMQ, two nodes, s/GB": _relay(first, second, _brokers(fleet), gigabytes),
    }
    with scratch() as folder, TlsFleet(folder, 1, backend="standin", start_agents=False) as single:
        pids = [each.pid for each in psutil.Process().children() if each.name() == "mosquitto"]
        return figures | {"mosquitto, s/GB": _relay(access := single.access("agent-1"), access, pids, gigabytes)}


def revocations(fleet: ClusterFleet, count: int) -> dict[str, float]:
    """From the operator's request until the broker has closed the node's connection; on the next one it must have no topic."""
    times = []
    with fleet.client() as client:
        for name in (f"stolen-{number}" for number in range(count)):
            client.request("node.set", node=name, tier="edge", site="home")
            with connected(fleet.access(name), topics.from_coordinator(fleet.fleet, "home", name, "files")) as (_, events):
                began = time.monotonic()
                client.request("node.revoke", node=name)
                assert isinstance(events.get(timeout=60), Disconnected)
                times.append(time.monotonic() - began)
                assert isinstance(again := events.get(timeout=60), Connected) and again.barred
    return {"revocations": count, "slowest revocation, s": max(times)}


def _relay(sender: BrokerConfig, receiver: BrokerConfig, pids: list[int], gigabytes: int) -> float:
    topic, chunk, chunks = topics.rally("main", "home", "agent-1", "bench"), os.urandom(CHUNK), gigabytes * 10**9 // CHUNK
    with connected(receiver, topic) as (_, events), connected(sender) as (bus, _):
        before_s = cpu_seconds(pids)
        for number in range(chunks + WINDOW):
            if number >= WINDOW:
                assert isinstance(events.get(timeout=60), Received)
            if number < chunks:
                bus.publish(topic, chunk)
        return (cpu_seconds(pids) - before_s) / gigabytes


def _brokers(fleet: ClusterFleet) -> list[int]:
    return [node.family()[0].pid for node in fleet.nodes]


def _resident_mb(pids: list[int]) -> float:
    return sum(psutil.Process(pid).memory_info().rss for pid in pids) / 1e6

"""Measures the response times, CPU time and memory of a real coordinator process with thousands of nodes.

The coordinator writes its state to disk as usual, and the broker is mosquitto with the configuration that fogctl (the
command line tool) gives it. The nodes are a swarm of stand-in agents in this process, which behave like real ones but
do not train. `measure_idle` and `measure_with_job` each return one column of a table.
"""

from __future__ import annotations

import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import psutil

from bench.scale.agents import JOB, job_file
from bench.scale.swarm import Swarm
from fog_common.errors import Unreachable
from fog_common.telemetry.exposition import CACHE_S
from fog_common.wire.api.requests import Ping, ReadTop, SubmitJob
from foglearn.fleet.local_fleet import LocalFleet, raise_open_file_limit

TIMEOUT_S: Final = 120.0
SETTLE_S: Final = 3.0
"""The wait after a burst of messages, before heartbeats are measured."""
STEADY_S: Final = 10.0


class LiveFleet:
    """Times operations on a running coordinator and its swarm of stand-in agents."""

    def __init__(self, fleet: LocalFleet, swarm: Swarm, timeout_s: float = TIMEOUT_S) -> None:
        self.fleet = fleet
        self.swarm = swarm
        self._timeout_s = timeout_s

    def seconds_until(self, condition: Callable[[], bool]) -> float:
        """Return the seconds until a condition holds. Raise TimeoutError on a timeout, or if the swarm dies."""
        started_at = time.monotonic()
        while not condition():
            self.fleet.check_alive()
            if time.monotonic() > started_at + self._timeout_s or not self.swarm.alive:
                raise TimeoutError(
                    f"given up after {time.monotonic() - started_at:.0f} s; the coordinator's log: "
                    f"{self.fleet.log('coordinator')}"
                )
            time.sleep(0.5)
        return time.monotonic() - started_at

    def all_online(self) -> bool:
        """Return whether the current coordinator process has received a heartbeat from every node."""
        size = len(self.swarm.agents)
        try:
            with self.fleet.client(timeout_s=5.0) as client:
                return client.ask(Ping()).nodes_online == size and all(
                    node.cpu_ratio is not None for node in client.ask(ReadTop()).nodes
                )
        except Unreachable:
            return False

    def start_job(self, method: str) -> float:
        """Submit a job, and return the seconds until every node has a task of it."""
        started_at = time.monotonic()
        with self.fleet.client(timeout_s=TIMEOUT_S) as client:
            client.ask(SubmitJob(spec=job_file(method)))
        self.seconds_until(lambda: all(agent.training for agent in self.swarm.agents))
        return time.monotonic() - started_at

    def restart(self) -> float:
        """Kill the coordinator with SIGKILL, and return the seconds until a new one has all nodes online."""
        started_at = time.monotonic()
        self.fleet.kill("coordinator")
        self.fleet.start_coordinator()
        self.seconds_until(self.all_online)
        return time.monotonic() - started_at

    def scrape_s(self) -> float:
        """Return the seconds that a Prometheus scrape takes when it is not answered from the cache."""
        time.sleep(CACHE_S)
        started_at = time.monotonic()
        with urllib.request.urlopen(self.fleet.metrics_url) as answer:
            answer.read()
        return time.monotonic() - started_at

    def fogctl_s(self, *arguments: str) -> float:
        started_at = time.monotonic()
        broker = self.fleet.broker_config
        subprocess.run(
            [Path(sys.executable).with_name("fogctl"), *arguments, "--broker", f"{broker.host}:{broker.port}"],
            check=True,
            stdout=subprocess.DEVNULL,
        )
        return time.monotonic() - started_at

    def measure_steady_state(self) -> dict[str, float]:
        """Measure the coordinator while it only receives heartbeats.

        All its CPU time is attributed to them, including that for MQTT, timers and disk writes.
        """
        process = psutil.Process(self.fleet.processes["coordinator"].pid)
        time.sleep(SETTLE_S)
        cpu_s = sum(process.cpu_times()[:2])
        heartbeats = self.swarm.heartbeats
        time.sleep(STEADY_S)
        return {
            "CPU a heartbeat, µs": 1e6 * (sum(process.cpu_times()[:2]) - cpu_s) / (self.swarm.heartbeats - heartbeats),
            "scrape, slowest of 3, s": max(self.scrape_s() for _ in range(3)),
            "resident memory, MB": process.memory_info().rss / 1e6,
        }


@contextmanager
def live_fleet(nodes: int) -> Iterator[LiveFleet]:
    """Yield a fleet whose coordinator is up, and whose agents are beginning to connect."""
    raise_open_file_limit(nodes + 100)
    queue_limit = f"max_queued_messages {max(1000, 4 * nodes)}"
    with (
        tempfile.TemporaryDirectory(prefix="foglearn-bench-") as folder,
        LocalFleet(
            Path(folder), 0, broker="mosquitto", backend="standin", start_agents=False, broker_lines=queue_limit
        ) as fleet,
    ):
        with fleet.client(timeout_s=TIMEOUT_S) as client:
            client.ask(Ping())
        with Swarm(fleet.broker_config, nodes) as swarm:
            yield LiveFleet(fleet, swarm)


def measure_idle(nodes: int, method: str) -> dict[str, float]:
    """Measure a real coordinator and broker without a job."""
    with live_fleet(nodes) as live:
        return {
            "all online, s": live.seconds_until(live.all_online),
            **live.measure_steady_state(),
            "`fogctl node list`, s": live.fogctl_s("node", "list"),
            "all online after kill -9, s": live.restart(),
        }


def measure_with_job(nodes: int, method: str) -> dict[str, float]:
    """Measure a real coordinator and broker with one job on all nodes."""
    with live_fleet(nodes) as live:
        live.seconds_until(live.all_online)
        return {
            "from submit until all train, s": live.start_job(method),
            **live.measure_steady_state(),
            "`fogctl job status`, s": live.fogctl_s("job", "status", JOB),
            "all online after kill -9, s": live.restart(),
        }

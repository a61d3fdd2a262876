"""Measures the network bytes and the memory of FedAvg rounds, on a live fleet with TLS and sealing.

The bytes that the broker receives are compared with the ideal bytes, those of the tensors alone. Memory is measured for
the daemon that runs on each node, and for the worker process that it starts for a job. Workers are normally forked from
a spawner, a process that has imported torch once. bench/roundtime.py measures the time of the same rounds.

The job makes one optimiser step on one example per round, which is as close as it can get to a round without learning.
Hashing, checkpoints on disk and averaging are all included, and evaluation is not.
"""

from __future__ import annotations

import queue
import statistics
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final, Self

import psutil

from bench.observer import admit_observer
from fog_common.bus.base import BrokerConfig, BusEvent, Received
from fog_common.bus.mqtt import MqttBus
from fog_testkit.fleets.tls import TlsFleet
from foglearn.client import Client
from foglearn.fleet.local_fleet import CLOUD_NODE, LocalFleet

NODES: Final = 4
ROUNDS: Final = 40
WARMUP_ROUNDS: Final = 5
SETTLE_S: Final = 10.0
"""The time within which a new daemon has finished measuring its link."""

JOB: Final[dict[str, Any]] = {
    "name": "bench",
    "method": {"name": "fedavg", "local_steps": 1},
    "model": {"name": "mlp", "hidden": [963, 963]},
    "data": {"name": "digits"},
    "train": {"rounds": ROUNDS, "batch_size": 1, "lr": 0.001},
    "evaluation": {"where": "none"},
}


def measure(rounds: int = ROUNDS) -> dict[str, dict[str, Any]]:
    """Return the results by name, each as a dict with its `value` and further details."""
    with (
        tempfile.TemporaryDirectory(prefix="foglearn-bench-") as folder,
        TlsFleet(Path(folder), NODES, broker_lines="sys_interval 1") as fleet,
        fleet.client() as client,
        BrokerByteMeter(admit_observer(fleet)) as meter,
    ):
        fleet.wait_for_nodes(client, NODES + 1)
        time.sleep(SETTLE_S)
        daemon = _daemon_memory(fleet)
        wire_bytes = meter.read()
        worker, status = run(fleet, client, {**JOB, "train": {**JOB["train"], "rounds": rounds}})
        wire_bytes = meter.read() - wire_bytes
    # Payload bytes by route: towards the cloud, away from it, broadcast, and device to device.
    planes = {plane: status["bytes"][plane] for plane in ("up", "down", "cast", "d2d")}
    ideal = status["bytes"]["ideal"]
    return {
        "wire_ratio": {
            "value": wire_bytes / max(1, ideal),
            "wire_bytes": wire_bytes,
            "ideal_bytes": ideal,
            "payload_ratio": sum(planes.values()) / max(1, ideal),
            **planes,
        },
        "daemon_rss_mb": daemon,
        "worker_rss_mb": {**worker, "alone": _unshared_worker_mb()},
    }


class BrokerByteMeter:
    """Reads mosquitto's own count of all bytes that it has received.

    That covers full packets with topics and headers, control messages, acknowledgements, and this benchmark's requests.
    The framing of TLS is not included. A broadcast counts once, as it does in the ideal bytes.
    """

    def __init__(self, broker: BrokerConfig) -> None:
        self._events: queue.SimpleQueue[BusEvent] = queue.SimpleQueue()
        self._bus = MqttBus(broker, "bench-meter", self._events.put)
        self._bus.subscribe("$SYS/broker/bytes/received")

    def __enter__(self) -> Self:
        self._bus.start()
        return self

    def __exit__(self, *exception: object) -> None:
        self._bus.close()

    def read(self) -> int:
        """Return a count that was taken after this call began: the second to arrive, as the first may be older."""
        while not self._events.empty():
            self._events.get()
        counts: list[int] = []
        while len(counts) < 2:
            event = self._events.get(timeout=20)
            if isinstance(event, Received) and not event.retain:
                counts.append(int(event.payload))
        return counts[-1]


def _unshared_worker_mb() -> float:
    """Return the RSS in MB of a worker that its daemon started without a spawner, as on a real node."""
    with (
        tempfile.TemporaryDirectory(prefix="foglearn-bench-") as folder,
        TlsFleet(Path(folder), 1, agent_options={"spawner": ""}) as fleet,
        fleet.client() as client,
    ):
        fleet.wait_for_nodes(client, 2)
        rss_mb: list[float] = []

        def measure_memory() -> dict[str, Any]:
            rss_mb.extend(psutil.Process(pid).memory_info().rss / 1e6 for pid in fleet.workers_of("agent-1"))
            return {"seen": len(rss_mb)}

        run(fleet, client, JOB, measure_memory=measure_memory)
        return max(rss_mb)


def run(
    fleet: LocalFleet,
    client: Client,
    spec: dict[str, Any],
    timeout_s: float = 300.0,
    measure_memory: Callable[[], dict[str, Any]] | None = None,
) -> tuple[dict[str, Any], dict[str, Any]]:
    """Run a job to its end, and return the memory of its workers and its final status.

    After the warm-up, `measure_memory` is called at each poll until it returns something. By default, the children of
    the spawner are measured.
    """
    job = client.request("job.submit", spec=spec)["job"]
    memory: dict[str, Any] = {}
    deadline = time.monotonic() + timeout_s
    while True:
        status = client.request("job.status", job=job)
        if status["state"] == "finished":
            break
        if status["state"] in ("failed", "cancelled") or time.monotonic() > deadline:
            raise SystemExit(f"bench: the job did not finish: {status['state']}: {status['why'] or status['line']}")
        if not memory and status["round"] >= WARMUP_ROUNDS:
            memory = measure_memory() if measure_memory else _worker_memory(fleet)
        time.sleep(0.2)
    return memory, _wait_for_stable_bytes(client, job, status)


def _wait_for_stable_bytes(client: Client, job: str, status: dict[str, Any]) -> dict[str, Any]:
    """Return the status once its byte counters stop changing. The last heartbeats arrive after the last round."""
    for _ in range(20):
        time.sleep(0.5)
        later = client.request("job.status", job=job)
        if later["bytes"] == status["bytes"]:
            return later
        status = later
    return status


def _daemon_memory(fleet: LocalFleet) -> dict[str, Any]:
    """Return the RSS of the idle daemons in MB (10^6 bytes). `value` is the median over the nodes that hold data."""
    rss = [psutil.Process(fleet.processes[node].pid).memory_info().rss / 1e6 for node in fleet.agents]
    return {
        "value": statistics.median(rss),
        "max": max(rss),
        "cloud": psutil.Process(fleet.processes[CLOUD_NODE].pid).memory_info().rss / 1e6,
    }


def _worker_memory(fleet: LocalFleet) -> dict[str, Any]:
    """Return the memory of the forked workers in MB. RSS counts shared pages in each, and PSS divides them up."""
    spawner = psutil.Process(fleet.processes["spawner"].pid)
    memory_infos = [child.memory_full_info() for child in spawner.children(recursive=True)]
    rss, pss = [info.rss / 1e6 for info in memory_infos], [info.pss / 1e6 for info in memory_infos]
    return {
        "value": statistics.median(rss),
        "max": max(rss),
        "pss": statistics.median(pss),
        "workers": len(memory_infos),
    }

"""Measures the costs of TLS and of sealing, which is the end-to-end encryption of a job's messages.

The FedAvg job of bench/roundtime.py runs alternately on four live fleets: plain, with TLS, with sealing, and with both
("secure"). Each fleet's round time is divided by that of the plain one. The memory of a worker that serves a model is
measured on the same four kinds of fleet.

For comparison, `bare_tls_ratio` is the slowdown that TLS causes in the raw (or bare) loop, which sends the same bytes
with an MQTT client alone.
"""

from __future__ import annotations

import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any, Final

from msgspec.structs import replace

from bench import rawloop
from bench.rounds import JOB, NODES
from bench.roundtime import RoundTiming, running_job
from fog_common.system.ports import HOST, free_port
from fog_testkit.fleets.tls import TlsFleet
from foglearn.fleet.broker import Broker
from foglearn.fleet.identities import Identities
from foglearn.fleet.local_fleet import LocalFleet
from foglearn.settings import Settings

REPEATS: Final = 9
REQUESTS: Final = 1500


class UnsealedTlsFleet(TlsFleet):
    """A fleet with TLS whose configuration says `insecure: true`, so that no job is sealed."""

    def _broker_section(self, *site: str) -> dict[str, Any]:
        return super()._broker_section(*site) | {"insecure": True}

    @property
    def _settings(self) -> Settings:
        settings = super()._settings
        return replace(settings, broker=replace(settings.broker, insecure=True))


FLEETS: Final[dict[str, Callable[..., LocalFleet]]] = {
    "plain": LocalFleet,
    "secure": TlsFleet,
    "tls": UnsealedTlsFleet,
    "sealed": partial(LocalFleet, sealed=True),
}


def measure() -> dict[str, dict[str, Any]]:
    return measure_rounds() | measure_memory()


def measure_rounds() -> dict[str, dict[str, Any]]:
    """Return the ratios of round times. `value` is the median over the samples, and `cpu` the same for CPU time."""
    timings: dict[str, list[RoundTiming]] = {name: [] for name in FLEETS}
    raw_ratios: list[float] = []
    with ExitStack() as fleets:
        jobs = {}
        raw_round_s = fleets.enter_context(_raw_loops())
        for name, fleet_class in FLEETS.items():
            jobs[name] = fleets.enter_context(running_job(NODES, JOB, fleet_class=fleet_class))
            jobs[name].freeze()
            fleets.callback(jobs[name].thaw)
        for _ in range(REPEATS):
            for name, job in jobs.items():
                job.thaw()
                timings[name].append(job.measure_rounds())
                job.freeze()
            raw_ratios.append(raw_round_s(True) / raw_round_s(False))
    plain = timings.pop("plain")
    results = {f"{name}_ratio": _compare_timings(samples, plain) for name, samples in timings.items()}
    results["secure_cpu_ratio"] = {"value": results["secure_ratio"]["cpu"]}
    results["bare_tls_ratio"] = {"value": median(raw_ratios), "least": min(raw_ratios), "most": max(raw_ratios)}
    return results


@contextmanager
def _raw_loops() -> Iterator[Callable[[bool], float]]:
    """Yield a function that returns the wall seconds of a round of the raw loop, with TLS if its argument is true.

    The loop gets a separate broker, which has a port with TLS and one without.
    """
    with bare_broker() as (broker, port, ca):
        yield lambda tls: float(
            rawloop.measure(port if tls else broker.port, rounds=10, ca=ca if tls else "")["median_s"]
        )


@contextmanager
def bare_broker() -> Iterator[tuple[Broker, int, str]]:
    """Start a broker, and yield it with its TLS port and its CA certificate file.

    Its queues are unlimited, because the raw loop does not retransmit lost messages.
    """
    with tempfile.TemporaryDirectory(prefix="foglearn-bench-") as folder:
        files = Identities(Path(folder), "bench").issue("broker", "broker", [HOST])
        port = free_port()
        lines = (
            f"max_queued_messages 0\nmax_queued_bytes 0\nlistener {port} {HOST}\ncertfile {files.certificate}\n"
            f"keyfile {files.key}\n"
        )
        broker = Broker.start("mosquitto", 0, lines, Path(folder, "broker.log"))
        try:
            yield broker, port, files.ca
        finally:
            broker.stop()


def _compare_timings(timings: list[RoundTiming], plain: list[RoundTiming]) -> dict[str, float]:
    wall = [ours.wall_s / baseline.wall_s for ours, baseline in zip(timings, plain, strict=True)]
    cpu = [
        sum(ours.cpu_s.values()) / sum(baseline.cpu_s.values()) for ours, baseline in zip(timings, plain, strict=True)
    ]
    extra_cpu_ms = {}
    for kind in plain[0].cpu_s:
        ours_s = median(timing.cpu_s[kind] for timing in timings)
        plain_s = median(timing.cpu_s[kind] for timing in plain)
        extra_cpu_ms[f"more_{kind}_ms"] = 1e3 * (ours_s - plain_s)
    ms = {
        "ours_ms": 1e3 * median(timing.wall_s for timing in timings),
        "plain_ms": 1e3 * median(timing.wall_s for timing in plain),
    }
    return {"value": median(wall), "least": min(wall), "most": max(wall), "cpu": median(cpu), **ms, **extra_cpu_ms}


def measure_memory() -> dict[str, dict[str, Any]]:
    peaks = {name: _serving_mb(fleet_class) for name, fleet_class in FLEETS.items()}
    return {"secure_rss_mb": {"value": peaks.pop("secure"), **peaks}}


def _serving_mb(fleet_class: Callable[..., LocalFleet]) -> float:
    """Return the memory in MB of a worker that has answered REQUESTS inference requests."""
    from bench.serving.served import IMAGES, SHAPE, ServedModel, memory_mb
    from fog_learning.serving.inference.messages import InferTensor
    from foglearn.inference import InferenceClient

    with (
        tempfile.TemporaryDirectory(prefix="foglearn-bench-") as folder,
        fleet_class(Path(folder), 1, broker="mosquitto", start_agents=False) as fleet,
        fleet.client(60.0) as client,
    ):
        fleet.start_agent(fleet.agents[0], http={"enabled": False})
        fleet.wait_for_nodes(client, 1)
        served = ServedModel(fleet, client, "cnn", fleet.agents[0])
        inference_client = InferenceClient(client, served.name)
        for _ in range(REQUESTS):
            inference_client.infer((InferTensor("input", "FP32", (1, *SHAPE), IMAGES[:1].tobytes()),))
        return memory_mb(served.pid)["value"]

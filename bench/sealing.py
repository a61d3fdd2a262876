"""What TLS and sealing cost: the round of `roundtime` on four fleets that take turns, and the memory of a worker that serves.

All four have the same raw loop, so the ratio of two rounds is that of their `round_ratio`.
"""

from __future__ import annotations

import tempfile
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from statistics import median
from typing import TYPE_CHECKING, Any, Final

from fogctl.fleet.local_fleet import LocalFleet
from fogctl.fleet.tls_fleet import TlsFleet

if TYPE_CHECKING:
    from bench.roundtime import Turn

BARS: Final[dict[str, tuple[str, float, str]]] = {
    "secure_ratio": ("at most", 1.25, "round_ratio with TLS and sealing / without, wall"),
    "tls_ratio": ("", 0.0, "the same with TLS alone"),
    "sealed_ratio": ("", 0.0, "the same with sealing alone"),
    "secure_rss_mb": ("", 0.0, "as serve_rss_mb, with TLS and sealing"),
}
TURNS: Final = 9
REQUESTS: Final = 1500


class UnsealedTlsFleet(TlsFleet):
    """Its files say `insecure: true`, so that no job is sealed."""

    def _broker_section(self, *site: str) -> dict[str, Any]:
        return super()._broker_section(*site) | {"insecure": True}


FLEETS: Final[dict[str, Callable[..., LocalFleet]]] = {
    "plain": LocalFleet,
    "secure": TlsFleet,
    "tls": UnsealedTlsFleet,
    "sealed": partial(LocalFleet, sealed=True),
}


def measure() -> dict[str, dict[str, Any]]:
    return rounds() | memory()


def rounds() -> dict[str, dict[str, Any]]:
    """Each `value` is the median of the turns; `cpu` is the same by the CPU of all processes."""
    from bench.rounds import JOB, NODES
    from bench.roundtime import running

    turns: dict[str, list[Turn]] = {name: [] for name in FLEETS}
    with ExitStack() as fleets:
        jobs = {}
        for name, kind in FLEETS.items():
            jobs[name] = fleets.enter_context(running(NODES, JOB, kind=kind))
            jobs[name].freeze()
            fleets.callback(jobs[name].thaw)
        for _ in range(TURNS):
            for name, job in jobs.items():
                job.thaw()
                turns[name].append(job.ours())
                job.freeze()
    plain = turns.pop("plain")
    return {f"{name}_ratio": _against(each, plain) for name, each in turns.items()}


def _against(turns: list[Turn], plain: list[Turn]) -> dict[str, float]:
    wall = [ours.wall_s / theirs.wall_s for ours, theirs in zip(turns, plain, strict=True)]
    cpu = [sum(ours.cpu_s.values()) / sum(theirs.cpu_s.values()) for ours, theirs in zip(turns, plain, strict=True)]
    more = {
        f"more_{kind}_ms": 1e3 * (median(turn.cpu_s[kind] for turn in turns) - median(turn.cpu_s[kind] for turn in plain)) for kind in plain[0].cpu_s
    }
    ms = {"ours_ms": 1e3 * median(turn.wall_s for turn in turns), "plain_ms": 1e3 * median(turn.wall_s for turn in plain)}
    return {"value": median(wall), "least": min(wall), "most": max(wall), "cpu": median(cpu), **ms, **more}


def memory() -> dict[str, dict[str, Any]]:
    peaks = {name: _serving_mb(kind) for name, kind in FLEETS.items()}
    return {"secure_rss_mb": {"value": peaks.pop("secure"), **peaks}}


def _serving_mb(kind: Callable[..., LocalFleet]) -> float:
    from bench.serving.served import IMAGES, SHAPE, Served, memory_mb
    from fog_learning.inference.messages import InferTensor
    from fogctl.inference import InferenceClient

    with (
        tempfile.TemporaryDirectory(prefix="foglearn-bench-") as folder,
        kind(Path(folder), 1, broker="mosquitto", start_agents=False) as fleet,
        fleet.client(60.0) as client,
    ):
        fleet.start_agent(fleet.agents[0], http={"enabled": False})
        fleet.wait_for_nodes(client, 1)
        served = Served(fleet, client, "cnn", fleet.agents[0])
        asker = InferenceClient(client, served.name)
        for _ in range(REQUESTS):
            asker.infer((InferTensor("input", "FP32", (1, *SHAPE), IMAGES[:1].tobytes()),))
        return memory_mb(served.pid)["value"]

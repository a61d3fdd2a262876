"""What drift and capture cost a saturated node. Nodes with and without them take turns, and a second one without them shows the noise."""

from __future__ import annotations

import time
from collections.abc import Iterator
from pathlib import Path
from random import Random
from typing import Any, Final

import numpy as np
import psutil

from bench.serving.clients import http_loop, posted
from bench.serving.served import IMAGES, IN_FLIGHT, Served
from foglearn.fleet.local_fleet import LocalFleet
from foglearn.following import brief

TURNS: Final = 30
TURN_S: Final = 2.0
"""Two ticks of the monitor."""
VARIANTS: Final = {"off": None, "off_again": None, "default": (1.0, 10), "busy": (0.1, 600)}
"""(method.drift.every_s, policy.capture.rows_per_minute)"""


def measure(folder: Path) -> Iterator[dict[str, Any]]:
    with LocalFleet(folder, len(VARIANTS), start_agents=False) as fleet, fleet.client(120.0) as client:
        for node, rates in zip(fleet.agents, VARIANTS.values(), strict=True):
            fleet.start_agent(node, policy={"capture": {"models": [f"on-{node}"], "rows_per_minute": rates[1]}} if rates else {})
        fleet.wait_for_nodes(client, len(VARIANTS), 300.0)
        served = {
            name: Served(fleet, client, "cnn", node, drift={"every_s": rates[0]} if rates else {"enabled": False})
            for node, (name, rates) in zip(fleet.agents, VARIANTS.items(), strict=True)
        }
        random, turns = Random(0), []
        began = {name: _cpu_s(each.pid) for name, each in served.items()}
        for _ in range(TURNS):
            turns.append({name: _turn(served[name]) for name in random.sample([*served], len(served))})
        for name, each in served.items():
            costs = np.array([1 - turn[name][1] / np.mean([turn["off"][1], turn["off_again"][1]]) for turn in turns])
            capture = brief(client, each.job).serving.nodes[0].capture
            yield {
                "variant": name,
                "requests_per_s": round(np.mean([turn[name][1] for turn in turns])),
                "cost": round(costs.mean(), 4),
                "two_standard_errors": round(2 * costs.std(ddof=1) / TURNS**0.5, 4),
                "cpu_us": round(1e6 * (_cpu_s(each.pid) - began[name]) / sum(len(turn[name][0]) for turn in turns), 1),
                "p99_ms": round(1000 * np.quantile(np.concatenate([turn[name][0] for turn in turns]), 0.99), 2),
                "captured": capture and capture.rows,
            }


def _turn(served: Served) -> tuple[list[float], float]:
    """Each request has an id of its own, as one that may get a label does."""
    head, _, tail = posted(served.name, IMAGES[:1], id="#" * 16).partition(b"#" * 16)
    return http_loop(served.url, lambda: b"%b%016x%b" % (head, time.perf_counter_ns(), tail), IN_FLIGHT, TURN_S)


def _cpu_s(pid: int) -> float:
    return sum(psutil.Process(pid).cpu_times()[:2])

"""Measures the CPU time that drift detection and capture (storing requests for retraining) add to a saturated node.

Each variant is served by its own node. That node's worker shares one core with a worker that has both features off, and
both are loaded at the same time, so that a change in the machine's speed affects both alike. The variant `off_again`
equals that baseline, so it shows the noise.
"""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Final

import numpy as np
import psutil

from bench.serving.clients import build_http_request, http_loop
from bench.serving.served import IMAGES, IN_FLIGHT, ServedModel
from foglearn.fleet.local_fleet import LocalFleet

FLEETS: Final = 8
"""Two equal workers can differ by some per cent for as long as they live, so each fleet starts new ones."""
REPEATS: Final = 4
SAMPLE_S: Final = 2.0
"""The length of one sample. It covers two ticks of the worker's monitor, which does drift detection and capture."""
VARIANTS: Final = {"off": None, "off_again": None, "drift": (1.0, 0), "default": (1.0, 10), "busy": (0.1, 600)}
"""For each variant, the seconds between two examples that count for drift, and the examples captured in a minute.

None switches both features off, and 0 examples only the capture.
"""


def measure(folder: Path) -> Iterator[dict[str, Any]]:
    """Yield a result for each variant. `cost` is its extra CPU time per request, as a fraction of the baseline's."""
    fleets = [dict(_measure_fleet(folder / str(number))) for number in range(FLEETS)]
    for name in fleets[0]:
        # The axes are the fleet, the worker (baseline or variant), and the values of `_measure_sample`.
        means = np.array([fleet[name] for fleet in fleets])
        costs = means[:, 1, 0] / means[:, 0, 0] - 1
        yield {
            "variant": name,
            "cost": round(costs.mean(), 4),
            "two_standard_errors": round(2 * costs.std(ddof=1) / FLEETS**0.5, 4),
            **dict(zip(("cpu_us", "requests_per_s", "p99_ms"), means.mean(0).T.round(1).tolist(), strict=True)),
        }


def _measure_fleet(folder: Path) -> Iterator[tuple[str, Any]]:
    """Yield each variant's name, and the mean sample of the baseline and of the variant."""
    folder.mkdir()
    with LocalFleet(folder, len(VARIANTS), start_agents=False) as fleet, fleet.client(120.0) as client:
        for node, rates in zip(fleet.agents, VARIANTS.values(), strict=True):
            policy = {}
            if rates and rates[1]:
                _, rows_per_minute = rates
                policy["capture"] = {"models": [f"on-{node}"], "rows_per_minute": rows_per_minute}
            fleet.start_agent(node, policy=policy)
        fleet.wait_for_nodes(client, len(VARIANTS), 300.0)
        served = {
            name: ServedModel(fleet, client, "cnn", node, drift={"every_s": rates[0]} if rates else {"enabled": False})
            for node, (name, rates) in zip(fleet.agents, VARIANTS.items(), strict=True)
        }
        for variant in served.values():
            for thread in psutil.Process(variant.pid).threads():
                with contextlib.suppress(ProcessLookupError):
                    os.sched_setaffinity(thread.id, {min(os.sched_getaffinity(0))})
        baseline = served.pop("off")
        for name, variant in served.items():
            with ThreadPoolExecutor(2) as pool:
                samples = [[*pool.map(_measure_sample, (baseline, variant))] for _ in range(REPEATS)]
            yield name, np.mean(samples, 0)


def _measure_sample(served: ServedModel) -> tuple[float, float, float]:
    """Return the CPU microseconds per request, the requests per second, and the 99th percentile latency in ms.

    Each request has its own id, as it must if a client is to send a label for it later.
    """
    before_id, _, after_id = build_http_request(served.name, IMAGES[:1], id="#" * 16).partition(b"#" * 16)
    cpu_before = _cpu_s(served.pid)
    latencies, rate = http_loop(
        served.url, lambda: b"%b%016x%b" % (before_id, time.perf_counter_ns(), after_id), IN_FLIGHT, SAMPLE_S
    )
    return 1e6 * (_cpu_s(served.pid) - cpu_before) / len(latencies), rate, 1000 * np.quantile(latencies, 0.99)


def _cpu_s(pid: int) -> float:
    """Return the user and system CPU seconds of a process."""
    return sum(psutil.Process(pid).cpu_times()[:2])

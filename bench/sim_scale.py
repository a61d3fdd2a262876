"""Measures the CPU time and memory of the simulator as the simulated fleet grows, each size in a fresh process.

    python -m bench.sim_scale [--nodes 100 1000 10000] [--rounds 5] [--backend torch standin]

The job is FedAvg with a small model. Every node has the same work at every size: 5 steps on 14 examples of the data set
`digits`. That is the share of one of 100 nodes, so larger fleets repeat examples. The backend `standin` replaces the
model by a single number, which leaves the cost of the simulator alone.

One more figure compares two rounds on a ring of 300 peers of `gossip` with FedAvg. It counts the whole process, as a
user of `fogctl sim` waits for it.

The other times include starting the fleet and the job. They exclude imports, because a fleet of two nodes runs first.
Short runs are repeated, and the one with the median time counts.
"""

from __future__ import annotations

import argparse
import multiprocessing
import os
import resource
import sys
import tempfile
import time
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any, Final

import numpy as np
import psutil

from fog_learning.data.array_files.sklearn_sets import load_digits
from fog_sim.costs import OpenBackend, torch_backend
from fog_sim.links import Fleet, LinkModel
from fog_sim.world import Simulation
from fog_testkit.standins.opening import standin_backend

SIZES: Final = (100, 1000, 10_000)
ROUNDS: Final = 5
ROWS: Final = 14
REPEATS: Final = {100: 9, 1000: 3}
"""Maps a number of nodes to the number of runs for fleets up to that size. Larger fleets run once."""
BACKENDS: Final[dict[str, OpenBackend]] = {"torch": torch_backend, "standin": partial(standin_backend, size=1)}
FLEET: Final = Fleet(link=LinkModel(up_bytes_s=3e6, down_bytes_s=4e6, latency_s=0.004), spread=0.3)
CHUNK_BYTES: Final = 256 * 1024
LINK_DESCRIPTION: Final = f"level chunk ({CHUNK_BYTES >> 10} KiB), a link of its own for each node"


def measure() -> dict[str, dict[str, Any]]:
    """Return the results by name, each as a dict with its `value` and further details."""
    runs = {nodes: median_run(nodes, ROUNDS, "torch") for nodes in SIZES}
    standin_run = in_fresh_process(1000, ROUNDS, "standin")
    ring, star = (median_run(300, 2, "torch", method) for method in ("gossip", "fedavg"))
    times = {f"at_{nodes}": run["node_round_ms"] for nodes, run in runs.items()}
    return {
        "sim_node_ms": {
            "value": max(times.values()),
            **times,
            "standin_at_1000": standin_run["node_round_ms"],
            "links": LINK_DESCRIPTION,
        },
        "sim_growth": {"value": max(times.values()) / min(times.values())},
        "sim_gossip": {
            "value": ring["process_cpu_s"] / star["process_cpu_s"],
            "without_imports": ring["cpu_s"] / star["cpu_s"],
        },
        "sim_node_kb": {"value": standin_run["node_kb"], "with_model_and_rows": runs[1000]["node_kb"]},
        "sim_1000_mb": {"value": runs[1000]["peak_mb"]},
        "sim_10000_mb": {"value": runs[10_000]["peak_mb"]},
        "sim_10000_s": {"value": runs[10_000]["wall_s"], "cpu_s": runs[10_000]["cpu_s"]},
    }


def median_run(nodes: int, rounds: int, backend: str, method: str = "fedavg") -> dict[str, float]:
    repeats = next((count for max_nodes, count in REPEATS.items() if nodes <= max_nodes), 1)
    runs = [in_fresh_process(nodes, rounds, backend, method) for _ in range(repeats)]
    return sorted(runs, key=lambda run: run["cpu_s"])[repeats // 2]


def in_fresh_process(nodes: int, rounds: int, backend: str, method: str = "fedavg") -> dict[str, float]:
    # With "spawn" instead of "forkserver", the child would inherit the peak memory of this process.
    with (
        tempfile.TemporaryDirectory() as folder,
        ProcessPoolExecutor(1, multiprocessing.get_context("forkserver")) as pool,
    ):
        write_rows(Path(folder), nodes)
        return pool.submit(_measure_simulation, nodes, rounds, backend, method, folder).result()


def write_rows(folder: Path, nodes: int) -> None:
    """Write a copy of the data set `digits` that has ROWS training examples for each node."""
    digits = load_digits()
    rows = np.arange(ROWS * nodes) % len(digits.train_y)
    (folder / "digits").mkdir()
    np.savez(
        folder / "digits" / "rows.npz",
        x_train=digits.train_x[rows],
        y_train=digits.train_y[rows],
        x_test=digits.test_x,
        y_test=digits.test_y,
    )


def _measure_simulation(nodes: int, rounds: int, backend: str, method: str, data: str) -> dict[str, float]:
    _simulate(2, 2, backend, method)
    os.environ["FOGLEARN_DATA"] = data
    baseline_bytes = psutil.Process().memory_info().rss
    started_at = time.monotonic()
    cpu_before = time.process_time()
    simulation = _simulate(nodes, rounds, backend, method)
    cpu_s = time.process_time() - cpu_before
    peak_bytes = 1024 * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    return {
        "node_round_ms": 1e3 * cpu_s / nodes / rounds,
        "cpu_s": cpu_s,
        "process_cpu_s": time.process_time(),
        "wall_s": time.monotonic() - started_at,
        "peak_mb": peak_bytes / 1e6,
        "node_kb": (peak_bytes - baseline_bytes) / 1e3 / nodes,
        "node_events": simulation.kernel.events / nodes,
        "simulated_s": simulation.kernel.now,
    }


def _simulate(nodes: int, rounds: int, backend: str, method: str) -> Simulation:
    spec = {
        "name": "many",
        "method": {"name": method, "local_steps": 5},
        "model": {"name": "mlp", "hidden": [8]},
        "data": {"name": "digits"},
        "train": {"rounds": rounds},
    }
    simulation = Simulation(nodes, FLEET, BACKENDS[backend], chunk_bytes=CHUNK_BYTES)
    status = simulation.run(simulation.submit(spec), 86_400.0)
    if status["state"] != "finished" or [record["updates"] for record in status["history"]] != [nodes] * rounds:
        raise SystemExit(f"bench: the simulated job did not end as it should: {status['state']}: {status['line']}")
    return simulation


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(
        prog="python -m bench.sim_scale", description="CPU time and memory of the simulator as its fleet grows."
    )
    parser.add_argument("--nodes", type=int, nargs="+", default=SIZES)
    parser.add_argument("--rounds", type=int, default=ROUNDS)
    parser.add_argument(
        "--backend",
        nargs="+",
        choices=BACKENDS,
        default=list(BACKENDS),
        help="standin: a model of one number, so the simulator alone",
    )
    options = parser.parse_args(arguments)
    sys.stdout.write(f"{options.rounds} rounds; {LINK_DESCRIPTION}\n")
    for backend in options.backend:
        times = []
        for nodes in options.nodes:
            run = median_run(nodes, options.rounds, backend)
            times.append(run["node_round_ms"])
            sys.stdout.write(
                f"{backend:<8}{nodes:>6} nodes: {', '.join(f'{name} {value:.4g}' for name, value in run.items())}\n"
            )
            sys.stdout.flush()
        sys.stdout.write(f"{backend:<8}worst / best: {max(times) / min(times):.2f}\n")


if __name__ == "__main__":
    main()

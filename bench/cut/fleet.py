"""A fleet of one board and one server whose workers share no pages, so that each peak is what a real node would see."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple
from unittest.mock import patch

import foglearn
from foglearn.fleet.local_fleet import CLOUD_NODE, LocalFleet

ALLOWED = ["bench.cut.network"]
NODES = {"front": "agent-1", "trunk": CLOUD_NODE}


class Peaks(NamedTuple):
    measured_mb: dict[str, float]
    planned_mb: dict[str, float]
    metrics: dict[str, float]

    @property
    def plan_error(self) -> float:
        return max(abs(self.planned_mb[role] / peak_mb - 1) for role, peak_mb in self.measured_mb.items())

    def figures(self, name: str) -> dict[str, float]:
        return {
            f"{name}_{role}_{kind}": round(sizes[role])
            for role in NODES
            for kind, sizes in (("mb", self.measured_mb), ("planned_mb", self.planned_mb))
        }


class SeparateFleet(LocalFleet):
    def _uses_spawner(self) -> bool:
        return False


def importable_benchmarks() -> AbstractContextManager[Any]:
    """Let the workers of a fleet that starts meanwhile import the networks from here."""
    paths = str(Path(__file__).parents[2]), os.environ.get("PYTHONPATH")
    return patch.dict(os.environ, PYTHONPATH=os.pathsep.join(filter(None, paths)))


def peak_mb(pid: int) -> float:
    """Return a process's peak resident memory, or 0 if it has just ended."""
    with suppress(OSError, IndexError):
        return int(Path(f"/proc/{pid}/status").read_text().split("VmHWM:")[1].split()[0]) * 1024 / 1e6
    return 0.0


@contextmanager
def board_and_server(datasets: dict[str, str]) -> Iterator[SeparateFleet]:
    options = {"allow_models": ALLOWED, "datasets": datasets}
    with (
        importable_benchmarks(),
        TemporaryDirectory(prefix="foglearn-bench-") as folder,
        SeparateFleet(Path(folder), 1, broker="mosquitto", agent_options=options) as fleet,
    ):
        with fleet.client() as client:
            fleet.wait_for_nodes(client, 2)
        yield fleet


def measure_peaks(fleet: LocalFleet, job: dict[str, Any]) -> Peaks:
    """Plan and run the job, and read each worker's peak memory from /proc."""
    peaks = dict.fromkeys(NODES, 0.0)
    with foglearn.connect(f"{fleet.broker_config.host}:{fleet.broker_config.port}") as connection:
        planned = connection.plan(job, allow_models=ALLOWED).memory_bytes
        handle = connection.submit(job)
        while handle.status().state not in ("finished", "failed"):
            for role, node in NODES.items():
                peaks[role] = max([peaks[role], *map(peak_mb, fleet.workers_of(node))])
            time.sleep(0.2)
        handle.wait()  # raises if the job has failed
        return Peaks(peaks, {role: size / 1e6 for role, size in planned.items()}, handle.history()[-1])

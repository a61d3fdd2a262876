"""Measures the wall and CPU time of a FedAvg round on real processes, relative to a bare exchange of the same bytes.

The fleet has TLS, and the job is sealed. The baseline is the raw loop of bench/rawloop.py, which uses the same broker
and TLS too. One job runs throughout, and the two sides are sampled alternately. The job's workers are frozen while the
raw loop runs. The CPU time of a side is that of all its processes and of the broker.

Checkpoints go to the folder for temporary files, which must be on a disk.
"""

from __future__ import annotations

import itertools
import os
import signal
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from statistics import mean, median
from typing import Any, Final, NamedTuple

import psutil

from bench import rawloop
from bench.observer import admit_observer
from bench.rounds import JOB, NODES, WARMUP_ROUNDS
from fog_common.bus.base import BrokerConfig
from fog_testkit.fleets.tls import TlsFleet
from foglearn.client import Client
from foglearn.fleet.local_fleet import CLOUD_NODE, LocalFleet

REPEATS: Final = 5
MIN_SAMPLE_S: Final = 1.0
"""The minimum duration of one sample of the job's rounds."""
TIMEOUT_S: Final = 120.0


class RoundSize(NamedTuple):
    """The size of a round, for the job and for the raw loop."""

    nodes: int
    parameters: int
    """The number of values that the raw loop sends. The job's model has up to 1 % more."""
    width: int
    """The width of the model's two hidden layers."""
    raw_rounds: int
    """The number of rounds in one sample of the raw loop."""


LARGE: Final = RoundSize(NODES, rawloop.PARAMETERS, 963, 20)
SMALL: Final = RoundSize(2, 100_000, 281, 100)


class RoundTiming(NamedTuple):
    """The time of one round: the median wall seconds, and the mean CPU seconds by kind of process."""

    wall_s: float
    cpu_s: dict[str, float]


class RunningJob:
    """A practically endless job on a local fleet, whose rounds can be timed and whose workers can be frozen."""

    def __init__(self, fleet: LocalFleet, client: Client, spec: dict[str, Any], warmup: int) -> None:
        assert fleet.broker is not None
        spec = {**spec, "train": {**spec["train"], "rounds": 100_000}}
        self.fleet, self._client = fleet, client
        self._job = client.request("job.submit", spec=spec)["job"]
        self._wait_for_round(warmup)
        self.pids = {
            "server": fleet.workers_of(CLOUD_NODE),
            "trainers": [pid for node in fleet.agents for pid in fleet.workers_of(node)],
            "broker": [fleet.broker.pid],
            "control": [process.pid for process in fleet.processes.values()],
        }

    def measure_rounds(self, skip: int = 3, rounds: int = 10) -> RoundTiming:
        """Skip `skip` rounds, and then time at least `rounds` rounds."""
        first = self._wait_for_round(self._last_checkpoint_round() + skip)
        started_at = time.perf_counter()
        before = self._cpu_seconds()
        time.sleep(MIN_SAMPLE_S)
        last = self._wait_for_round(first + rounds)
        after = self._cpu_seconds()
        lasted_s = time.perf_counter() - started_at
        seconds = [later - earlier for earlier, later in itertools.pairwise(self._round_end_times(first, last))]
        return RoundTiming(
            median(seconds), {kind: (after[kind] - before[kind]) / lasted_s * mean(seconds) for kind in after}
        )

    def measure_raw_loop(self, size: RoundSize, access: BrokerConfig) -> RoundTiming:
        with self.frozen():
            raw = rawloop.measure(
                access.port,
                size.nodes,
                size.raw_rounds,
                parameters=size.parameters,
                extra_pids=self.pids["broker"],
                ca=access.tls_ca,
                login=(access.tls_cert, access.tls_key),
            )
        return RoundTiming(raw["median_s"], {"all": raw["cpu_s"]})

    @contextmanager
    def frozen(self) -> Iterator[None]:
        self.freeze()
        try:
            yield
        finally:
            self.thaw()

    def freeze(self) -> None:
        self._signal(signal.SIGSTOP)

    def thaw(self) -> None:
        self._signal(signal.SIGCONT)

    def _signal(self, signum: int) -> None:
        for pid in (*self.pids["server"], *self.pids["trainers"]):
            os.kill(pid, signum)

    def _cpu_seconds(self) -> dict[str, float]:
        return {kind: rawloop.cpu_seconds(pids) for kind, pids in self.pids.items()}

    def _last_checkpoint_round(self) -> int:
        """Return the server's newest round, read from its disk. Asking the coordinator would add to the CPU time."""
        job_folder = self.fleet.folder / CLOUD_NODE / "jobs" / self._job
        # A checkpoint is stored as saves/TASK/ROUND.save.
        return max((int(path.stem) for path in job_folder.glob("saves/*/*.save")), default=0)

    def _wait_for_round(self, round_number: int) -> int:
        return next(
            checkpoint_round
            for _ in self._poll_until_timeout()
            if (checkpoint_round := self._last_checkpoint_round()) >= round_number
        )

    def _round_end_times(self, first: int, last: int) -> list[float]:
        """Return when the rounds from `first` to `last` ended, in seconds on the job's clock."""
        ends: list[float] = []
        for _ in self._poll_until_timeout():
            status = self._client.request("job.status", job=self._job, after=first - 1 + len(ends))
            ends += [record["wall_s"] for record in status["history"]]
            if len(ends) > last - first:
                break
        return ends[: last - first + 1]

    def _poll_until_timeout(self) -> Iterator[None]:
        deadline = time.monotonic() + TIMEOUT_S
        while time.monotonic() < deadline:
            yield
            time.sleep(0.05)
        raise SystemExit(f"bench: the job stands still: {self._client.request('job.status', job=self._job)['line']}")


@contextmanager
def running_job(
    nodes: int, spec: dict[str, Any], warmup: int = WARMUP_ROUNDS, fleet_class: Callable[..., LocalFleet] = TlsFleet
) -> Iterator[RunningJob]:
    with tempfile.TemporaryDirectory(prefix="foglearn-bench-") as folder:
        mounts = [
            part for part in psutil.disk_partitions(all=True) if Path(folder).resolve().is_relative_to(part.mountpoint)
        ]
        if max(mounts, key=lambda part: len(part.mountpoint)).fstype in ("tmpfs", "ramfs"):
            raise SystemExit(
                f"bench: {folder} is in memory, where a checkpoint costs too little; set TMPDIR to a folder on a disk"
            )
        with fleet_class(Path(folder), nodes, broker="mosquitto") as fleet, fleet.client() as client:
            fleet.wait_for_nodes(client, nodes + 1)
            yield RunningJob(fleet, client, spec, warmup)


def compare(job: RunningJob, size: RoundSize, repeats: int = REPEATS) -> tuple[dict[str, float], dict[str, float]]:
    """Return the ratios of job to raw loop for wall time and for CPU time. `value` is the median of the samples."""
    assert isinstance(job.fleet, TlsFleet)
    access = admit_observer(job.fleet)
    pairs = [(job.measure_rounds(), job.measure_raw_loop(size, access)) for _ in range(repeats)]
    wall = _ratio([(ours.wall_s, raw.wall_s) for ours, raw in pairs])
    cpu = _ratio([(sum(ours.cpu_s.values()), raw.cpu_s["all"]) for ours, raw in pairs])
    return wall, cpu | {f"{kind}_ms": 1e3 * median(ours.cpu_s[kind] for ours, _ in pairs) for kind in job.pids}


def _ratio(seconds: list[tuple[float, float]]) -> dict[str, float]:
    ratios = [ours / raw for ours, raw in seconds]
    ours_s, raw_s = (median(side) for side in zip(*seconds, strict=True))
    return {
        "value": median(ratios),
        "least": min(ratios),
        "most": max(ratios),
        "ours_ms": 1e3 * ours_s,
        "raw_ms": 1e3 * raw_s,
    }


def measure() -> dict[str, dict[str, Any]]:
    results = {}
    for name, size in (("round", LARGE), ("small", SMALL)):
        spec = {**JOB, "model": {"name": "mlp", "hidden": [size.width] * 2}}
        with running_job(size.nodes, spec) as job:
            results[f"{name}_ratio"], results[f"{name}_cpu_ratio"] = compare(job, size)
        with running_job(size.nodes, {**spec, "stragglers": {"late": "accept"}}) as job:
            results[f"{name}_late_ratio"], _ = compare(job, size)
    return results

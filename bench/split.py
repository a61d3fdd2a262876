"""Measures the speed of split learning on real processes, relative to one process that trains the uncut model.

The method is `fcddt`, Fog Computing-based Decomposed Deep Training (Qian and Barzegaran 2021). Each node computes the
first layers on its own batch, and one node computes the rest. The reference (bench/unsplit.py) trains on a batch as
large as those of all nodes together.

The two sides are sampled alternately, and the fleet's workers are frozen while the reference runs. The fleet's CPU time
is that of all its processes and of the broker. MNIST must be in $FOGLEARN_DATA/mnist.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from concurrent.futures import Executor, ProcessPoolExecutor
from contextlib import contextmanager
from multiprocessing import get_context
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any, Final
from unittest.mock import patch

from bench import unsplit
from bench.roundtime import REPEATS, running_job
from bench.unsplit import StepTime
from fog_learning.data.loading import load_dataset

NODES: Final = 4
BATCH: Final = 100
ROUND_STEPS: Final = 10
JOB: Final[dict[str, Any]] = {
    "name": "split",
    "method": {"name": "fcddt", "cut": 1, "round_steps": ROUND_STEPS},
    "model": {"name": "cnn"},
    "data": {"name": "mnist"},
    "train": {"batch_size": BATCH, "lr": unsplit.LR, "momentum": unsplit.MOMENTUM},
    "evaluation": {"where": "none"},
}


def measure() -> dict[str, dict[str, float]]:
    """Return the results by name. Each `value` is a median over the samples. Raise DataError without MNIST."""
    wall, cpu = compare(NODES)
    one_node_wall, one_node_cpu = compare(1)
    return {
        "split_ratio": wall,
        "split_cpu_ratio": cpu,
        "split_one_node": one_node_wall | {"cpu_ratio": one_node_cpu["value"]},
    }


def compare(nodes: int, repeats: int = REPEATS) -> tuple[dict[str, float], dict[str, float]]:
    """Return the ratios of the fleet to the reference, for steps per second and for CPU time per step.

    For `value`, the reference has the number of threads that is fastest in each sample. `to_one_thread` compares with
    one thread, and `to_tuned` with a reference that has a worker's optimisations.
    """
    ours, plain, tuned = [], [], []
    spawn = get_context("spawn")
    with (
        _only_mnist(),
        ProcessPoolExecutor(1, spawn) as plain_process,
        ProcessPoolExecutor(1, spawn) as tuned_process,
        running_job(nodes, JOB, warmup=2) as job,
    ):
        for _ in range(repeats):
            ours.append(job.measure_rounds(skip=1, rounds=2))
            with job.frozen():
                plain.append(_measure_unsplit(plain_process, nodes, tuned=False))
                tuned.append(_measure_unsplit(tuned_process, nodes, tuned=True))
    live = [StepTime(timing.wall_s / ROUND_STEPS, sum(timing.cpu_s.values()) / ROUND_STEPS) for timing in ours]
    fastest = list(map(min, plain))
    wall, cpu = {}, {}
    references = {
        "value": fastest,
        "to_one_thread": [times[0] for times in plain],
        "to_tuned": list(map(min, tuned)),
    }
    for name, reference in references.items():
        wall[name] = median(
            unsplit_step.wall_s / step.wall_s for step, unsplit_step in zip(live, reference, strict=True)
        )
        cpu[name] = median(step.cpu_s / unsplit_step.cpu_s for step, unsplit_step in zip(live, reference, strict=True))
    for name, times in {"live": live, "alone": fastest}.items():
        wall[f"{name}_steps_s"] = 1 / median(step.wall_s for step in times)
        cpu[f"{name}_ms"] = 1e3 * median(step.cpu_s for step in times)
    return wall, cpu | {
        f"{kind}_ms": 1e3 * median(timing.cpu_s[kind] for timing in ours) / ROUND_STEPS for kind in job.pids
    }


def _measure_unsplit(process: Executor, nodes: int, tuned: bool) -> list[StepTime]:
    """Time the reference with one thread, and then with one thread per core."""
    return [
        process.submit(unsplit.measure, nodes * BATCH, threads, tuned).result()
        for threads in sorted({1, len(os.sched_getaffinity(0))})
    ]


@contextmanager
def _only_mnist() -> Iterator[None]:
    """Point $FOGLEARN_DATA at a folder that holds only MNIST.

    A starting agent opens every data set there, which would keep the cores busy during the first samples.
    """
    load_dataset("mnist", {}, os.environ)
    with TemporaryDirectory(prefix="foglearn-bench-") as folder:
        Path(folder, "mnist").symlink_to(Path(os.environ["FOGLEARN_DATA"], "mnist").expanduser().resolve())
        with patch.dict(os.environ, FOGLEARN_DATA=folder):
            yield

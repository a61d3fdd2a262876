"""Measures foglearn's CPU overhead in multi-agent reinforcement learning, relative to a plain PyTorch loop.

The job of examples/marl-uav.yaml trains three agents with value decomposition networks (VDN; Sunehag et al. 2018). It
runs alternately in the plain loop of bench/team_loop.py, in local mode (all tasks in one process, without a network),
and in the simulator. The simulated nodes have wired links, and every message is still simulated.

Each sample is a complete run on one thread, including its setup.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path
from statistics import median
from typing import Any, Final

import yaml

from fog_learning.job.sections import JobFile, job_spec
from fog_learning.validation.job_reader import job_from

EXAMPLE: Final = Path(__file__).parents[1] / "examples" / "marl-uav.yaml"


def measure(rounds: int = 11, repeats: int = 7) -> dict[str, dict[str, float]]:
    """Return the results by name, each with the median of the samples' ratios as `value`.

    `ms` is a run's CPU time divided by its number of updates, so it includes a share of the episodes.
    """
    import torch

    from bench import team_loop

    torch.set_num_threads(1)
    runs: dict[str, Callable[[JobFile], int]] = {
        "plain": lambda job: team_loop.train(job)[0],
        "marl_local": _run_local_mode,
        "marl_sim": _run_simulated,
    }
    for run in runs.values():
        run(_job(2))  # imports and first calls
    job = _job(rounds)
    updates = set()
    seconds: dict[str, list[float]] = {name: [] for name in runs}
    for _ in range(repeats):
        for name, run in runs.items():
            started_at = time.process_time()
            updates.add(run(job))
            seconds[name].append(time.process_time() - started_at)
    (count,) = updates  # all have done the same work
    metrics = {}
    for name in ("marl_local", "marl_sim"):
        ratios = [ours / plain for ours, plain in zip(seconds[name], seconds["plain"], strict=True)]
        update_ms = {"ms": 1e3 * median(seconds[name]) / count, "plain_ms": 1e3 * median(seconds["plain"]) / count}
        metrics[name] = {
            "value": median(ratios),
            "least": min(ratios),
            "most": max(ratios),
            **update_ms,
            "updates": count,
        }
    return metrics


def _job(rounds: int) -> JobFile:
    spec: dict[str, Any] = yaml.safe_load(EXAMPLE.read_text())
    return job_from({**spec, "train": {**spec["train"], "rounds": rounds}})


def _run_local_mode(job: JobFile) -> int:
    from fog_sim.local import run_local

    return sum(record.updates for record in run_local(job).history)


def _run_simulated(job: JobFile) -> int:
    from fog_sim.costs import torch_backend
    from fog_sim.local import fleet_for

    simulation = fleet_for(job, None, torch_backend)
    return sum(record["updates"] for record in simulation.run(simulation.submit(job_spec(job)), 3600.0)["history"])

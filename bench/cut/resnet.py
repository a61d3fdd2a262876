"""Cuts a ResNet-18 behind its first stage, and compares memory and CPU time with `reference.py` in the same run.

The examples are random, because neither figure depends on them. The fleet's CPU time is that of all its processes and
of the broker, with a checkpoint after every 20 steps. Its workers are frozen while the reference runs.
"""

from __future__ import annotations

from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any, Final

import numpy as np

from bench.cut import reference
from bench.cut.fleet import board_and_server, measure_peaks
from bench.cut.network import FRONT_BLOCKS
from bench.roundtime import RunningJob
from foglearn.fleet.local_fleet import LocalFleet

ROUND_STEPS: Final = 20
SAMPLES: Final = 3
RESNET: Final = {"import": "bench.cut.network:resnet18"}
MODELS: Final[dict[str, tuple[dict[str, Any], int | str]]] = {
    "resnet": (RESNET, FRONT_BLOCKS),
    "wide": ({**RESNET, "arguments": {"hidden": 8000}}, FRONT_BLOCKS),
    "vgg": ({"name": "vgg16"}, "c1_2"),
}


def job(name: str, round_steps: int) -> dict[str, Any]:
    model, cut = MODELS[name]
    return {
        "name": f"{name}-{round_steps}",
        "method": {"name": "fcddt", "cut": cut, "round_steps": round_steps},
        "model": {**model, "input_shape": list(reference.SHAPE), "classes": reference.CLASSES},
        "data": {"name": "noise", "local": True, "scale": "none"},
        "nodes": {"select": {"names": ["agent-1"]}},
        "train": {"rounds": 3, "batch_size": reference.BATCH, "lr": reference.LR, "momentum": reference.MOMENTUM},
        "evaluation": {"where": "none"},
    }


def measure() -> dict[str, dict[str, float]]:
    with TemporaryDirectory(prefix="foglearn-bench-") as folder:
        file = Path(folder, "noise.npz")
        x = np.random.default_rng(0).normal(size=(64, *reference.SHAPE)).astype(np.float32)
        np.savez(file, x=x, y=np.arange(len(x)) % reference.CLASSES)
        with board_and_server({"noise": str(file)}) as fleet:
            peaks = {name: measure_peaks(fleet, job(name, round_steps=4)) for name in MODELS}
            with ProcessPoolExecutor(1, get_context("spawn")) as process:
                plain_mb = process.submit(reference.front_peak_mb).result()
            cpu = _compare_cpu(fleet, Path(folder))
    all_figures = {key: value for name, each in peaks.items() for key, value in each.figures(name).items()}
    return {
        "cut_front_ratio": {"value": peaks["resnet"].measured_mb["front"] / plain_mb, "plain_mb": plain_mb},
        "cut_wide_front_ratio": {"value": peaks["wide"].measured_mb["front"] / plain_mb},
        "cut_plan_error": {"value": max(each.plan_error for each in peaks.values()), **all_figures},
        "cut_cpu_ratio": cpu,
    }


def _compare_cpu(fleet: LocalFleet, folder: Path) -> dict[str, float]:
    ours, theirs = [], []
    with fleet.client() as client, ProcessPoolExecutor(2, get_context("spawn")) as stages:
        running = RunningJob(fleet, client, job("resnet", ROUND_STEPS), warmup=1)
        for sample in range(SAMPLES):
            ours.append({kind: used / ROUND_STEPS for kind, used in running.measure_rounds(1, 1).cpu_s.items()})
            with running.frozen():
                store = str(folder / f"store-{sample}")
                theirs.append(sum(stages.map(reference.pipeline_cpu_s, (0, 1), (store, store), (ROUND_STEPS,) * 2)))
    ratios = [sum(step.values()) / other for step, other in zip(ours, theirs, strict=True)]
    return {
        "value": median(ratios),
        "least": min(ratios),
        "most": max(ratios),
        "pipelining_ms": 1e3 * median(theirs),
        **{f"{kind}_ms": 1e3 * median(step[kind] for step in ours) for kind in ours[0]},
    }

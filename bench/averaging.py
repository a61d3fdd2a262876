"""Measures how fast the server averages updates, relative to one NumPy float32 addition of the same size.

It times the op (a tensor computation that is requested by name) `accumulate`, which checks an update and adds it to a
running sum. The op and the addition run alternately on one thread, and the medians of their times are compared.
"""

from __future__ import annotations

import json
import statistics
import subprocess
import sys
import time
from collections.abc import Callable
from typing import Any, Final

import numpy as np

from fog_common.system.child_process import child_environment
from fog_learning.core.arrays import Arrays
from fog_learning.training.backends.numpy import PlainBackend
from fog_learning.validation.job_reader import job_from

SIZES: Final = (1_000_000, 4_000_000, 16_000_000)
"""The numbers of parameters, from that of the model in bench/rounds.py up to 64 MB of weights."""
REPEATS: Final = 30


def measure() -> dict[str, dict[str, Any]]:
    """Return the throughput of `accumulate` over that of `a += b` as `value`, for the size at which it is lowest.

    Times are the thread's CPU time. With wall time, other processes would disturb the longer operation more.
    """
    # Workers use one thread too. NumPy reads the setting when it is imported, hence the new process.
    one_thread = child_environment(OPENBLAS_NUM_THREADS="1")
    return {"averaging_ratio": json.loads(subprocess.check_output([sys.executable, __file__], env=one_thread))}


def _measure_worst_size() -> dict[str, Any]:
    ratios = {parameters: _throughput_ratio(parameters) for parameters in SIZES}
    worst_size = min(SIZES, key=lambda parameters: ratios[parameters]["value"])
    details = {f"ratio_{parameters // 1_000_000}m": result["value"] for parameters, result in ratios.items()}
    return {**ratios[worst_size], "parameters": worst_size, **details}


def _throughput_ratio(parameters: int) -> dict[str, float]:
    job = job_from(
        {
            "name": "bench",
            "method": {"name": "fedavg"},
            "model": {"name": "mlp", "hidden": [963, 963]},
            "data": {"name": "digits"},
        }
    )
    backend = PlainBackend(job, {}, 1)
    rng = np.random.default_rng(0)
    a, b = (rng.standard_normal(parameters, dtype=np.float32) for _ in range(2))
    update = Arrays({"w": rng.standard_normal(parameters, dtype=np.float32)})
    # The op's input "add" is the update, "like" is the model that it must match, and "n" is its number of examples.
    total = backend.run("accumulate", "bench", {"add": update}, {"n": 100})[0]["sum"]
    template = Arrays({"w": np.zeros(parameters, np.float32)})
    accumulate_times, add_times = [], []
    for _ in range(REPEATS):
        add_times.append(_cpu_seconds(lambda: np.add(a, b, out=a)))
        accumulate_times.append(
            _cpu_seconds(
                lambda: backend.run("accumulate", "bench", {"sum": total, "add": update, "like": template}, {"n": 100})
            )
        )
    size = 4 * parameters
    add_s, accumulate_s = statistics.median(add_times), statistics.median(accumulate_times)
    return {"value": add_s / accumulate_s, "ours_bytes_s": size / accumulate_s, "numpy_bytes_s": size / add_s}


def _cpu_seconds(action: Callable[[], object]) -> float:
    started_at = time.thread_time()
    action()
    return time.thread_time() - started_at


if __name__ == "__main__":
    json.dump(_measure_worst_size(), sys.stdout)

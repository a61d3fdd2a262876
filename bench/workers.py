"""Measures the start-up time of a worker, the process that runs a job on a node, and the memory of a FedAvg server.

Each worker logs the CPU time that it needed to get ready. Trainers import torch, while the server only averages and is
"light". Its memory is sampled from /proc while the job of bench/rounds.py runs.

The job runs on two fleets. In the cold one, each agent starts its worker from scratch, as on real machines. In the warm
one, the workers that need torch are forked from a spawner, a process that has already imported it. Both have
TLS and sealing. The baseline for a start is a new interpreter that only imports the worker's large libraries.
"""

from __future__ import annotations

import contextlib
import re
import resource
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any, Final

from bench.rounds import JOB, NODES
from fog_common.system.child_process import child_environment
from fog_testkit.fleets.tls import TlsFleet
from foglearn.fleet.local_fleet import CLOUD_NODE

ROUNDS: Final = 60
TIMEOUT_S: Final = 300.0
LIGHT_LIBRARIES: Final = "numpy, cryptography.x509, paho.mqtt.client, msgspec"


def measure() -> dict[str, dict[str, Any]]:
    """Return the results by name, each as a dict with its `value` and further details."""
    cold, warm = _run({"spawner": ""}), _run({})
    light = [cold["light_s"], warm["light_s"]]
    return {
        "server_rss_mb": {
            "value": max(cold["VmHWM"] + warm["VmHWM"]),
            "median": statistics.median(cold["VmRSS"] + warm["VmRSS"]),
        },
        "torch_start_s": {
            "value": statistics.median(cold["torch_s"]),
            "max": max(cold["torch_s"]),
            "warm": statistics.median(warm["torch_s"]),
        },
        "light_start_s": {"value": statistics.median(light), "max": max(light)},
        "torch_start_ratio": over_imports(statistics.median(cold["torch_s"]), f"{LIGHT_LIBRARIES}, torch"),
        "light_start_ratio": over_imports(statistics.median(light), LIGHT_LIBRARIES),
        "first_round_s": {"value": cold["first_s"], "warm": warm["first_s"]},
    }


def over_imports(start_s: float, modules: str) -> dict[str, float]:
    """Divide `start_s` by the CPU seconds of an interpreter that imports `modules`, which are the median of three."""
    environment = child_environment(OMP_NUM_THREADS="1", OPENBLAS_NUM_THREADS="1")
    # Like a worker, it collects no garbage while it imports. It also skips the interpreter's shutdown.
    program = f"import gc, os; gc.disable(); import {modules}; os._exit(0)"
    samples = []
    for _ in range(3):
        before_s = _ended_children_cpu_s()
        subprocess.run([sys.executable, "-c", program], env=environment, check=True)
        samples.append(_ended_children_cpu_s() - before_s)
    imports_s = statistics.median(samples)
    return {"value": start_s / imports_s, "imports_s": imports_s}


def _ended_children_cpu_s() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def _run(options: dict[str, Any]) -> dict[str, Any]:
    """Run the job on a new fleet whose agents have these options.

    Return samples of the server's peak and current RSS in MB (`VmHWM`, `VmRSS`), the seconds until the first round
    ended (`first_s`), and the start-up CPU seconds of the server (`light_s`) and of each trainer (`torch_s`).
    """
    with (
        tempfile.TemporaryDirectory(prefix="foglearn-bench-") as folder,
        TlsFleet(Path(folder), NODES, log_level="INFO", agent_options=options) as fleet,
        fleet.client() as client,
    ):
        fleet.wait_for_nodes(client, NODES + 1)
        metrics: dict[str, Any] = {"VmHWM": [], "VmRSS": []}
        started_at = time.monotonic()
        job = client.request("job.submit", spec={**JOB, "train": {**JOB["train"], "rounds": ROUNDS}})["job"]
        while (status := client.request("job.status", job=job))["state"] != "finished":
            if status["state"] in ("failed", "cancelled") or time.monotonic() > started_at + TIMEOUT_S:
                raise SystemExit(f"bench: the job did not finish: {status['state']}: {status['why'] or status['line']}")
            if status["history"]:
                metrics.setdefault("first_s", time.monotonic() - started_at)
                for pid in fleet.workers_of(CLOUD_NODE):
                    with contextlib.suppress(OSError):  # the worker has just exited
                        for name, kib in re.findall(r"(VmHWM|VmRSS):\s+(\d+)", Path(f"/proc/{pid}/status").read_text()):
                            metrics[name].append(int(kib) * 1024 / 1e6)
            time.sleep(0.1)
        light_s, *torch_s = (
            float(re.findall(r"started cpu_s=(\S+)", fleet.worker_log(node, job))[0])
            for node in (CLOUD_NODE, *fleet.agents)
        )
    return {**metrics, "light_s": light_s, "torch_s": torch_s}

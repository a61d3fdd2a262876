"""Measures the memory, disk writes ("wear") and CPU time of large models: `python -m bench --only large`.

A trial is one FedAvg job on a new local fleet, which `trial.py` runs and measures in a subprocess. Its nodes are the
server and the trainers. One trainer is also the replica holder, which keeps a copy of the server's checkpoints.

Memory and wear are given in multiples of S, the model's size in bytes. Memory counts only what exceeds that of a job
with a tiny model. CPU time is compared with an older commit, and with a bare loop that sends the same tensors through
the MQTT library paho. The peaks are also compared with the estimates of the coordinator's planner.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from math import sqrt
from pathlib import Path
from statistics import median
from typing import Any, Final

from bench import rawloop
from bench.digests.trees import ROOT, extract_commit
from bench.large import trial
from bench.large.trial import SERVER
from bench.rounds import JOB
from bench.sealing import bare_broker
from fog_common.errors import FogError
from fog_coordinator.planning import planner
from fog_learning.validation.job_reader import job_from

BOUNDS: Final[dict[str, tuple[str, float, str]]] = {
    "large_trainer": ("at most", 3.0, "peak memory of a trainer, also as replica holder, in S"),
    "large_server": ("at most", 3.5, "peak memory of the server, in S"),
    "large_per_node": ("at most", 0.05, "what each node adds to it, 2 against 12 nodes at 10 M, in S"),
    "large_control_mb": ("at most", 64.0, "peak memory of the coordinator or of `fogctl job result`, MB"),
    "large_wear": ("at most", 0.01, "written in a round by a trainer, in S"),
    "large_holder_wear": ("at most", 1.05, "the same by the replica holder"),
    "large_server_wear": ("", 0.0, "the same by the server, with the two updates that wait in files"),
    "large_cpu": ("at most", 0.6, "CPU of the workers in a round / that of the reference commit"),
    "large_cpu_1m": ("at most", 1.0, "the same at 1 M"),
    "large_raw_cpu": ("at most", 1.5, "CPU of a round with one step / bare paho loop over TLS, each with its broker"),
    "large_plan_least": ("at least", 1.0, "the planner's memory / measured peak, lowest"),
    "large_plan_most": ("at most", 1.3, "the same, highest"),
    "large_gossip_cpu": ("at most", 1.5, "CPU of a round of two gossip peers / that of FedAvg, at 25 M"),
    "large_gossip_memory": ("at most", 2.0, "peak memory of such a peer / that of a trainer, with their libraries"),
    "huge_result_gib": ("at least", 2.0, "downloaded result of 600 M parameters on one node, GiB"),
}
"""For each figure: the kind of its bound ('' for none), the bound, and a description."""
REFERENCE_COMMIT: Final = "12d71a1"
"""The baseline for CPU time: a commit whose workers hold and write whole models instead of streaming them."""
ROUNDS: Final = {1: 100, 25: 8, 100: 4}
"""The rounds of a trial, by the model's size in millions of parameters."""
REPEATS: Final = {1: 9, 25: 5, 100: 3}
"""The trials for each size. Short trials get more, because they vary most with the speed of the machine."""
TRAINERS: Final = ("agent-1", "agent-2")

Trial = dict[str, Any]
"""The JSON that `trial.py` prints. It has the model's `size` in bytes and the name of the replica `holder`. For each
process, it has the `peak` memory, and the `cpu_s` and `written` bytes of one round.
"""


def job_spec(millions: float, rounds: int, method: str = "fedavg") -> dict[str, Any]:
    """Return a job with one step of plain SGD a round, whose model has about `millions` million parameters.

    Two hidden layers of width w have w² + 76 w parameters, which is (w + 38)² - 38².
    """
    width = int(sqrt(1e6 * millions + 38**2)) - 38
    return {
        **JOB,
        "method": {**JOB["method"], "name": method},
        "model": {"name": "mlp", "hidden": [width, width]},
        "train": {**JOB["train"], "rounds": rounds},
    }


def run_trial(millions: float, rounds: int, nodes: int = 2, tree: Path = ROOT, method: str = "fedavg") -> Trial:
    """Run one trial with the code of a source tree. If the job ends before it is measured, try once more."""
    commit_text = "" if tree == ROOT else f", at {REFERENCE_COMMIT}"
    sys.stderr.write(f"{millions:g} M parameters on {nodes} nodes{commit_text}\n")
    path = os.pathsep.join(
        str(tree / folder) for folder in ("common", "learning", "agent", "coordinator", "sim", "api", "lab", "fogctl")
    )
    command = [
        sys.executable,
        "-P",
        "-W",
        "ignore",
        trial.__file__,
        str(nodes),
        json.dumps(job_spec(millions, rounds, method)),
    ]
    for _ in range(2):
        process = subprocess.run(
            command,
            env=os.environ | {"PYTHONPATH": path},
            cwd=tempfile.gettempdir(),
            stdout=subprocess.PIPE,
            check=False,
        )
        if process.returncode != trial.TOO_LATE:
            break
    if process.returncode:
        raise FogError("the trial has failed")
    return dict(json.loads(process.stdout))


def measure() -> dict[str, dict[str, Any]]:
    """Return the figures of BOUNDS except `huge_result_gib`. Each has a `value`, which is the worst over the sizes.

    For one size, memory and wear are the highest of all trials, and a CPU ratio is their median.
    """
    baseline_peaks = run_trial(0.001, 300)["peak"]
    trials_by_size = dict[int, list[Trial]]()
    cpu_ratios: dict[int, list[float]] = {}
    raw_ratios: dict[int, list[float]] = {}
    with tempfile.TemporaryDirectory(prefix="foglearn-bench-") as folder, bare_broker() as (broker, port, ca):
        extract_commit(REFERENCE_COMMIT, Path(folder))
        for millions in (size for size, repeats in REPEATS.items() for _ in range(repeats)):
            rounds = ROUNDS[millions]
            reference = run_trial(millions, rounds, tree=Path(folder))
            current = run_trial(millions, rounds)
            cpu_ratios.setdefault(millions, []).append(_worker_cpu_s(current) / _worker_cpu_s(reference))
            if millions > 1:
                trials_by_size.setdefault(millions, []).append(current)
                bare = rawloop.measure(port, 2, rounds // 2, 1, current["size"] // 4, [broker.pid], ca)
                raw_ratios.setdefault(millions, []).append(sum(current["cpu_s"].values()) / bare["cpu_s"])
    worst_costs: dict[str, dict[str, float]] = {}
    for millions, trials in trials_by_size.items():
        for result in trials:
            for name, value in _costs(result, baseline_peaks).items():
                by_size = worst_costs.setdefault(name, {})
                by_size[f"at_{millions}m"] = max(value, by_size.get(f"at_{millions}m", value))
    plan_ratios = {}
    for millions, trials in trials_by_size.items():
        for role, nodes in (("trainer", TRAINERS), ("server", (SERVER,))):
            estimate = planner.requirement_options(job_from(job_spec(millions, 1)), 2)[0].memory[role]
            peak = max(result["peak"][node] for result in trials for node in nodes)
            plan_ratios[f"{role}_{millions}m"] = estimate / peak
    two_nodes, twelve_nodes = run_trial(10, 6), run_trial(10, 6, nodes=12)
    return {
        **{name: {"value": max(by_size.values()), **by_size} for name, by_size in worst_costs.items()},
        "large_per_node": {
            "value": (twelve_nodes["peak"][SERVER] - two_nodes["peak"][SERVER]) / two_nodes["size"] / 10
        },
        "large_cpu_1m": _summarise_ratios({1: cpu_ratios.pop(1)}),
        "large_cpu": _summarise_ratios(cpu_ratios),
        "large_raw_cpu": _summarise_ratios(raw_ratios),
        **_compare_gossip(trials_by_size[25]),
        "large_plan_least": {"value": min(plan_ratios.values()), **plan_ratios},
        "large_plan_most": {"value": max(plan_ratios.values())},
    }


def _compare_gossip(fedavg_trials: list[Trial]) -> dict[str, dict[str, float]]:
    """Run gossip as often as these trials of FedAvg at 25 M, and return its costs relative to theirs."""
    gossip_trials = [run_trial(25, ROUNDS[25], method="gossip") for _ in fedavg_trials]
    both = (gossip_trials, fedavg_trials)
    cpu_s, fedavg_cpu_s = (median(sum(result["cpu_s"].values()) for result in trials) for trials in both)
    peak, fedavg_peak = (max(result["peak"][node] for result in trials for node in TRAINERS) for trials in both)
    return {
        "large_gossip_cpu": {"value": cpu_s / fedavg_cpu_s, "cpu_s": cpu_s, "fedavg_cpu_s": fedavg_cpu_s},
        "large_gossip_memory": {"value": peak / fedavg_peak, "mb": peak / 1e6, "fedavg_mb": fedavg_peak / 1e6},
    }


def measure_huge() -> dict[str, dict[str, Any]]:
    """Measure a model of 600 M parameters on one node. This needs 14 GB of memory and 25 GB of disk."""
    baseline_peaks = run_trial(0.001, 300)["peak"]
    huge = run_trial(600, 3, nodes=1)
    return {
        "huge_result_gib": {
            "value": huge["size"] / 2**30,
            **_costs(huge, baseline_peaks),
            "round_s": huge["wall_s"]["all"],
        }
    }


def _costs(result: Trial, baseline_peaks: dict[str, int]) -> dict[str, float]:
    """Return the memory and wear figures of one trial. `baseline_peaks` is each process's peak with a tiny model."""
    size = result["size"]
    extra_bytes = {name: peak - baseline_peaks[name] for name, peak in result["peak"].items()}
    trainers = [node for node in TRAINERS if node in extra_bytes]
    return {
        "large_trainer": max(extra_bytes[node] for node in trainers) / size,
        "large_server": extra_bytes[SERVER] / size,
        "large_control_mb": max(extra_bytes["coordinator"], extra_bytes["fogctl"]) / 1e6,
        **{
            "large_holder_wear" if node == result["holder"] else "large_wear": result["written"][node] / size
            for node in trainers
        },
        "large_server_wear": result["written"][SERVER] / size,
    }


def _worker_cpu_s(result: Trial) -> float:
    return float(sum(result["cpu_s"][node] for node in (SERVER, *TRAINERS)))


def _summarise_ratios(ratios_by_size: dict[int, list[float]]) -> dict[str, float]:
    medians = {f"at_{millions}m": median(ratios) for millions, ratios in ratios_by_size.items()}
    return {
        "value": max(medians.values()),
        **medians,
        "least": min(map(min, ratios_by_size.values())),
        "most": max(map(max, ratios_by_size.values())),
    }

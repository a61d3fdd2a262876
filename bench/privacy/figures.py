"""CPU time of a secure sum of 1 M values beside Flower's, its error and bytes, a live round, and the accuracy under differential privacy.

Ours includes signatures, and writing each answer to the disk. Flower is measured if `make bench-peers` has installed it.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import Any, Final

from bench.privacy import private_accuracy

VALUES: Final = 1_000_000
TURNS: Final = 5
FLOWER: Final = Path(__file__).parents[2] / ".peers/flower/bin/python"
CPU: Final = {
    "mask_ms": ("mask", 10, 0, 2.0),
    "node_of_10_ms": ("node", 10, 0, 40.0),
    "node_of_32_ms": ("node", 32, 0, 100.0),
    "head_of_10_ms": ("head", 10, 0, 40.0),
    "head_of_32_ms": ("head", 32, 0, 120.0),
    "head_3_gone_ms": ("head", 10, 3, 80.0),
}
"""Figure -> (whose time, nodes, those of them that drop out, bar)."""
BARS: Final[dict[str, tuple[str, float, str]]] = {
    **{name: ("at most", bar, "CPU ms of secure aggregation, 1 M values") for name, (*_, bar) in CPU.items()},
    "masked_flower_ratio": ("at most", 0.25, "the largest of these / the same by Flower's functions"),
    "masked_error": ("at most", 1e-6, "largest difference from the plain mean, also with 10 of 32 gone"),
    "masked_up_ratio": ("at most", 1.02, "bytes that 10 simulated nodes send up / without masks"),
    "masked_round_ratio": ("", 0.0, "live round without learning / a sealed one, 4 nodes x 1 M, wall"),
    "dp_row_accuracy": ("at least", 0.90, "MNIST, 10 nodes, epsilon 3 per row; the least of 3 seeds"),
    "dp_node_accuracy": ("at least", 0.87, "MNIST, 100 nodes, epsilon 8 per node"),
    "dp_row_by_row_ratio": ("", 0.0, "CPU of a DP-SGD step row by row / in one pass; 256 MNIST rows, mlp with 64 units"),
    **private_accuracy.BARS,
}
PER_ROW: Final[dict[str, Any]] = {
    "name": "private",
    "method": {"name": "fedavg", "local_steps": 10},
    "model": {"name": "mlp", "hidden": [64]},
    "data": {"name": "mnist"},
    "train": {"rounds": 20, "batch_size": 300, "lr": 2.0},
    "evaluation": {"every": 100},
    "privacy": {"dp": {"epsilon": 3}},
}
PER_NODE: Final = PER_ROW | {
    "model": {"name": "mlp", "hidden": []},
    "train": {"rounds": 30, "batch_size": 64, "lr": 0.1},
    "privacy": {"dp": {"epsilon": 8, "clip": 0.3, "unit": "node"}},
}


def measure() -> dict[str, dict[str, Any]]:
    return cpu() | sent_up() | live_round() | row_by_row() | accuracy()


def cpu() -> dict[str, dict[str, Any]]:
    """Each figure is the median of turns in which the two systems alternate."""
    ours: dict[tuple[int, int], list[dict[str, float]]] = {(nodes, gone): [] for _, nodes, gone, _ in CPU.values()}
    theirs: dict[tuple[int, int], list[dict[str, float]]] = {case: [] for case in ours}
    for case in [*ours] * TURNS:
        ours[case].append(_our_sum(*case))
        if FLOWER.exists():
            command = [FLOWER, Path(__file__).with_name("flower_sum.py"), *map(str, (VALUES, *case))]
            theirs[case].append(json.loads(subprocess.check_output(command, env=os.environ | {"FLWR_TELEMETRY_ENABLED": "0"})))
    results = {}
    for name, (who, nodes, gone, _) in CPU.items():
        results[name] = {
            key: median(turn[who] for turn in runs[nodes, gone]) for key, runs in (("value", ours), ("flower", theirs)) if runs[nodes, gone]
        }
    if FLOWER.exists():
        results["masked_flower_ratio"] = {"value": max(each["value"] / each["flower"] for each in results.values())}
    return results | {"masked_error": {"value": max(turn["error"] for turns in (*ours.values(), [_our_sum(32, 10)]) for turn in turns)}}


def _our_sum(nodes: int, gone: int) -> dict[str, float]:
    import numpy as np

    from fog_agent.worker.task_log_folder import LogFolder
    from fog_common.identity.keyring import Keyring
    from fog_common.system.heap import keep_freed_memory
    from fog_lab.testbed.secure_sum import HEAD, SecureSum
    from fog_learning.core.arrays import Arrays
    from fog_learning.privacy.secrets import NodeSecrets
    from fog_learning.protocols.secure.channel import Opened
    from fog_learning.protocols.secure.messages import MaskRequest, Scale
    from fog_learning.protocols.secure.ops.encoding import Encoding
    from fog_learning.protocols.secure.ops.masks import GroupKeys
    from foglearn.fleet.identities import Identities

    keep_freed_memory()  # as a worker does
    dice = np.random.default_rng(0)
    like, *trained = (Arrays({"w": dice.normal(0, 0.1, VALUES).astype(np.float32)}) for _ in range(nodes + 1))
    examples = dice.integers(100, 1000, nodes).tolist()
    run = SecureSum(like, list(zip(trained, examples, strict=True)))
    with tempfile.TemporaryDirectory(prefix="foglearn-bench-") as folder:
        identities = Identities(Path(folder), "bench")
        for task in run.members:
            run.secrets[task] = NodeSecrets("job", os.urandom, Keyring.read(identities.of(f"node-{task}", "node")))
            run.logs[task] = LogFolder(Path(folder, "logs", task))
        opened = run.run(lambda sender, send: None if isinstance(send.message, MaskRequest) and int(send.to) < gone else send)
    assert isinstance(opened, Opened)
    mean = np.average([each["w"] for each in trained[gone:]], axis=0, weights=examples[gone:])
    keys, encoded = GroupKeys("job", (1, 1, 1, 1), "", ()), Encoding(like, (), Scale(1, 1, ())).zeros()
    began = time.process_time()
    keys.apply([keys.own_mask(bytes([index]), 1) for index in range(nodes)], encoded)
    return {
        "mask": 1e3 * (time.process_time() - began) / nodes,
        "node": 1e3 * median(run.cpu_s[task] for task in opened.members),
        "head": 1e3 * run.cpu_s[HEAD],
        "error": float(np.abs(run.values[opened.weights]["w"] - mean).max()),
    }


def sent_up() -> dict[str, dict[str, Any]]:
    from fog_lab.papers.backend import open_ops
    from fog_sim.links import PRESETS
    from fog_sim.world import Simulation

    job = {"name": "up", "method": {"name": "fedavg", "local_steps": 1}, "model": {"name": "mlp", "hidden": [962, 962]}, "train": {"rounds": 3}}
    sent = []
    for secure in (True, False):
        world = Simulation(10, PRESETS["lan"], open_ops, sealed=True)
        sent.append(world.run(world.submit(job | {"privacy": {"secure_aggregation": secure}}), 3600.0)["bytes"])
    return {"masked_up_ratio": {"value": sent[0]["up"] / sent[1]["up"], "all_bytes": sent[0]["total"] / sent[1]["total"]}}


def live_round() -> dict[str, dict[str, Any]]:
    from bench.rounds import JOB, NODES
    from bench.roundtime import running
    from fog_lab.testbed.tls_fleet import TlsFleet

    walls: dict[bool, list[float]] = {True: [], False: []}
    with ExitStack() as fleets:
        jobs = {}
        for secure in walls:
            jobs[secure] = fleets.enter_context(running(NODES, JOB | {"privacy": {"secure_aggregation": secure}}, kind=TlsFleet))
            jobs[secure].freeze()
            fleets.callback(jobs[secure].thaw)
        for secure, job in [*jobs.items()] * TURNS:
            job.thaw()
            walls[secure].append(job.ours().wall_s)
            job.freeze()
    masked, sealed = map(median, walls.values())
    return {"masked_round_ratio": {"value": masked / sealed, "ours_ms": 1e3 * masked, "sealed_ms": 1e3 * sealed}}


def row_by_row() -> dict[str, dict[str, Any]]:
    import torch
    from torch import nn

    from fog_learning.privacy.noise import Mechanism
    from fog_learning.training.dp.sgd import noisy_gradients

    torch.set_num_threads(1)
    x, y = torch.randn(256, 1, 28, 28), torch.randint(10, (256,))

    def row_ms(module: nn.Module, separable: bool) -> float:
        def losses(rows: Any) -> torch.Tensor:
            return nn.functional.cross_entropy(module(x[rows]), y[rows], reduction="none")

        steps = noisy_gradients(module, losses, len(x), Mechanism(1.0, 1.0, 1 + TURNS, 1.0, "00" * 32), separable=separable)
        ends = [time.process_time() for _ in steps]
        return 1e3 * median(end - start for start, end in pairwise(ends)) / len(x)

    mlp = nn.Sequential(nn.Flatten(), nn.Linear(784, 64), nn.ReLU(), nn.Linear(64, 10))
    blocks = (layer for channels in ((1, 16), (16, 32)) for layer in (nn.Conv2d(*channels, 3), nn.ReLU(), nn.MaxPool2d(2)))
    cnn = nn.Sequential(*blocks, nn.Flatten(), nn.Linear(800, 10))
    (mlp_rows, mlp_batch), (cnn_rows, cnn_batch) = ([row_ms(module, separable) for separable in (False, True)] for module in (mlp, cnn))
    return {"dp_row_by_row_ratio": {"value": mlp_rows / mlp_batch, "row_ms": mlp_rows, "cnn": cnn_rows / cnn_batch, "cnn_row_ms": cnn_rows}}


def accuracy() -> dict[str, dict[str, Any]]:
    from fog_learning.validation.job_reader import job_from
    from fog_sim.local import run_local

    if not Path(os.environ.get("FOGLEARN_DATA", ""), "mnist").is_dir():
        sys.stderr.write("dp_row_accuracy not measured: $FOGLEARN_DATA has no mnist\n")
        return {}

    def trained(job: dict[str, Any], nodes: int) -> tuple[float, float]:
        began = time.process_time()
        return run_local(job_from(job), nodes).numbers["accuracy"], time.process_time() - began

    rows, cpu_s = zip(*(trained(PER_ROW | {"seed": seed}, 10) for seed in range(3)), strict=True)
    plain, plain_s = trained(PER_ROW | {"privacy": {}, "train": PER_ROW["train"] | {"lr": 0.5}}, 10)
    return {
        "dp_row_accuracy": {"value": min(rows), "most": max(rows), "plain": plain, "cpu_ratio": median(cpu_s) / plain_s},
        **private_accuracy.measure(PER_ROW),
        "dp_node_accuracy": {
            "value": trained(PER_NODE, 100)[0],
            "ten_nodes": trained(PER_NODE, 10)[0],
            "plain": trained(PER_NODE | {"privacy": {}}, 100)[0],
        },
    }

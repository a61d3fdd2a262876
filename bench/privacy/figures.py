"""Measures the costs of secure aggregation and of differential privacy (DP): `python -m bench --only privacy`.

In secure aggregation, each node masks its update, and the head (the aggregating party) can unmask only their sum. This
module measures the CPU time and the error of such a sum of 1 M values, the bytes that nodes upload, and the duration of
a round on real processes. Our CPU time includes signatures, and writing each answer to disk. It is compared with
Flower's if `make bench-peers` has installed Flower.

For DP, it measures the speed of DP-SGD, and the accuracy on MNIST when either each row (training example) or each whole
node is protected. Every figure is a dict with its `value` and further details.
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
REPEATS: Final = 5
FLOWER_PYTHON: Final = Path(__file__).parents[2] / ".peers/flower/bin/python"
CPU_CASES: Final = {
    "mask_ms": ("mask", 10, 0, 2.0),
    "node_of_10_ms": ("node", 10, 0, 40.0),
    "node_of_32_ms": ("node", 32, 0, 100.0),
    "head_of_10_ms": ("head", 10, 0, 40.0),
    "head_of_32_ms": ("head", 32, 0, 120.0),
    "head_3_gone_ms": ("head", 10, 3, 80.0),
}
"""For each figure: what is timed, the number of nodes, how many of them drop out, and the bound in ms.

`mask` times the application of one mask. `node` and `head` time all the work of that party.
"""
BOUNDS: Final[dict[str, tuple[str, float, str]]] = {
    **{name: ("at most", bound, "CPU ms of secure aggregation, 1 M values") for name, (*_, bound) in CPU_CASES.items()},
    "masked_flower_ratio": ("at most", 0.25, "the largest of these / the same by Flower's functions"),
    "masked_error": ("at most", 1e-6, "largest difference from the plain mean, also with 10 of 32 gone"),
    "masked_up_ratio": ("at most", 1.02, "bytes that 10 simulated nodes send up / without masks"),
    "masked_round_ratio": ("", 0.0, "live round without learning / a sealed one, 4 nodes x 1 M, wall"),
    "dp_row_accuracy": ("at least", 0.90, "MNIST, 10 nodes, epsilon 3 per row; the least of 3 seeds"),
    "dp_node_accuracy": ("at least", 0.87, "MNIST, 100 nodes, epsilon 8 per node"),
    "dp_row_by_row_ratio": (
        "",
        0.0,
        "CPU of a DP-SGD step row by row / in one pass; 256 MNIST rows, mlp with 64 units",
    ),
    **private_accuracy.BOUNDS,
}
"""For each figure: the kind of its bound ('' for none), the bound, and a description."""
ROW_DP_JOB: Final[dict[str, Any]] = {
    "name": "private",
    "method": {"name": "fedavg", "local_steps": 10},
    "model": {"name": "mlp", "hidden": [64]},
    "data": {"name": "mnist"},
    "train": {"rounds": 20, "batch_size": 300, "lr": 2.0},
    "evaluation": {"every": 100},
    "privacy": {"dp": {"epsilon": 3}},
}
NODE_DP_JOB: Final = ROW_DP_JOB | {
    "model": {"name": "mlp", "hidden": []},
    "train": {"rounds": 30, "batch_size": 64, "lr": 0.1},
    "privacy": {"dp": {"epsilon": 8, "clip": 0.3, "unit": "node"}},
}


def measure() -> dict[str, dict[str, Any]]:
    return measure_cpu() | measure_upload_bytes() | measure_live_round() | measure_row_by_row() | measure_accuracy()


def measure_cpu() -> dict[str, dict[str, Any]]:
    """Measure the CPU_CASES and the error of the sum. Times are medians of runs that alternate with Flower's."""
    our_samples: dict[tuple[int, int], list[dict[str, float]]] = {
        (nodes, dropped): [] for _, nodes, dropped, _ in CPU_CASES.values()
    }
    flower_samples: dict[tuple[int, int], list[dict[str, float]]] = {case: [] for case in our_samples}
    for case in [*our_samples] * REPEATS:
        our_samples[case].append(_measure_secure_sum(*case))
        if FLOWER_PYTHON.exists():
            command = [FLOWER_PYTHON, Path(__file__).with_name("flower_sum.py"), *map(str, (VALUES, *case))]
            flower_samples[case].append(
                json.loads(subprocess.check_output(command, env=os.environ | {"FLWR_TELEMETRY_ENABLED": "0"}))
            )
    results = {}
    for name, (party, nodes, dropped, _) in CPU_CASES.items():
        results[name] = {
            key: median(sample[party] for sample in runs[nodes, dropped])
            for key, runs in (("value", our_samples), ("flower", flower_samples))
            if runs[nodes, dropped]
        }
    if FLOWER_PYTHON.exists():
        results["masked_flower_ratio"] = {"value": max(times["value"] / times["flower"] for times in results.values())}
    all_samples = (*our_samples.values(), [_measure_secure_sum(32, 10)])
    largest_error = max(sample["error"] for samples in all_samples for sample in samples)
    return results | {"masked_error": {"value": largest_error}}


def _measure_secure_sum(nodes: int, dropped: int) -> dict[str, float]:
    """Run one secure sum in this process, in which the first `dropped` nodes leave before they send their updates.

    Return the CPU milliseconds of a mask, of a node and of the head, and the largest difference from the plain mean.
    """
    import numpy as np

    from fog_agent.worker.checkpoint_store import LogFolder
    from fog_common.identity.keyring import Keyring
    from fog_common.system.heap import keep_freed_memory
    from fog_lab.papers.attacks.secure_sum import HEAD, SecureSum
    from fog_learning.core.arrays import Arrays
    from fog_learning.privacy.secrets import NodeSecrets
    from fog_learning.protocols.secure.channel import SumUnmasked
    from fog_learning.protocols.secure.messages import EncodingScale, MaskRequest
    from fog_learning.protocols.secure.ops.encoding import FixedPointEncoding
    from fog_learning.protocols.secure.ops.masks import GroupKeys
    from foglearn.fleet.identities import Identities

    keep_freed_memory()  # as a worker does
    rng = np.random.default_rng(0)
    template, *trained = (Arrays({"w": rng.normal(0, 0.1, VALUES).astype(np.float32)}) for _ in range(nodes + 1))
    examples = rng.integers(100, 1000, nodes).tolist()
    secure_sum = SecureSum(template, list(zip(trained, examples, strict=True)))
    with tempfile.TemporaryDirectory(prefix="foglearn-bench-") as folder:
        identities = Identities(Path(folder), "bench")
        for task in secure_sum.members:
            secure_sum.secrets[task] = NodeSecrets(
                "job", os.urandom, Keyring.read(identities.issue(f"node-{task}", "node"))
            )
            secure_sum.logs[task] = LogFolder(Path(folder, "logs", task))
        unmasked = secure_sum.run(
            lambda sender, send: None if isinstance(send.message, MaskRequest) and int(send.to) < dropped else send
        )
    assert isinstance(unmasked, SumUnmasked)
    mean = np.average([weights["w"] for weights in trained[dropped:]], axis=0, weights=examples[dropped:])
    keys = GroupKeys("job", (1, 1, 1, 1), "", ())
    encoded = FixedPointEncoding(template, (), EncodingScale(1, 1, ())).zeros()
    started_at = time.process_time()
    keys.apply_masks([keys.self_mask(bytes([index]), 1) for index in range(nodes)], encoded)
    return {
        "mask": 1e3 * (time.process_time() - started_at) / nodes,
        "node": 1e3 * median(secure_sum.cpu_s[task] for task in unmasked.members),
        "head": 1e3 * secure_sum.cpu_s[HEAD],
        "error": float(np.abs(secure_sum.values[unmasked.weights]["w"] - mean).max()),
    }


def measure_upload_bytes() -> dict[str, dict[str, Any]]:
    """Compare the bytes of a simulated job with and without secure aggregation."""
    from fog_lab.papers.backend import open_backend
    from fog_sim.links import PRESETS
    from fog_sim.world import Simulation

    job = {
        "name": "up",
        "method": {"name": "fedavg", "local_steps": 1},
        "model": {"name": "mlp", "hidden": [962, 962]},
        "train": {"rounds": 3},
    }
    byte_counts = []
    for secure in (True, False):
        simulation = Simulation(10, PRESETS["lan"], open_backend, sealed=True)
        status = simulation.run(simulation.submit(job | {"privacy": {"secure_aggregation": secure}}), 3600.0)
        byte_counts.append(status["bytes"])
    masked, plain = byte_counts
    return {"masked_up_ratio": {"value": masked["up"] / plain["up"], "all_bytes": masked["total"] / plain["total"]}}


def measure_live_round() -> dict[str, dict[str, Any]]:
    """Compare the duration of a round with and without secure aggregation, on two fleets of real processes.

    Both jobs are sealed (encrypted end to end). The fleets take turns, and each is frozen while the other is measured.
    """
    from bench.rounds import JOB, NODES
    from bench.roundtime import running_job
    from fog_testkit.fleets.tls import TlsFleet

    wall_times: dict[bool, list[float]] = {True: [], False: []}
    with ExitStack() as fleets:
        jobs = {}
        for secure in wall_times:
            jobs[secure] = fleets.enter_context(
                running_job(NODES, JOB | {"privacy": {"secure_aggregation": secure}}, fleet_class=TlsFleet)
            )
            jobs[secure].freeze()
            fleets.callback(jobs[secure].thaw)
        for secure, job in [*jobs.items()] * REPEATS:
            job.thaw()
            wall_times[secure].append(job.measure_rounds().wall_s)
            job.freeze()
    masked, sealed = map(median, wall_times.values())
    return {"masked_round_ratio": {"value": masked / sealed, "ours_ms": 1e3 * masked, "sealed_ms": 1e3 * sealed}}


def measure_row_by_row() -> dict[str, dict[str, Any]]:
    """Compare the CPU time of DP-SGD when it computes the rows' gradients one by one, and in one pass."""
    import torch
    from torch import nn

    from fog_learning.privacy.noise import DpSgdMechanism
    from fog_learning.training.dp.sgd import noisy_gradients

    torch.set_num_threads(1)
    x, y = torch.randn(256, 1, 28, 28), torch.randint(10, (256,))

    def row_ms(module: nn.Module, separable: bool) -> float:
        def losses(rows: Any) -> torch.Tensor:
            return nn.functional.cross_entropy(module(x[rows]), y[rows], reduction="none")

        mechanism = DpSgdMechanism(sigma=1.0, rate=1.0, steps=1 + REPEATS, clip=1.0, key="00" * 32)
        steps = noisy_gradients(module, losses, len(x), mechanism, separable=separable)
        ends = [time.process_time() for _ in steps]
        return 1e3 * median(end - start for start, end in pairwise(ends)) / len(x)

    mlp = nn.Sequential(nn.Flatten(), nn.Linear(784, 64), nn.ReLU(), nn.Linear(64, 10))
    blocks = (
        layer for channels in ((1, 16), (16, 32)) for layer in (nn.Conv2d(*channels, 3), nn.ReLU(), nn.MaxPool2d(2))
    )
    cnn = nn.Sequential(*blocks, nn.Flatten(), nn.Linear(800, 10))
    mlp_rows = row_ms(mlp, separable=False)
    mlp_batch = row_ms(mlp, separable=True)
    cnn_rows = row_ms(cnn, separable=False)
    cnn_batch = row_ms(cnn, separable=True)
    return {
        "dp_row_by_row_ratio": {
            "value": mlp_rows / mlp_batch,
            "row_ms": mlp_rows,
            "cnn": cnn_rows / cnn_batch,
            "cnn_row_ms": cnn_rows,
        }
    }


def measure_accuracy() -> dict[str, dict[str, Any]]:
    """Measure the accuracy on MNIST with DP for rows and for nodes, and without DP (`plain`)."""
    from fog_learning.validation.job_reader import job_from
    from fog_sim.local import run_local

    if not Path(os.environ.get("FOGLEARN_DATA", ""), "mnist").is_dir():
        sys.stderr.write("dp_row_accuracy not measured: $FOGLEARN_DATA has no mnist\n")
        return {}

    def train(job: dict[str, Any], nodes: int) -> tuple[float, float]:
        """Return the final accuracy and the CPU seconds."""
        started_at = time.process_time()
        return run_local(job_from(job), nodes).numbers["accuracy"], time.process_time() - started_at

    row_accuracies, cpu_s = zip(*(train(ROW_DP_JOB | {"seed": seed}, 10) for seed in range(3)), strict=True)
    plain_accuracy, plain_s = train(ROW_DP_JOB | {"privacy": {}, "train": ROW_DP_JOB["train"] | {"lr": 0.5}}, 10)
    return {
        "dp_row_accuracy": {
            "value": min(row_accuracies),
            "most": max(row_accuracies),
            "plain": plain_accuracy,
            "cpu_ratio": median(cpu_s) / plain_s,
        },
        **private_accuracy.measure(ROW_DP_JOB),
        "dp_node_accuracy": {
            "value": train(NODE_DP_JOB, 100)[0],
            "ten_nodes": train(NODE_DP_JOB, 10)[0],
            "plain": train(NODE_DP_JOB | {"privacy": {}}, 100)[0],
        },
    }

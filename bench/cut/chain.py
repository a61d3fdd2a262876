"""Trains ViT-base with LoRA, and a GPT-2, on four boards of 600 MB without a server. A fifth joins as a spare.

At the start of the last round, a stage's agent and worker are killed. The examples are random, because no figure depends on
them. A board's memory is its worker's peak, and its CPU time is that of agent and worker. It needs the CPU build of
torch, because importing the CUDA build takes nearly all of a board's memory.
"""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from multiprocessing import get_context
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

import numpy as np
import psutil

import foglearn
from bench.cut import vit_reference
from bench.cut.fleet import SeparateFleet, importable_benchmarks, peak_mb
from fog_common.wire.api.jobs import JobStatus

BOARDS, MEMORY_MB = 4, 600
ALLOWED: Final = ["bench.cut.gpt"]
ROUND_STEPS: Final = 4
GPT: Final = {"vocabulary": 8192, "width": 512, "layers": 8, "context": 128}


@dataclass
class Run:
    """What was measured of a job. The lists follow the chain, from the front to the last stage."""

    cuts: list[Any] = field(default_factory=list)
    planned_mb: list[float] = field(default_factory=list)
    peak_mb: list[float] = field(default_factory=list)
    cpu_s: list[float] = field(default_factory=list)
    """The CPU seconds of a step."""
    replica_share: float = 0.0
    takeover_s: float = 0.0
    """The time from the kill, which is at the start of the last round, to the end of the job."""
    repeated_rounds: int = 0

    def figures(self, name: str) -> dict[str, dict[str, float]]:
        errors = [abs(planned / peak - 1) for planned, peak in zip(self.planned_mb, self.peak_mb, strict=True)]
        return {
            f"{name}_mb": {"value": max(self.peak_mb), **_numbered("mb", self.peak_mb)},
            f"{name}_plan_error": {"value": max(errors), **_numbered("planned_mb", self.planned_mb)},
            f"{name}_replicas": {"value": self.replica_share},
            f"{name}_takeover_s": {"value": self.takeover_s, "repeated_rounds": self.repeated_rounds},
        }


def job(name: str, model: dict[str, Any], cut: object, rounds: int) -> dict[str, Any]:
    return {
        "name": name,
        "method": {"name": "fcddt", "cut": cut, "round_steps": ROUND_STEPS},
        "model": model,
        "data": {"name": "examples", **({"scale": "none"} if "import" in model else {})},
        "train": {"rounds": rounds, "batch_size": vit_reference.BATCH, "optimizer": "adam", "lr": 0.0005},
        "evaluation": {"every": rounds},
    }


def vit(cut: object = "auto") -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the job and its examples."""
    photos = np.random.default_rng(0).integers(256, size=(40, 3, 224, 224), dtype=np.uint8)
    model = {"name": "pretrained", "source": vit_reference.SOURCE, "train": "lora"}
    return job("vit", model, cut, rounds=4), {"x": photos, "y": np.arange(len(photos)) % 2}


def gpt(cut: object = "auto", sizes: dict[str, int] = GPT) -> tuple[dict[str, Any], dict[str, Any]]:
    text = np.random.default_rng(0).integers(sizes["vocabulary"], size=(200, sizes["context"] + 1))
    model = {"import": "bench.cut.gpt:GPT", "arguments": sizes, "classes": sizes["vocabulary"]}
    # Its state is so large that only the fourth round is replicated.
    return job("gpt", model, cut, rounds=7), {"x": text[:, :-1], "y": text[:, 1:]}


def measure() -> dict[str, dict[str, float]]:
    ours = train(*vit())
    plain_mb, plain_s = zip(*run_reference(ours.cuts), strict=True)
    return {
        **ours.figures("chain_vit"),
        "chain_vit_memory_ratio": {"value": max(np.divide(ours.peak_mb, plain_mb)), **_numbered("plain_mb", plain_mb)},
        "chain_vit_cpu_ratio": {
            "value": max(np.divide(ours.cpu_s, plain_s)),
            **_numbered("cpu_s", ours.cpu_s),
            **_numbered("plain_s", plain_s),
        },
        **train(*gpt()).figures("chain_gpt"),
    }


def run_reference(given_cuts: list[Any]) -> list[tuple[float, float]]:
    from huggingface_hub import hf_hub_download

    blocks = ["embeddings", *map(str, range(vit_reference.LAYERS)), "layernorm"]
    cuts = [cut if isinstance(cut, int) else blocks.index(cut.rpartition(".")[2]) + 1 for cut in given_cuts]
    file, count = hf_hub_download(vit_reference.SOURCE, "model.safetensors"), len(cuts) + 1
    with TemporaryDirectory() as folder, ProcessPoolExecutor(count, get_context("spawn")) as stages:
        stage = partial(vit_reference.run_stage, cuts=cuts, file=file, store=f"{folder}/store", steps=2 * ROUND_STEPS)
        return list(stages.map(stage, range(count)))


@contextmanager
def boards(examples: dict[str, Any]) -> Iterator[SeparateFleet]:
    options = {"allow_models": ALLOWED, "memory_mb": MEMORY_MB}
    with (
        importable_benchmarks(),
        TemporaryDirectory(prefix="foglearn-bench-") as folder,
        SeparateFleet(Path(folder), BOARDS + 1, broker="mosquitto", agent_options=options, start_agents=False) as fleet,
    ):
        np.savez(file := Path(folder, "examples.npz"), **examples)
        for node in fleet.agents[:BOARDS]:
            fleet.start_agent(node, datasets={"examples": str(file)} if node == fleet.agents[0] else {})
        with fleet.client() as client:
            fleet.wait_for_nodes(client, BOARDS)
        yield fleet


def train(spec: dict[str, Any], examples: dict[str, Any]) -> Run:
    run, peaks, rounds_seen = Run(), dict[str, float](), set[int]()
    with boards(examples) as fleet, foglearn.connect(f"127.0.0.1:{fleet.broker_config.port}") as connection:
        plan = connection.plan(spec, allow_models=ALLOWED)
        handle = connection.submit(spec)

        def after_round(number: int) -> JobStatus:
            """Follow the workers' peaks until this round has closed, or until the job has finished."""
            while (status := handle.status()).state != "finished" and status.round <= number:
                if status.state == "failed":
                    raise RuntimeError(status.why)
                rounds_seen.add(status.round)
                for task in status.tasks:
                    for pid in fleet.workers_of(task.node) if task.node in fleet.processes else ():
                        peaks[task.task] = max(peaks.get(task.task, 0), peak_mb(pid))
                time.sleep(0.1)
            return status

        roles = ("front", "trunk", "stage")
        chain = sorted(after_round(1).tasks, key=lambda task: (roles.index(task.role), task.task))
        began = [_cpu_s(fleet, task.node) for task in chain]
        fleet.start_agent(fleet.agents[-1])
        rounds = spec["train"]["rounds"]
        after_round(rounds - 1)
        steps = (rounds - 2) * ROUND_STEPS
        run.cpu_s = [(_cpu_s(fleet, task.node) - before) / steps for task, before in zip(chain, began, strict=True)]

        killed_at, lost_node = time.monotonic(), chain[2].node
        for pid in fleet.workers_of(lost_node):
            os.kill(pid, signal.SIGKILL)
        fleet.kill(lost_node)
        rounds_seen.clear()
        status = after_round(rounds)
        run.takeover_s, run.repeated_rounds = time.monotonic() - killed_at, rounds - min(rounds_seen)
        assert status.version, "the registry has no result"
        assert fleet.agents[-1] in {task.node for task in status.tasks}, "the spare has not taken over"
        sent = status.byte_parts
        run.replica_share = sent.copies / (sent.copies + sent.payload + sent.headers + sent.acks)
        run.cuts = spec["method"]["cut"]
        if run.cuts == "auto":
            assert status.plan is not None
            run.cuts = status.plan.predicted.settings["cut"]
        print(f"{spec['name']} is cut at {run.cuts}")  # noqa: T201
        run.peak_mb = [peaks[task.task] for task in chain]
        run.planned_mb = [plan.memory_bytes.get(task.task, plan.memory_bytes.get(task.role, 0)) / 1e6 for task in chain]
    return run


def _cpu_s(fleet: SeparateFleet, node: str) -> float:
    used_s = 0.0
    for pid in (fleet.processes[node].pid, *fleet.workers_of(node)):
        with suppress(psutil.NoSuchProcess):
            used_s += sum(psutil.Process(pid).cpu_times()[:2])
    return used_s


def _numbered(name: str, values: Any) -> dict[str, float]:
    return {f"{name}_{index}": round(value, 2) for index, value in enumerate(values)}

"""Measures a chain of two parts beside `torch.distributed.pipelining`, on two cores and then over a thin link.

The network is a small vision transformer for Fashion-MNIST. The first part runs in a network namespace of its own, and
the kernel shapes the one link to it, for both systems. On the thin link, the job says `cut: auto` and nothing of a wire.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from itertools import pairwise
from pathlib import Path
from statistics import mean, median
from tempfile import TemporaryDirectory
from typing import Any, Final

import torch
from torch import Tensor, nn

import foglearn
from bench.peers.network import ON_NODES, SERVER_ADDRESS, isolated
from foglearn.fleet.local_fleet import CLOUD_NODE, LocalFleet

MODULE: Final = "bench.cut.throughput"
LAYERS, CUT, MICRO_BATCHES, BATCH, LR = 4, 3, 16, 128, 0.001
SMALL, LARGE = 128, 384
"""Two widths, of which the second takes nine times the FLOPs."""
THIN_LINK: Final = "16mbit"
PORT: Final = 1884


class Patches(nn.Module):
    def __init__(self, width: int) -> None:
        super().__init__()
        self.project, self.position = nn.Conv2d(1, width, 4, 4), nn.Parameter(0.02 * torch.randn(49, width))

    def forward(self, x: Tensor) -> Tensor:
        return self.project(x).flatten(2).mT.contiguous() + self.position


class Head(nn.Linear):
    def forward(self, x: Tensor) -> Tensor:
        return super().forward(nn.functional.layer_norm(x.mean(1), (self.in_features,)))


def network(width: int) -> nn.Sequential:
    options: dict[str, Any] = {"dropout": 0.0, "batch_first": True, "norm_first": True}
    layers = [nn.TransformerEncoderLayer(width, 4, 4 * width, **options) for _ in range(LAYERS)]
    return nn.Sequential(Patches(width), *layers, Head(width, 10))


def job(name: str, rounds: int, batch: int = BATCH, width: int = SMALL, **method: Any) -> dict[str, Any]:
    return {
        "name": name,
        "method": {"name": "fcddt", **method},
        "model": {"import": f"{MODULE}:network", "arguments": {"width": width}},
        "data": {"name": "fashion-mnist", "test_limit": 500},
        "train": {"rounds": rounds, "batch_size": batch, "optimizer": "adam", "lr": LR},
    }


def plain_step_s(width: str, role: str, store: str) -> float:
    """Time a step of the whole network with so many micro-batches, or of one rank of the reference."""
    from torch.distributed.pipelining import PipelineStage, Schedule1F1B

    x, y, loss = torch.randn(BATCH, 1, 28, 28), torch.arange(BATCH) % 10, nn.functional.cross_entropy
    part = network(int(width))[{"front": slice(CUT), "back": slice(CUT, None)}.get(role, slice(None))]
    optimiser = torch.optim.Adam(part.parameters(), LR)
    if not role.isdigit():
        os.environ["GLOO_SOCKET_IFNAME"] = "uplink" if role == "front" else "downlink"
        rank = int(role == "back")
        torch.distributed.init_process_group("gloo", init_method=f"file://{store}", rank=rank, world_size=2)
        schedule = Schedule1F1B(PipelineStage(part, rank, 2, torch.device("cpu")), MICRO_BATCHES, loss)
    ends = []
    for _ in range(8):
        optimiser.zero_grad()
        if role.isdigit():
            for rows, labels in zip(x.chunk(int(role)), y.chunk(int(role)), strict=True):
                loss(part(rows), labels).backward()
        else:
            _ = schedule.step(x) if role == "front" else schedule.step(target=y)
        optimiser.step()
        ends.append(time.perf_counter())
    if not role.isdigit():
        torch.distributed.barrier()
    return median(later - earlier for earlier, later in pairwise(ends))


def _plain(width: int, *roles: str) -> float:
    with TemporaryDirectory() as folder:
        command = [sys.executable, "-m", MODULE, str(width)]
        processes = [
            subprocess.Popen(
                [*ON_NODES[: 2 * (role == "front")], *command, role, f"{folder}/store"], stdout=subprocess.PIPE
            )
            for role in roles
        ]
        return max(float(process.communicate()[0]) for process in processes)


class LinkedFleet(LocalFleet):
    def _uses_spawner(self) -> bool:
        return False

    def start_agent(self, node: str, **options: Any) -> None:
        over_link = {} if node == CLOUD_NODE else {"broker": {"host": SERVER_ADDRESS, "port": PORT, "insecure": True}}
        super().start_agent(node, **over_link, **options)

    def spawn(self, name: str, command: list[str], stdin: int = subprocess.DEVNULL) -> None:
        super().spawn(name, [*ON_NODES, *command] if name in self.agents else command, stdin)


def _live_step_s(width: int, **method: Any) -> float:
    """Return the time of a step in the median round, with its checkpoint. The first round and the last are left out."""
    steps = 20 if width == SMALL else 4
    lines = f"listener {PORT} {SERVER_ADDRESS}\n"
    with (
        TemporaryDirectory(prefix="foglearn-bench-") as folder,
        LinkedFleet(
            Path(folder), 1, broker="mosquitto", broker_lines=lines, agent_options={"allow_models": [MODULE]}
        ) as fleet,
    ):
        with fleet.client() as client:
            fleet.wait_for_nodes(client, 2)
        with foglearn.connect(f"{fleet.broker_config.host}:{fleet.broker_config.port}") as connection:
            spec = job("throughput", 5, width=width, round_steps=steps, **method) | {"evaluation": {"where": "none"}}
            handle = connection.submit(spec | {"nodes": {"select": {"names": fleet.agents}}})
            handle.wait()
            ends = [record["wall_s"] for record in handle.history()[:-1]]
    return median(later - earlier for earlier, later in pairwise(ends)) / steps


def _step_times() -> dict[str, float]:
    times = {}
    for width in (LARGE, SMALL):
        times[f"one_core_{width}"] = min(_plain(width, "1"), _plain(width, str(MICRO_BATCHES)))
        times[f"pipelining_{width}"] = _plain(width, "front", "back")
        times[f"chain_{width}"] = _live_step_s(width, cut=[CUT], micro_batches=MICRO_BATCHES)
        sys.stderr.write(f"{times}\n")
    for prefix, device in (((), "downlink"), (ON_NODES, "uplink")):
        shaping = f"tc qdisc add dev {device} root tbf rate {THIN_LINK} burst 70k latency 2s"
        subprocess.run([*prefix, *shaping.split()], check=True)
    return times | {
        "thin_pipelining_s": _plain(SMALL, "front", "back"),
        "thin_chain_s": _live_step_s(SMALL, cut="auto"),
    }


def _accuracy(wire: str) -> float:
    """Average over three seeds and the last ten rounds, because a single evaluation swings by several points."""
    jobs = (job("accuracy", 20, 32, cut=[CUT], wire=wire) | {"seed": seed} for seed in range(3))
    runs = (foglearn.simulate(each, 1, local=True, allow_models=[MODULE]) for each in jobs)
    return mean(record["accuracy"] for run in runs for record in run.history[-10:])


def measure() -> dict[str, dict[str, float]]:
    env = os.environ | {"OMP_NUM_THREADS": "1", "PYTHONPATH": str(Path(__file__).parents[2])}
    times = json.loads(
        subprocess.run(isolated(sys.executable, "-m", MODULE), env=env, stdout=subprocess.PIPE, check=True).stdout
    )
    exact, coded = _accuracy("float32"), _accuracy("int8")

    def speedup(width: int) -> dict[str, float]:
        one_core_s = times[f"one_core_{width}"]
        ours, theirs = (one_core_s / times[f"{name}_{width}"] for name in ("chain", "pipelining"))
        return {"value": ours, "pipelining": theirs, "one_core_s": one_core_s}

    return {
        "chain_speedup": speedup(LARGE),
        "chain_small_speedup": speedup(SMALL),
        "chain_thin_link": {
            "value": times["thin_pipelining_s"] / times["thin_chain_s"],
            "step_s": times["thin_chain_s"],
        },
        "chain_int8_gap": {"value": 100 * (exact - coded), "exact": exact, "int8": coded},
    }


if __name__ == "__main__":
    json.dump(plain_step_s(*sys.argv[1:]) if sys.argv[1:] else _step_times(), sys.stdout)

"""Measures the bytes until `gossip` or `fog` reaches an accuracy on MNIST, with and without compression.

    python -m bench.lean_clusters fog --seeds 0 1 2 --up none '{ternary: 0.01}'

In the method `gossip`, peers average with their neighbours. In `fog`, updates are averaged up a tree of clusters, here
from devices (the tier `thing`) through edge nodes. `--up` is the codec of the updates.

Each run simulates two jobs and prints one line of JSON. The first job finds the round that reaches the target. The
second ends with that round and evaluates only its final model, and the bytes of all its nodes are reported. With
`gossip`, the first job's accuracy is that of one peer, and the second's that of the peers' mean.
"""

from __future__ import annotations

import argparse
import json
from typing import Any, Final

from msgspec import yaml

from fog_sim.costs import torch_backend
from fog_sim.links import LAN, Fleet, NodeModel
from fog_sim.shape import Group, flat_fleet, nodes_of_groups
from fog_sim.world import Simulation

FLEETS: Final = {"gossip": flat_fleet(8), "fog": nodes_of_groups([Group("thing", 2, 5), Group("edge", 2, 1)])}
METHODS: Final = {
    "gossip": {"consensus": {"graph": "ring", "turns": 1}, "sketch_every": 1000},
    "fog": {"mode": "vertical"},
}
"""`turns` counts the exchanges with neighbours in a round. `sketch_every` is the number of rounds between measurements
of the distance between peers. In the mode `vertical`, each node sends its update directly to its parent.
"""
SLOW_FLEET: Final = Fleet(link=LAN, node=NodeModel(op_overhead_s=2.0))
"""Slow nodes make a round last long compared with the seconds until the coordinator learns its accuracy."""


def measure(method: str, up: Any, partition: str, target: float, seed: int, rounds: int) -> dict[str, Any]:
    job: dict[str, Any] = {
        "name": "lean",
        "method": {"name": method, "local_steps": 20, **METHODS[method]},
        "model": {"name": "mlp", "hidden": [128]},
        "data": {"name": "mnist", "partition": {"kind": partition}},
        "train": {"rounds": rounds, "batch_size": 32, "lr": 0.05, "momentum": 0.9},
        "nodes": {"select": {"tier": ["thing"]}} if method == "fog" else {},
        "seed": seed,
        **({} if up == "none" else {"compression": {"up": up}}),
    }
    simulation = Simulation(FLEETS[method], SLOW_FLEET, torch_backend, seed=seed)
    name = simulation.submit(job)
    target_round = None
    while target_round is None:
        status = simulation.run(name, 1.0)
        target_round = next(
            (record["round"] for record in status["history"] if (record["accuracy"] or 0.0) >= target), None
        )
        if target_round is None and status["state"] in ("finished", "failed"):
            return {
                "up": up,
                "seed": seed,
                "rounds": None,
                "best": max((record["accuracy"] or 0.0 for record in status["history"]), default=None),
            }
    simulation = Simulation(FLEETS[method], SLOW_FLEET, torch_backend, seed=seed)
    name = simulation.submit(
        {**job, "train": {**job["train"], "rounds": target_round}, "evaluation": {"every": target_round}}
    )
    status = simulation.run(name, 1e6)
    return {
        "up": up,
        "seed": seed,
        "rounds": target_round,
        "accuracy": status["metrics"]["accuracy"],
        "bytes": status["byte_parts"],
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=str(__doc__).splitlines()[0])
    parser.add_argument("method", choices=sorted(FLEETS))
    parser.add_argument(
        "--up", nargs="+", default=["none", "{quantize: 4}", "{ternary: 0.01}"], help="as in a job file"
    )
    parser.add_argument("--partition", default="iid")
    parser.add_argument("--target", type=float, default=0.95)
    parser.add_argument("--seeds", type=int, nargs="+", default=[0, 1, 2])
    parser.add_argument("--rounds", type=int, default=150, help="the most of a run")
    options = parser.parse_args()
    for seed in options.seeds:
        for up in options.up:
            result = measure(options.method, yaml.decode(up), options.partition, options.target, seed, options.rounds)
            print(json.dumps(result), flush=True)  # noqa: T201


if __name__ == "__main__":
    main()

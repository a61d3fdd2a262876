"""Compares the final model of a `gossip` job with the last models of its peers.

    python -m bench.gossip_result --seeds 0 1 2

In `gossip`, peers average their models with their neighbours, without a server. Here they form a ring in one process,
and each has two shards of the data sorted by label.

Each run prints one line of JSON. `peers` and `result` are test accuracies. `distance` is the largest difference between
a weight of the final model and the peers' weighted mean, as NumPy computes it.
"""

from __future__ import annotations

import argparse
import json
from collections.abc import Mapping
from typing import Any

import numpy as np

from fog_learning.core.arrays import Arrays
from fog_learning.core.backend import OpResult
from fog_learning.training.backends.torch import TorchBackend
from fog_learning.validation.job_reader import job_from
from fog_sim.costs import nominal_costs
from fog_sim.local import run_local


class RecordingBackend(TorchBackend):
    """A backend (which runs tensor computations, or ops, by name) that keeps each peer's newest model in `last`."""

    last: dict[str, Any]

    def run(self, op: str, task: str, inputs: Mapping[str, Any], params: Mapping[str, Any]) -> OpResult:
        outputs, metrics = super().run(op, task, inputs, params)
        if op == "settle":  # gives the peer's model after a round's averaging
            self.last[task] = self.decode(self.encode(outputs["weights"]))
        return outputs, metrics


def measure(data: str, peers: int, rounds: int, seed: int) -> dict[str, Any]:
    spec = {
        "name": "shards",
        "method": {"name": "gossip", "local_steps": 10, "sketch_every": rounds},
        "model": {"name": "mlp", "hidden": [64]},
        "data": {"name": data, "partition": {"kind": "shards", "shards_per_node": 2}},
        "train": {"rounds": rounds, "batch_size": 32, "lr": 0.1},
        "evaluation": {"every": rounds},
        "seed": seed,
    }
    job = job_from(spec)
    backend = RecordingBackend(job, {}, peers, device="cpu", threads=1, evaluates=True)
    backend.last = {}
    run = run_local(job, peers, lambda file, *_: (backend, nominal_costs(file, 256)))
    models = [backend.last[f"peer-{slot}"] for slot in range(peers)]
    peer_accuracies = sorted(
        round(backend.run("evaluate", "", {"weights": model}, {})[1]["accuracy"], 3) for model in models
    )
    result, *all_peer_weights = (Arrays.decode(backend.encode(model)) for model in (run.weights, *models))
    example_counts = [backend.count_rows(slot) for slot in range(peers)]
    means = {
        name: np.average(
            [peer_weights[name].astype(float) for peer_weights in all_peer_weights], axis=0, weights=example_counts
        )
        for name in result
    }
    distance = max(float(np.abs(result[name] - mean).max()) for name, mean in means.items())
    return {"seed": seed, "peers": peer_accuracies, "result": round(run.numbers["accuracy"], 3), "distance": distance}


def main() -> None:
    parser = argparse.ArgumentParser(description=str(__doc__).splitlines()[0])
    parser.add_argument("--data", default="digits")
    parser.add_argument("--peers", type=int, default=8)
    parser.add_argument("--rounds", type=int, default=60)
    parser.add_argument("--seeds", type=int, nargs="+", default=[0, 1, 2])
    options = parser.parse_args()
    for seed in options.seeds:
        print(json.dumps(measure(options.data, options.peers, options.rounds, seed)), flush=True)  # noqa: T201


if __name__ == "__main__":
    main()

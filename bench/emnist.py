"""Measures compression, server momentum and distillation on EMNIST ByClass, in the simulator.

    FOGLEARN_DATA=DIR python -m bench.emnist [--data NAME] [--only CASE ...] [--seeds K]

The jobs are those that `fogctl paper run` uses for MNIST. DIR/NAME holds the data set's idx files. Each run prints one
line of JSON with its accuracy and the bytes that it sent.
"""

from __future__ import annotations

import argparse
import json
import sys
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from fog_lab.papers.compression.distill_runs import DistillationSetup
from fog_lab.papers.compression.runs import DENSE, CodecPair, CompressionSetup

MODEL: Final = {"name": "mlp", "hidden": [128], "input_shape": [1, 28, 28], "classes": 62}
SPLITS: Final[dict[str, dict[str, Any]]] = {"iid": {"kind": "iid"}, "dirichlet": {"kind": "dirichlet", "alpha": 0.3}}
"""The ways in which the training data is partitioned among the nodes."""
TARGETS: Final = (0.65, 0.70, 0.74)
"""The test accuracies at which rounds and bytes are reported."""
TERNARY: Final = CodecPair("ternary 0.01")
"""Keeps the largest 1 % of the values, as their signs and one magnitude."""
PUBLIC_ROWS: Final = 5000
"""The number of examples in the public data set that all nodes share in `dsfl`."""
DISTILL_CASES: Final[dict[str, dict[str, Any]]] = {
    "alone": {"method": {"name": "distill", "gamma": 0.0}},
    "fd": {"method": {"name": "distill"}},
    "dsfl": {"method": {"name": "distill", "variant": "dsfl"}, "public_rows": PUBLIC_ROWS},
    "fedavg": {"method": {"name": "fedavg"}},
    "ternary": {"method": {"name": "fedavg"}, "compression": TERNARY.job_section()},
}
"""`gamma` is the weight of the distillation loss, so with 0 each node trains alone.

`fd` is federated distillation (Jeong et al. 2018), and `dsfl` is distillation-based semi-supervised federated learning
(Itahara et al. 2021). The two FedAvg cases are baselines.
"""


class PartitionedCompressionSetup(CompressionSetup, frozen=True, kw_only=True):
    """The job of the experiment `compression`, with one of SPLITS and a server optimiser."""

    split: str = "iid"
    server_optimizer: str = "none"

    def spec(self, codecs: CodecPair, seed: int) -> dict[str, Any]:
        job = super().spec(codecs, seed)
        job["data"]["partition"] = SPLITS[self.split]
        job["method"]["server_optimizer"] = self.server_optimizer
        return job


class PartitionedDistillSetup(DistillationSetup, frozen=True, kw_only=True):
    """The job of the experiment `distill`, with one of SPLITS."""

    def spec(
        self, method: dict[str, Any], partition: str, seed: int, public_rows: int = 0, **sections: Any
    ) -> dict[str, Any]:
        job = super().spec(method, "IID", seed, public_rows, **sections)
        job["data"]["partition"] = SPLITS[partition]
        return job


def run_compression_case(codecs: CodecPair, keys: dict[str, Any], data: str, seed: int) -> dict[str, Any]:
    """Train until the highest of TARGETS, and return the rounds and payload up to each target that was reached.

    The payload is what passed through one trainer's link. `keys` are fields of PartitionedCompressionSetup.
    """
    curve = PartitionedCompressionSetup(data=data, model=MODEL, rounds=100, **keys).simulate(codecs, TARGETS[-1], seed)
    rounds = {target: round_number for target in TARGETS if (round_number := curve.rounds_to_accuracy(target))}
    payload = {
        target: round(curve.link_bytes[round_number - 1].payload / 1e3, 1) for target, round_number in rounds.items()
    }
    return {"rounds": rounds, "payload_kb": payload, "last_accuracy": curve.accuracies[-1]}


def run_distill_case(keys: dict[str, Any], split: str, data: str, seed: int) -> dict[str, Any]:
    """Train for all rounds, and return the final accuracy and the payload of all nodes per round."""
    setup = PartitionedDistillSetup(data=data, model=MODEL, every=40)
    result = setup.simulate(keys, split, seed)
    return {
        "accuracy": round(result.accuracy, 4),
        "payload_kb_per_round": round(result.payload[-1] / setup.rounds / 1e3, 1),
    }


_PLAIN_SGD: Final = {"split": "dirichlet", "lr": 0.1, "momentum": 0.0}
CASES: Final[dict[str, Callable[[str, int], dict[str, Any]]]] = {
    **{
        f"compression-{split}-{name}": partial(run_compression_case, codecs, {"split": split})
        for split in SPLITS
        for name, codecs in (("none", DENSE), ("ternary", TERNARY))
    },
    "momentum-none": partial(run_compression_case, DENSE, _PLAIN_SGD),
    "momentum-server": partial(run_compression_case, DENSE, {**_PLAIN_SGD, "server_optimizer": "momentum"}),
    **{
        f"distill-{split}-{name}": partial(run_distill_case, keys, split)
        for split in SPLITS
        for name, keys in DISTILL_CASES.items()
    },
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--data", default="emnist-byclass-subset", metavar="NAME", help="folder in $FOGLEARN_DATA")
    parser.add_argument(
        "--only", nargs="+", default=[""], metavar="CASE", help=f"cases whose names begin so: {', '.join(CASES)}"
    )
    parser.add_argument("--seeds", type=int, default=3, metavar="K", help="run seeds 0 to K - 1")
    arguments = parser.parse_args()
    names = [name for name in CASES if name.startswith(tuple(arguments.only))]
    if not names:
        parser.error("--only matches no case")
    for name in names:
        for seed in range(arguments.seeds):
            sys.stdout.write(json.dumps({"case": name, "seed": seed, **CASES[name](arguments.data, seed)}) + "\n")
            sys.stdout.flush()


if __name__ == "__main__":
    main()

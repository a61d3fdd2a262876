"""The small seeded jobs whose final weights are compared between two commits.

They cover every training method, and every option that changes the arithmetic. Each runs on one local network, waits
for all nodes in every round (a quorum of 1.0 and no deadline), and has no constraint on placement. Its weights
therefore follow from its job file alone, except for TIMING_DEPENDENT_JOBS.

A job file consists of sections such as `method` and `data`, whose keys are explained in docs/reference/job-file.md.
"""

from __future__ import annotations

from typing import Any, Final

Section = dict[str, Any]
NODES: Final = 3
"""The number of nodes with data, unless the job sets `nodes.count`. There is also one cloud node."""
_TRAIN: Final[Section] = {"rounds": 3, "batch_size": 16, "lr": 0.1, "momentum": 0.9}
_DATA: Final[Section] = {"name": "digits", "partition": {"kind": "dirichlet", "alpha": 0.5}}
COMMON_SECTIONS: Final[Section] = {
    "model": {"name": "mlp", "hidden": [16]},
    "data": _DATA,
    "train": _TRAIN,
    "stragglers": {"quorum": 1.0, "deadline_s": None},
    "seed": 7,
}
_FEDAVG: Final[Section] = {"name": "fedavg", "local_steps": 4}
_FOG: Final[Section] = {"name": "fog", "local_steps": 4, "consensus": {"graph": "ring", "turns": 2}}
"""Fog learning (Hosseinalipour et al. 2020): averaging up a tree of clusters, optionally with device-to-device (d2d)
consensus inside each cluster.
"""
_FCDDT: Final[Section] = {"name": "fcddt", "cut": 1, "round_steps": 4}
"""Decomposed training (Qian and Barzegaran 2021): the nodes train the layers before the cut, and the cloud the rest."""
_GOSSIP: Final[Section] = {"name": "gossip", "local_steps": 4, "consensus": {"graph": "ring", "turns": 1}}
_FPL: Final[Section] = {"name": "fpl", "round_steps": 4}
"""Flexible parallel learning (Malandrino and Chiasserini 2021): a branch of the model for each data source."""
_DISTILL: Final[Section] = {"name": "distill", "local_steps": 4}
_MARL: Final[Section] = {
    "name": "marl",
    "agents": 2,
    "environment": {"name": "blocks", "steps": 8},
    "episodes": 4,
    "rated_episodes": 2,
    "updates": 4,
}
"""Multi-agent reinforcement learning. `rated_episodes` are the episodes of an evaluation."""

_DEEP_MODEL: Final[Section] = {"model": {"name": "mlp", "hidden": [16, 16]}}
_CNN: Final[Section] = {"name": "cnn", "channels": [4, 4], "hidden": 8}
_EDGE_NODES: Final[Section] = {"nodes": {"select": {"tier": ["thing", "edge"]}}}
_FIVE_NODES: Final[Section] = {"nodes": {"count": 5}}
_TREE: Final[Section] = {
    "nodes": {"select": {"tier": ["edge"]}, "count": 4},
    "topology": {"layers": [{"on": "fog", "size": 2}]},
}
_FEDERATED_EVALUATION: Final[Section] = {"evaluation": {"where": "federated"}}
_PLAIN_SGD: Final[Section] = {"train": {**_TRAIN, "momentum": 0.0}}
_VIEWS: Final[Section] = {"data": {"name": "digits", "views": {"blurred": "gaussian_blur", "cropped": "random_crop"}}}
"""Two data sources that see the same examples, each with its own distortion."""
_PUBLIC_DATA: Final[Section] = {"data": {**_DATA, "public": {"rows": 100}}}
_SAMPLE_SHARING: Final[Section] = {"privacy": {"share_samples": True}}
_BUFFERED: Final[Section] = {"method": _FEDAVG, "rounds": {"mode": "async", "buffer": 2}}
_TEAM: Final[Section] = {"data": None, "train": {"rounds": 4, "batch_size": 16, "optimizer": "adam", "lr": 0.01}}
"""The other sections of a reinforcement learning job, which has no data set."""
_CODECS: Final[Section] = {
    "float16": "float16",
    "sign": "sign",
    "quantize": {"quantize": 4},
    "stochastic": {"quantize": 4, "rounding": "stochastic"},
    "topk": {"topk": 0.1},
    "ternary": {"ternary": 0.1},
    "tcs": {"tcs": 0.1},
    "lowrank": {"lowrank": 2},
}
_AGGREGATION_RULES: Final[dict[str, Section]] = {
    "clipped": {"clip": 0.1},
    "median": {},
    "trimmed_mean": {"byzantine": 1},
    "krum": {"byzantine": 1},
    "multi_krum": {"byzantine": 1},
}

JOBS: Final[dict[str, Section]] = {
    "fedavg": {"method": _FEDAVG},
    "fedavg-momentum": {"method": {**_FEDAVG, "server_optimizer": "momentum"}},
    "fedavg-adam": {"method": {**_FEDAVG, "server_optimizer": "adam", "server_lr": 0.01}},
    "fedavg-prox": {"method": {**_FEDAVG, "prox_mu": 0.1}},
    "fedavg-layers": {"method": {**_FEDAVG, "layers": ["fc2", "head"]}, **_FEDERATED_EVALUATION, **_DEEP_MODEL},
    "fedavg-wide": {"method": _FEDAVG, "model": {"name": "mlp", "hidden": [128]}},
    "fedavg-cnn-exits": {"method": _FEDAVG, "model": {**_CNN, "exits": ["c1"]}},
    "fedavg-regression": {
        "method": _FEDAVG,
        "data": {"name": "diabetes"},
        "loss": "mse",
        "train": {**_TRAIN, "lr": 0.01, "weight_decay": 0.01},
    },
    "fedper": {"method": {**_FEDAVG, "name": "fedper"}, **_FEDERATED_EVALUATION},
    "ditto": {"method": {**_FEDAVG, "name": "ditto"}, **_FEDERATED_EVALUATION},
    "per-fedavg": {"method": {**_FEDAVG, "name": "per_fedavg"}, **_FEDERATED_EVALUATION},
    "per-fedavg-hessian": {
        "method": {**_FEDAVG, "name": "per_fedavg", "form": "hessian_free"},
        **_FEDERATED_EVALUATION,
    },
    "fmtl": {
        "method": {"name": "fmtl", "relate_every": 2},
        "model": {"name": "mlp", "hidden": []},
        "train": {"rounds": 4},
        **_FEDERATED_EVALUATION,
    },
    "distill-fd": {"method": {**_DISTILL, "variant": "fd"}},
    "distill-fedmd": {"method": {**_DISTILL, "variant": "fedmd", "distill_steps": 4}, **_PUBLIC_DATA},
    "distill-dsfl": {"method": {**_DISTILL, "variant": "dsfl", "distill_steps": 4}, **_PUBLIC_DATA},
    "network-aware": {
        "method": {"name": "network_aware", "local_steps": 1},
        "data": {"name": "digits", "arrive": {"intervals": 3}},
        **_SAMPLE_SHARING,
    },
    "fog-up": {"method": {**_FOG, "mode": "vertical"}, **_EDGE_NODES},
    "fog-sideways": {"method": {**_FOG, "mode": "d2d"}, **_EDGE_NODES},
    "fog-periods": {"method": {**_FOG, "mode": "vertical", "period": 2}, **_TREE},
    "gossip": {"method": _GOSSIP, **_EDGE_NODES},
    "gossip-tracking": {"method": {**_GOSSIP, "tracking": True}, **_PLAIN_SGD, **_EDGE_NODES},
    "fcddt": {"method": {**_FCDDT, "sync_every": 1}, **_DEEP_MODEL},
    "fcddt-frozen": {"method": {**_FCDDT, "backward": "frozen_front"}, **_DEEP_MODEL},
    "fcddt-u-shaped": {"method": {**_FCDDT, "u_shaped": True}, **_DEEP_MODEL},
    "fcddt-sync-2": {"method": {**_FCDDT, "sync_every": 2}, **_DEEP_MODEL},
    "fcddt-int8": {"method": {**_FCDDT, "wire": "int8"}, **_DEEP_MODEL},
    "split": {"method": {"name": "split", "round_steps": 4}, **_VIEWS},
    "fpl": {"method": _FPL, **_VIEWS},
    "fpl-shared-branches": {"method": {**_FPL, "share_branches_every": 1}, **_VIEWS},
    "centralized": {"method": {"name": "centralized", "round_steps": 4}, **_SAMPLE_SHARING},
    **{
        f"marl-{mix}": {"method": {**_MARL, "mix": mix}, **_TEAM}
        for mix in ("single", "independent", "team", "vdn", "qmix")
    },
    "marl-meta": {
        "method": {**_MARL, "environment": {"name": "uav", "steps": 8}, "layouts": 2, "meta": {"rounds": 2}},
        **_TEAM,
    },
    "buffered": _BUFFERED,
    **{f"star-{name}": {"method": _FEDAVG, "compression": {"up": codec}} for name, codec in _CODECS.items()},
    "star-union": {"method": _FEDAVG, "compression": {"up": _CODECS["topk"], "down": "union", "feedback": False}},
    "tree-ternary": {"method": {**_FOG, "mode": "vertical"}, "compression": {"up": _CODECS["ternary"]}, **_TREE},
    "tree-sideways-quantize": {
        "method": {**_FOG, "mode": "d2d", "compressed": "upper"},
        "compression": {"up": _CODECS["quantize"]},
        **_TREE,
    },
    "gossip-topk": {"method": _GOSSIP, "compression": {"up": _CODECS["topk"]}, **_EDGE_NODES},
    "buffered-ternary": {**_BUFFERED, "compression": {"up": _CODECS["ternary"]}},
    **{
        f"sampling-{by}": {"method": _FEDAVG, "participation": {"count": 2, "by": by}, **_FIVE_NODES}
        for by in ("random", "importance", "fast", "fair")
    },
    "sampling-tree": {"method": {**_FOG, "mode": "vertical"}, "participation": {"count": 2}, **_TREE},
    **{
        f"robust-{rule}".replace("_", "-"): {"method": _FEDAVG, "aggregation": {"rule": rule, **keys}, **_FIVE_NODES}
        for rule, keys in _AGGREGATION_RULES.items()
    },
}
"""For each job's name, the sections that replace or add to COMMON_SECTIONS. A section that is None is removed.

`fmtl` is federated multi-task learning (Smith et al. 2017). In a name, `star` means that all nodes report directly to
one server, and `tree` that they report through clusters.
"""
TIMING_DEPENDENT_JOBS: Final = frozenset(
    {"buffered", "buffered-ternary", "sampling-fast", "sampling-fair", "network-aware"}
)
"""The jobs whose weights also depend on the speeds of nodes and links. They are reproducible only in the simulator."""
TIMING_DEPENDENT_LINKS: Final[Section] = {
    "link": {"up_bytes_s": 1e12, "down_bytes_s": 1e12, "latency_s": 0.001},
    "node": {"flops": 1e6, "disk_bytes_s": 1e12},
    "spread": 0.5,
}
"""The simulator's `--links` file for those jobs.

The nodes are slow and unequal, while links and disks are fast. A longer message or checkpoint therefore does not change
the order in which updates arrive.
"""


def spec_of(name: str) -> Section:
    """Return the job file of a job of JOBS."""
    sections = {"name": f"d-{name}", **COMMON_SECTIONS, **JOBS[name]}
    return {key: section for key, section in sections.items() if section is not None}


def node_count_of(name: str) -> int:
    """Return the number of nodes with data that a job of JOBS runs on."""
    return int(JOBS[name].get("nodes", {}).get("count", NODES))

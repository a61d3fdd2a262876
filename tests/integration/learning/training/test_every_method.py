"""No method ignores a key of the training loop: the key changes the job's result, or the job is refused with a reason."""

from __future__ import annotations

from typing import Any

import pytest
import yaml

from fog_common.errors import ConfigError
from fog_learning.core.registry import METHODS
from fog_learning.features.train_options import OPTIONAL_TRAIN_KEYS
from fog_learning.validation.job_reader import job_from
from fog_sim.costs import torch_backend
from fog_sim.local import run_local
from support.paths import ROOT

KEYS: dict[str, Any] = {
    "schedule": "cosine",
    "local_epochs": 0.5,
    "clip_norm": 0.01,
    "class_weights": "balanced",
    "label_smoothing": 0.3,
    "precision": "bfloat16",
    "optimizer": "adamw",
}
FEDERATED_EVALUATION = {"evaluation": {"where": "federated"}}
SHARING = {"privacy": {"share_samples": True}}
ARRIVING = {**SHARING, "data": {"train_limit": 120, "arrive": {"intervals": 20}}}
MARL = {**yaml.safe_load((ROOT / "examples/marl-blocks.yaml").read_text()), "data": {}, "nodes": {}}
ALL_OPTIONAL_KEYS = tuple(OPTIONAL_TRAIN_KEYS)
CASES: dict[str, tuple[dict[str, Any], tuple[str, ...]]] = {
    "fedavg": ({}, ()),
    "fedavg-async": ({"rounds": {"mode": "async", "buffer": 2}}, ("schedule",)),
    "fedavg-shared": ({**SHARING, "data": {"train_limit": 120, "shared": {"part": 0.2}}}, ()),
    "fog": ({}, ()),
    "fog-moving": (
        {**ARRIVING, "method": {"name": "fog", "movement": "none"}},
        ("schedule", "local_epochs", "class_weights"),
    ),
    "gossip": ({}, ()),
    "fedper": (FEDERATED_EVALUATION, ()),
    "per_fedavg": (FEDERATED_EVALUATION, ()),
    "ditto": (FEDERATED_EVALUATION, ("local_epochs",)),
    "centralized": (SHARING, ("local_epochs",)),
    "network_aware": (ARRIVING, ("schedule", "local_epochs", "class_weights")),
    "distill": (
        {"method": {"name": "distill", "variant": "fd"}},
        ("schedule", "local_epochs", "class_weights", "label_smoothing"),
    ),
    "fcddt": ({"method": {"name": "fcddt", "cut": 1, "round_steps": 3}}, ALL_OPTIONAL_KEYS),
    "split": (
        {
            "method": {"name": "split", "round_steps": 3},
            "data": {"train_limit": 120, "views": {"a": "horizontal_flip"}},
            "nodes": {},
        },
        ALL_OPTIONAL_KEYS,
    ),
    "fpl": (
        {
            "method": {"name": "fpl", "junction": {"before": "head"}, "round_steps": 3},
            "data": {"train_limit": 120, "views": {"a": "horizontal_flip", "b": "vertical_flip"}},
        },
        ALL_OPTIONAL_KEYS,
    ),
    "fmtl": (
        {**FEDERATED_EVALUATION, "method": {"name": "fmtl", "relate_every": 1}},
        (*ALL_OPTIONAL_KEYS, "optimizer"),
    ),
    "marl": (MARL, ALL_OPTIONAL_KEYS),
}
"""Case -> (its sections, the keys that it refuses)."""


def spec(case: str, **keys: Any) -> dict[str, Any]:
    base = {
        "name": "a",
        "method": {"name": case.partition("-")[0]},
        "model": {"name": "mlp", "hidden": [8]},
        "data": {"train_limit": 120},
    }
    default = {} if case == "fmtl" else {"optimizer": "adam", "lr": 0.01, "weight_decay": 0.1}
    return {
        **base,
        "nodes": {"count": 2},
        **CASES[case][0],
        "train": {"rounds": 4 if case == "marl" else 2, "batch_size": 8, **default, **keys},
    }


def losses(case: str, **keys: Any) -> list[float | None]:
    return [record.numbers.get("loss") for record in run_local(job_from(spec(case, **keys))).history]


def test_the_cases_cover_all_keys_and_all_methods_that_train():
    assert set(KEYS) == {*OPTIONAL_TRAIN_KEYS, "optimizer"}
    assert {case.partition("-")[0] for case in CASES} >= {
        name for name, method in METHODS.items() if "train" in method.sections
    }


@pytest.mark.parametrize(
    "case",
    [pytest.param(case, marks=[pytest.mark.slow] * (case in ("marl", "fog-moving", "fedper"))) for case in CASES],
)
def test_each_train_key_changes_the_training_or_is_refused(case: str):
    refused = CASES[case][1]
    for key in refused:
        with pytest.raises(ConfigError, match=rf"train\.{key}: .*; remove the key"):
            job_from(spec(case, **{key: KEYS[key]}))
    default = losses(case)
    assert losses(case) == default
    assert [key for key, value in KEYS.items() if key not in refused and losses(case, **{key: value}) == default] == []


def test_the_simulator_charges_each_node_for_the_steps_of_its_epochs():
    job = job_from({**spec("fedavg", local_epochs=2), "data": {"partition": {"kind": "dirichlet"}}})
    backend, costs = torch_backend(job, {"t0": 0, "t1": 1}, 2)
    weights = backend.run("init", "server", {}, {})[0]["weights"]
    calls = [{"slot": slot, "round": 1, "steps": 10} for slot in (0, 1)]
    steps = [backend.run("train", "", {"weights": weights}, numbers)[1]["steps"] for numbers in calls]
    assert steps[0] != steps[1]
    assert [costs.flops("train", numbers) for numbers in calls] == [3 * costs.workload.batch * each for each in steps]

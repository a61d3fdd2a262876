"""The server optimisers FedAvgM, FedAdam and FedYogi, against their formulas."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import msgspec
import numpy as np
import pytest
import torch

from fog_common.runtime.machine import Handle
from fog_learning.core.registry import plan_of
from fog_learning.core.torch_weights import Weights
from fog_learning.job.sections import Train
from fog_learning.strategies.commands import ServerStrategy
from fog_learning.validation.job_reader import job_from
from support.backends import JOB, backend_for, initial_weights_of


@dataclass
class Moments:
    m: float = 0.0
    v: float = 0.0
    w: float = 0.0


@pytest.mark.parametrize("kind", ["momentum", "adam", "yogi"])
def test_server_optimisers_follow_the_paper(kind: str):
    backend = backend_for(msgspec.structs.replace(JOB, train=Train(dtype="float64")))
    lr, beta1, beta2, eps = 0.5, 0.9, 0.99, 1e-3
    hand = Moments(v=eps**2, w=1.0)
    state: dict[str, Any] = {}
    weights = Weights({"a": torch.tensor([1.0], dtype=torch.float64)})
    for average in (0.4, 0.7, 0.1):
        inputs = {"weights": weights, "mean": Weights({"a": torch.tensor([average], dtype=torch.float64)}), **state}
        outputs, _ = backend.run(
            "server_opt", "s", inputs, {"kind": kind, "lr": lr, "beta1": beta1, "beta2": beta2, "eps": eps, "round": 1}
        )
        delta = average - hand.w
        if kind == "momentum":
            hand.m = beta1 * hand.m + delta
            hand.w += lr * hand.m
        else:
            hand.m = beta1 * hand.m + (1 - beta1) * delta
            sign = np.sign(hand.v - delta**2) if kind == "yogi" else None
            hand.v = beta2 * hand.v + (1 - beta2) * delta**2 if sign is None else hand.v - (1 - beta2) * delta**2 * sign
            hand.w += lr * hand.m / (hand.v**0.5 + eps)
        weights, state = outputs["weights"], {name: outputs[name] for name in ("m", "v") if name in outputs}
        assert float(weights["a"]) == pytest.approx(hand.w, rel=1e-12)
    assert ("v" in state) is (kind != "momentum")


@pytest.mark.parametrize("kind", ["momentum", "adam", "yogi"])
def test_server_optimisers_leave_running_statistics_to_the_mean(kind: str):
    backend = backend_for(
        msgspec.structs.replace(JOB, model={"import": "support.odd_modules:BatchNormed"}),
        allow_models=["support.odd_modules"],
    )
    weights = initial_weights_of(backend)
    mean = Weights({name: (tensor.double() * 0.1 + 2).to(tensor.dtype) for name, tensor in weights.items()})
    numbers = {"kind": kind, "lr": 5.0, "beta1": 0.9, "beta2": 0.99, "eps": 1e-3, "round": 1}
    outputs, _ = backend.run("server_opt", "s", {"weights": weights, "mean": mean}, numbers)
    statistics = {"norm.running_mean", "norm.running_var", "norm.num_batches_tracked"}
    assert {name for name in mean if torch.equal(outputs["weights"][name], mean[name])} == statistics
    assert not statistics & set(outputs["m"])


def test_server_optimizer_yogi_runs_with_the_jobs_hyperparameters():
    method = {"name": "fedavg", "server_optimizer": "yogi", "server_lr": 0.1, "beta2": 0.5}
    job = job_from({"name": "y", "method": method, "model": {"name": "mlp"}, "data": {"name": "digits"}})
    strategy = ServerStrategy.for_job(job, plan_of(job)[1])
    run = strategy.step_op(Handle("w"), Handle("mean"), ("weights",), 1, 2, 10.0)
    inputs = {"weights": Weights({"a": torch.tensor([1.0])}), "mean": Weights({"a": torch.tensor([3.0])})}
    moved = backend_for().run(run.op, "s", inputs, run.numbers)[0]["weights"]
    assert float(moved["a"]) == pytest.approx(1 + 0.1 * 0.2 / ((1e-6 + 0.5 * 4) ** 0.5 + 1e-3))

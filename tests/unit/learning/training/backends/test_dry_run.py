"""A job on a custom module either trains, or is refused with the reason before its first step."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from msgspec.structs import replace

from fog_learning.core.torch_weights import Weights, encode
from fog_learning.job.sections import JobFile
from fog_learning.training.backends.torch import TorchBackend
from fog_learning.validation.job_reader import job_from
from support.backends import weights_equal
from support.few import tiered_cases
from support.inline import InlineRun

METHODS: dict[str, dict[str, Any]] = {
    "fedavg": {"method": {"name": "fedavg", "local_steps": 2, "server_optimizer": "adam", "server_lr": 0.01}},
    "gossip": {"method": {"name": "gossip", "local_steps": 2}},
    "fcddt": {"method": {"name": "fcddt", "cut": 1, "round_steps": 2}},
    "centralized": {"method": {"name": "centralized", "round_steps": 2}, "privacy": {"share_samples": True}},
}
ANY = [pytest.param(name, marks=pytest.mark.thorough) if name == "fcddt" else name for name in METHODS]
"""Cutting a module takes seconds."""
ROLES = {"fedavg": "trainer", "gossip": "peer", "fcddt": "front", "centralized": "source"}


def job_for(kind: str, method: str = "fedavg", **changes: Any) -> JobFile:
    model = {"import": f"support.odd_modules:{kind}"}
    spec = {
        "name": "odd",
        "model": model,
        "data": {"name": "digits"},
        "train": {"rounds": 2, "batch_size": 8, "lr": 0.05},
        **METHODS[method],
    }
    return job_from({**spec, **changes})


def backend_for(job: JobFile, slots: int = 2, **more: Any) -> TorchBackend:
    role = ROLES[job.method["name"]]
    owners = {f"{role}-{slot}": slot for slot in range(slots)}
    return TorchBackend(
        job,
        owners,
        slots,
        env={},
        device="cpu",
        threads=1,
        evaluates=True,
        allow_models=("support.odd_modules",),
        **more,
    )


def trained(job: JobFile) -> tuple[Weights, Weights]:
    """(first weights, weights at the end) of a job that passes its preflight."""
    backend = backend_for(job)
    assert backend.preflight() == []
    run = InlineRun(job, backend, 2)
    run.run()
    return backend.models.initial_weights(), run.weights()


@pytest.mark.parametrize("method", ANY)
@pytest.mark.parametrize("kind", ["Buffered", "HalfFrozen"])
def test_buffers_and_frozen_parameters_are_unchanged_by_training(kind: str, method: str):
    first, last = trained(job_for(kind, method))
    untrained = {"mask", "table", "wide", "flags"} if kind == "Buffered" else {"first.weight", "last.bias"}
    assert list(last) == list(first)
    for name, tensor in first.items():
        same = torch.allclose(last[name].double(), tensor.double(), rtol=0, atol=1e-7) or torch.equal(
            last[name], tensor
        )
        assert same is (name in untrained), name
        assert last[name].dtype == tensor.dtype


@pytest.mark.thorough
def test_buffers_from_a_weights_file_reach_the_segments_of_a_cut_model(tmp_path: Path):
    model = {"import": "support.odd_modules:Amplified", "weights": "begun"}
    given = {**backend_for(job_for("Amplified")).models.initial_weights(), "gain": torch.tensor(3.0)}
    (tmp_path / "begun.safetensors").write_bytes(encode(Weights(given)))
    losses = []
    for method in ("fcddt", "centralized"):
        job = job_for("Amplified", method, model=model)
        job = replace(job, method={**job.method, "round_steps": 1})
        run = InlineRun(job, backend_for(job, weights={"begun": str(tmp_path / "begun.safetensors")}), 2)
        run.run()
        assert float(run.weights()["gain"]) == 3.0
        losses.append(run.measured["loss"][0])
    assert losses[0] == pytest.approx(losses[1], rel=1e-5)


@pytest.mark.parametrize("method", ANY)
def test_lazy_layers_get_weights_that_follow_from_the_seed(method: str):
    job = job_for("Lazy", method)
    first, last = trained(job)
    assert first["first.weight"].shape == (6, 64) and not weights_equal(first, last)
    assert weights_equal(first, backend_for(job).models.initial_weights())


@pytest.mark.parametrize("method", ["fedavg", "gossip", "centralized"])
def test_batchnorm_statistics_in_the_result_come_from_the_nodes(method: str):
    _, last = trained(job_for("BatchNormed", method))
    assert float(last["norm.running_var"].min()) > 0
    assert int(last["norm.num_batches_tracked"]) == 4


@pytest.mark.thorough
@pytest.mark.parametrize("kind", tiered_cases(["LSTM", "GRU", "RNN"], 1, 1))
def test_recurrent_layers_are_trained_whole_and_cut(kind: str):
    model = {"import": "support.odd_modules:Recurrent", "arguments": {"kind": kind}}
    trained(job_for("Recurrent", "gossip", model=model))
    first, last = trained(job_for("Recurrent", "fcddt", model=model))
    assert not any(torch.equal(first[name], last[name]) for name in first)


@pytest.mark.parametrize("method", ANY)
@pytest.mark.parametrize(
    ("kind", "reason"),
    [
        ("Frozen", "has nothing to train: all its parameters are frozen"),
        ("Empty", "has nothing to train: it has no parameters"),
        ("Remembering", "has get_extra_state, which cannot be averaged"),
        ("Complex", "has a complex phase"),
        ("Paired", "gives a tuple; forward must return one tensor of shape (rows, 10)"),
        ("Assisted", "gives a tuple; forward must return one tensor of shape (rows, 10)"),
        ("Detached", "gives outputs without gradients"),
        ("NeverUsed", "has a lazy spare.weight that forward does not use"),
        ("Unfinished", "cannot be made: ZeroDivisionError: no width"),
        ("NotANumber", "gives NaN or infinity when it is evaluated on rows of this node"),
    ],
)
def test_a_module_that_cannot_be_trained_is_refused_with_the_reason(kind: str, reason: str, method: str):
    (problem,) = backend_for(job_for(kind, method)).preflight()
    assert problem.startswith(f"model support.odd_modules:{kind} {reason}")


def test_batches_of_one_row_and_batchnorm_do_not_go_together():
    for changes in ({"train": {"batch_size": 1}}, {"data": {"name": "digits", "train_limit": 2}}):
        (problem,) = backend_for(job_for("BatchNormed", **changes)).preflight()
        assert "BatchNorm cannot train on batches of one row: choose nodes with more rows" in problem


@pytest.mark.thorough
@pytest.mark.parametrize("backward", ["cut_gradient", "frozen_front"])
def test_a_front_without_trained_parameters_lets_the_trunk_learn(backward):
    job = job_for("FrozenFront", "fcddt")
    job = replace(job, method={**job.method, "backward": backward})
    assert backend_for(job).preflight() == []
    first, last = trained(job)
    assert torch.equal(first["first.weight"], last["first.weight"]) and not torch.equal(
        first["last.weight"], last["last.weight"]
    )


@pytest.mark.parametrize("method", ANY)
def test_the_dry_run_does_not_affect_training(method: str):
    job = job_for("Plain", method)
    tried, fresh = backend_for(job), backend_for(job)
    assert tried.preflight() == []
    runs = [InlineRun(job, backend, 2) for backend in (tried, fresh)]
    for run in runs:
        run.run()
    assert weights_equal(runs[0].weights(), runs[1].weights())

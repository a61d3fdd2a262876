"""The torch-free backend gives the same bytes as the torch backend, and opens that backend when an op needs it."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from fog_common.errors import OpError
from fog_learning.core.backend import Backend
from fog_learning.core.torch_weights import Weights, encode
from fog_learning.job.sections import JobFile
from fog_learning.training.backends.base_weights import encode_full_model
from fog_learning.training.backends.numpy import PlainBackend
from fog_learning.training.backends.torch import TorchBackend
from fog_learning.validation.job_reader import job_from

CUSTOM_MODEL = {"import": "support.odd_modules:BatchNormed"}
ALLOWED = ("support.odd_modules",)


def job_of(model: dict[str, Any], **more: Any) -> JobFile:
    return job_from(
        {"name": "j", "method": {"name": "fedavg"}, "model": model, "data": {"name": "digits"}, "seed": 3, **more}
    )


def served(server: Backend, trainers: Backend) -> list[bytes]:
    """All that a server makes in a round."""
    first = server.run("init", "s", {}, {})[0]["weights"]
    sent, total, updates = {"weights": trainers.decode(server.encode(first))}, None, {}
    for slot in range(2):
        update = trainers.run("train", "t", sent, {"slot": slot, "steps": 2})[0]["weights"]
        updates[f"add{slot}"] = add = server.decode(bytes(trainers.encode(update)))
        total = server.run("accumulate", "s", {"sum": total, "add": add, "like": first}, {"n": 3 + slot})[0]["sum"]
    mean = server.run("mean", "s", {"sum": total}, {})[0]["weights"]
    stepped = server.run(
        "server_opt",
        "s",
        {"weights": first, "mean": mean},
        {"kind": "adam", "lr": 0.1, "beta1": 0.9, "beta2": 0.9, "eps": 0.1},
    )[0]
    robust = server.run("combine", "s", {"like": first, **updates}, {"rule": "median", "byzantine": 0, "updates": 2})[0]
    return [bytes(server.encode(value)) for value in (first, mean, *stepped.values(), *robust.values())]


@pytest.mark.parametrize(
    ("model", "dtype"), [({"name": "cnn"}, "float32"), ({"name": "mlp"}, "float64"), (CUSTOM_MODEL, "float32")]
)
def test_a_round_has_the_same_bytes_with_and_without_torch(model: dict[str, Any], dtype: str, tmp_path: Path):
    heavy = TorchBackend(job_of(model, train={"dtype": dtype}), {"t": 0}, 2, allow_models=ALLOWED)
    (tmp_path / "w").write_bytes(encode_full_model(heavy.initial_arrays(), heavy.untrained_tensors))
    job = job_of({**model, "weights": "w"} if model is CUSTOM_MODEL else model, train={"dtype": dtype})
    light = PlainBackend(job, {}, 2, weights={"w": str(tmp_path / "w")})
    assert light.preflight() == heavy.preflight() == []
    assert light.layout == heavy.layout
    assert served(light, heavy) == served(heavy, heavy)


def test_a_custom_module_needs_a_matching_initial_weights_file(tmp_path: Path):
    assert "fogctl architectures init" in PlainBackend(job_of(CUSTOM_MODEL), {}, 2).preflight()[0]
    first = TorchBackend(job_of(CUSTOM_MODEL), {}, 2, allow_models=ALLOWED).initial_arrays()
    job, files = job_of({**CUSTOM_MODEL, "weights": "w"}), {"w": str(tmp_path / "w")}
    (tmp_path / "w").write_bytes(first.encode())
    assert not PlainBackend(job, {}, 2, weights=files).knows_model
    (tmp_path / "w").write_bytes(encode_full_model(first, ()))
    assert "another version" in TorchBackend(job, {"t": 0}, 2, weights=files, allow_models=ALLOWED).preflight()[0]


def test_bfloat16_is_accepted_as_initial_weights_and_refused_as_an_update(tmp_path: Path):
    first = TorchBackend(job_of({"name": "mlp"}), {}, 2).models.initial_weights()
    short = Weights({name: tensor.to(torch.bfloat16) for name, tensor in first.items()})
    (tmp_path / "w").write_bytes(encode(short))
    light = PlainBackend(job_of({"name": "mlp", "weights": "w"}), {}, 2, weights={"w": str(tmp_path / "w")})
    assert light.initial_arrays().encode() == encode(Weights({name: tensor.float() for name, tensor in short.items()}))
    with pytest.raises(OpError, match="is bfloat16"):
        light.run("vet", "s", {"add": light.decode(encode(short)), "like": light.initial_arrays()}, {})


def test_a_light_backend_can_later_be_assigned_tasks_that_need_torch():
    job = job_of({"name": "mlp"})
    light, heavy = PlainBackend(job, {}, 5), TorchBackend(job, {"t": 0}, 2)
    light.assign({"t": 0}, 2)
    assert served(light, light) == served(heavy, heavy)
    for backend in (light, heavy):
        backend.assign({"t": 0}, 3)
    assert light.count_rows(0) == heavy.count_rows(0)


def test_a_server_needs_no_data_until_it_evaluates():
    reasons: list[str] = []
    light = PlainBackend(job_of({"name": "mlp"}, data={"name": "mnist"}), {}, 2, on_unfit=reasons.append, env={})
    assert light.preflight() == []
    with pytest.raises(OpError, match="mnist") as raised:
        light.run("evaluate", "s", {"weights": light.initial_arrays()}, {})
    assert reasons == [str(raised.value)]


def test_a_mean_is_sent_without_a_copy():
    light = PlainBackend(job_of({"name": "mlp"}), {}, 2)
    mean = light.run("mean", "s", light.run("accumulate", "s", {"add": light.initial_arrays()}, {"n": 3})[0], {})[0][
        "weights"
    ]
    sent = light.decode(light.encode(mean))
    assert mean.frozen and all(np.shares_memory(mean[name], sent[name]) for name in mean)

"""Networks as people publish them train with `fcddt`, and get the weights that plain torch gives them."""

from __future__ import annotations

from functools import partial

import numpy as np
import pytest
import torch
from torch.nn.functional import cross_entropy

from fog_common.errors import ConfigError
from fog_learning.job.sections import Data, Evaluation, JobFile, Nodes, Train
from fog_learning.training.backends.torch import TorchBackend
from foglearn.cut_measurement import measure_cut_module
from support import public_networks
from support.inline import InlineRun

STEPS = 4
MODELS = {
    "own arguments": ("OwnArguments", {}, "digits", 10),
    "tied": ("Words", {"tied": True}, "last", 7),
    "tokens": ("Words", {"each": True}, "each", 7),
    "pixels": ("pixels", {}, "masks", 2),
    "shared": ("Shared", {}, "digits", 10),
    "unused": ("Unused", {}, "digits", 10),
    "squeezed": ("Unused", {"squeezes": True}, "digits", 10),
    "gpt": ("gpt", {}, "each", 7),
    "unet": ("UNet", {"n_channels": 1, "n_classes": 2}, "masks", 2),
    "vit": ("vit_tiny", {"num_classes": 10}, "digits", 10),
    "vit with DropPath": ("vit_tiny", {"num_classes": 10, "drop_path_rate": 0.3}, "digits", 10),
    "mobilenet": ("MobileNetV2", {"num_classes": 10, "dropout": 0.0}, "digits", 10),
    "without config": ("GPT", {}, "each", 7),
    "with a mapping as config": ("GPT", {"config": {"n_layer": 2}}, "each", 7),
}


@pytest.fixture(scope="module")
def paths(tmp_path_factory):
    rng, folder = np.random.default_rng(0), tmp_path_factory.mktemp("rows")
    text, images = rng.integers(0, 7, (60, 6)), rng.normal(size=(60, 1, 8, 8)).astype(np.float32)
    sets = {"last": (text[:, :-1], text[:, -1]), "each": (text[:, :-1], text[:, 1:])}
    for name, (x, y) in {**sets, "masks": (images, (images[:, 0] > 0).astype(int))}.items():
        np.savez(folder / f"{name}.npz", x=x, y=y)
    return {file.stem: str(file) for file in folder.iterdir()}


def backend_for(model, method, paths, slots=1, local=False, nodes=None, weights=None):
    factory, arguments, data, classes = MODELS[model]
    section = {"import": f"support.public_networks:{factory}", "arguments": arguments, "classes": classes}
    job = JobFile(
        "cut",
        {"name": "fcddt", "round_steps": STEPS // 2, "micro_batches": 3, **method},
        section | ({"input_shape": [1, 8, 8]} if local else {}) | ({"weights": "start"} if weights else {}),
        data=Data(data, scale="none", local=local) if data in paths else Data(data, train_limit=60, local=local),
        train=Train(rounds=2, batch_size=5, lr=0.05, momentum=0.9, weight_decay=0.1, dtype="float64"),
        evaluation=Evaluation("none"),
        nodes=nodes or Nodes(),
        seed=3,
    )
    fronts = {f"front-{slot}": slot for slot in range(slots)}
    options = {"allow_models": ("support.public_networks",), "weights": {"start": str(weights)}}
    return TorchBackend(job, fronts, slots, paths, device="cpu", threads=1, evaluates=True, **options)


def trained(backend):
    assert backend.preflight() == []
    run = InlineRun(backend.job, backend, backend.roster_size)
    run.run()
    return run.weights()


def trained_by_torch(model, backend, start=None):
    factory, arguments, _, classes = MODELS[model]
    torch.manual_seed(3)
    arguments = arguments | ({"classes": classes} if factory in ("Words", "pixels") else {})
    module = getattr(public_networks, factory)(**arguments).double()
    module.load_state_dict(start or {}, strict=False)
    optimiser = torch.optim.SGD(module.parameters(), lr=0.05, momentum=0.9, weight_decay=0.1)
    for step in range(STEPS):
        batches = [backend.batches.batch_at(slot, step) for slot in range(backend.roster_size)]
        x, y = (torch.cat(column) for column in zip(*batches, strict=True))
        optimiser.zero_grad()
        cross_entropy(module(x.long())[0].transpose(1, 2) if factory == "gpt" else module(x), y).backward()
        optimiser.step()
    return module.state_dict()


def largest_difference(weights, expected):
    assert list(weights) == list(expected)
    return max(float((weights[name].double() - expected[name].double()).abs().max()) for name in expected)


@pytest.mark.parametrize(
    ("model", "method", "slots"),
    [
        ("own arguments", {"cut": 1}, 1),
        ("own arguments", {"cut": [1]}, 2),
        ("tied", {"cut": "gru"}, 2),
        ("tied", {"cut": [1, 2]}, 2),
        ("tied", {"cut": 1, "u_shaped": True}, 2),
        ("tokens", {"cut": "gru"}, 2),
        ("pixels", {"cut": 1}, 2),
        ("unused", {"cut": 1}, 2),
        ("unused", {"cut": [1, 2]}, 1),
        ("gpt", {"cut": [2, 4]}, 1),
        ("gpt", {"cut": [1, 3, 6]}, 2),
        ("gpt", {"cut": [2, 4], "u_shaped": True}, 2),
        ("shared", {"cut": [1, 3, 4]}, 2),
        ("shared", {"cut": [2, 3, 4]}, 2),
        ("shared", {"cut": [1, 3], "u_shaped": True, "tail": 2}, 2),
        ("vit", {"cut": ["blocks.0", "blocks.2"]}, 2),
        ("unet", {"cut": ["inc.0", "down2"]}, 2),
        ("unet", {"cut": ["inc", "down2", "up1"]}, 1),
        ("mobilenet", {"cut": ["features.0", "features.2", "features.3"]}, 1),
    ],
)
def test_the_weights_and_statistics_equal_those_of_plain_torch(model, method, slots, paths):
    backend = backend_for(model, method, paths, slots)
    assert largest_difference(trained(backend), trained_by_torch(model, backend)) < 1e-12
    assert not backend.warnings


@pytest.mark.parametrize("name", ["table.weight", "scores.weight"])
def test_a_file_may_hold_a_tied_weight_under_either_name(name, paths, tmp_path):
    from safetensors.torch import save_file

    start = {name: torch.linspace(-1, 1, 7 * 12, dtype=torch.float64).reshape(7, 12)}
    save_file(start, tmp_path / "start.safetensors")
    backend = backend_for("tied", {"cut": [1, 2]}, paths, weights=tmp_path / "start.safetensors")
    assert largest_difference(trained(backend), trained_by_torch("tied", backend, start)) < 1e-12


def test_drop_path_keeps_the_rows_apart(paths):
    backend = backend_for("vit with DropPath", {"cut": ["blocks.1", "blocks.2"]}, paths, 2)
    assert all(tensor.isfinite().all() for tensor in trained(backend).values())
    assert backend.models.mixing_layer == ""


@pytest.mark.parametrize(
    ("model", "method", "options", "problem"),
    [
        ("without config", {}, {}, "name a function of your module that takes plain values"),
        ("squeezed", {"cut": 1}, {}, "forward fails for a batch of one example; give each squeeze() its axis"),
        ("with a mapping as config", {}, {}, "name a function of your module that takes plain values"),
        ("tied", {"cut": 1, "backward": "frozen_front"}, {}, "table.weight is used on both sides, and a frozen front"),
        ("shared", {"cut": 2, "sync_every": 2}, {}, "the nearest cut that works is between embed and step"),
        (
            "shared",
            {"cut": 1, "sync_every": 2, "u_shaped": True, "tail": 3},
            {},
            "the nearest cut that works is between norms.1 and norms.2",
        ),
        ("unet", {"cut": [1, 3]}, {"slots": 2}, "inc.1 mixes the rows of a batch, as BatchNorm does"),
        ("unet", {"cut": 1}, {"slots": 2}, "cut before it, as with cut: inc.0, use GroupNorm, or accept inexact"),
        ("unet", {"cut": 1}, {"local": True}, "set nodes.count: 1"),
    ],
)
def test_a_refusal_says_what_to_change(model, method, options, problem, paths):
    (text,) = backend_for(model, method, paths, **options).preflight()
    assert problem in text


def test_batch_norm_is_accepted_in_a_front_that_stays_alone(paths):
    assert backend_for("unet", {"cut": 1}, paths, local=True, nodes=Nodes(count=1)).preflight() == []


def test_a_plan_refuses_batch_norm_if_the_fleet_would_give_the_job_several_fronts():
    model = {"import": "support.public_networks:MobileNetV2", "arguments": {"num_classes": 10}}
    spec = {"name": "cut", "method": {"name": "fcddt", "cut": 1}, "model": model, "data": {"name": "digits"}}
    measure = partial(measure_cut_module, spec, ["support.public_networks"])
    assert [block.mixing for block in measure(lambda: 1)] == ["features.0.1", ""]
    with pytest.raises(ConfigError, match=r"features\.0\.1 mixes the rows"):
        measure(lambda: 2)


@pytest.mark.parametrize(
    ("model", "cut", "task"), [("gpt", [2, 4, 6], "stage-1"), ("gpt", [2, 4], "trunk"), ("unet", [1, 3], "stage")]
)
def test_tied_weights_and_statistics_stay_exact_after_a_restart(model, cut, task, paths):
    backend, restarts = backend_for(model, {"cut": cut}, paths), []

    def restart_once(run, name, label):
        if (name, label) == ("trunk", 1) and not restarts:
            restarts.append(task)
            run.rejoin(task)

    run = InlineRun(backend.job, backend, 1, restart_once)
    run.run()
    assert restarts
    assert largest_difference(run.weights(), trained_by_torch(model, backend)) < 1e-12

"""The root of a chain measures and tries a module that it never builds whole."""

from __future__ import annotations

import pytest
import torch
from safetensors.torch import save_file
from torch import nn

from fog_learning.models import build
from fog_learning.training.backends.torch import TorchBackend
from fog_learning.validation.job_reader import job_from

WIDTH = 256


class Stack(nn.Module):
    def __init__(self, leaks=False):
        super().__init__()
        self.first, self.last = nn.Linear(64, WIDTH), nn.Linear(WIDTH, 10)
        self.layers = nn.ModuleList(nn.Linear(WIDTH, WIDTH) for _ in range(4))
        if leaks:  # a block reads the weights of another, which no outline shows
            self.layers[3].register_forward_hook(lambda _, inputs, output: output @ self.layers[0].weight)

    def forward(self, x):
        x = self.first(x.flatten(1))
        for layer in self.layers:
            x = layer(x).tanh()
        return self.last(x)


def root_of(files=None, **model):
    job = {
        "name": "stack",
        "method": {"name": "fcddt", "cut": [1, 3]},
        "model": {"import": f"{__name__}:Stack", **model},
        "data": {"name": "digits"},
    }
    return TorchBackend(job_from(job), {}, 1, weights=files, allow_models=[__name__], device="cpu")


def test_the_blocks_are_measured_with_the_values_of_one_large_layer(monkeypatch):
    materialise, made = build.DeferredInit.materialise, []

    def counting(deferred, tensors=None):
        made.append(sum(each.memory() is not None for each in deferred._by_address.values()) if tensors is None else 0)
        materialise(deferred, tensors)

    monkeypatch.setattr(build.DeferredInit, "materialise", counting)
    monkeypatch.setattr("fog_learning.training.backends.models.build_module", None)
    root = root_of()
    assert root.preflight() == []
    assert max(made) == 1
    assert [(block.parameters, block.flops) for block in root.blocks[1:5]] == [(WIDTH * (WIDTH + 1), 2 * WIDTH**2)] * 4


def test_a_wrong_cut_is_still_refused():
    (problem,) = root_of(arguments={"leaks": True}).preflight()
    assert "cannot be cut between layers.1 and layers.2" in problem


@pytest.mark.parametrize(("name", "is_refused"), [("last.bias", False), ("lost.bias", True)])
def test_a_tensor_of_model_weights_that_no_part_has_is_refused(tmp_path, name, is_refused):
    save_file({name: torch.zeros(10)}, tmp_path / "start")
    root = root_of({"start": str(tmp_path / "start")}, weights="start")
    assert [f"holds {name!r}" in problem for problem in root.preflight()] == [True] * is_refused

"""The module that a job names for its Flower app gets the app's arrays, by name or by order."""

from __future__ import annotations

import sys

import numpy as np
import pytest
import torch

from fog_common.errors import ConfigError
from fog_learning.training.flower.module import FlowerModule

SOURCE = """
import torch
from torch import nn

def deep():
    return nn.Sequential(*(nn.Linear(2, 2) for _ in range(6)))

def normed():
    return nn.Sequential(nn.Linear(2, 2), nn.BatchNorm1d(2))

def example():
    return torch.ones(3, 2)
"""


@pytest.fixture
def named(tmp_path, monkeypatch):
    (tmp_path / "flower_task.py").write_text(SOURCE)
    monkeypatch.syspath_prepend(tmp_path)
    yield lambda name, example=(1, 2): FlowerModule(
        {"module": f"flower_task:{name}", "example_input": example}, str(tmp_path)
    )
    sys.modules.pop("flower_task", None)


def numbered(arrays):
    return {str(index): array.detach().numpy() for index, array in enumerate(arrays)}


def test_arrays_without_names_go_by_order_also_beyond_the_tenth(named):
    trained = named("deep").build()
    served = named("deep").with_weights(numbered(trained.state_dict().values()))
    assert torch.equal(served(torch.ones(1, 2)), trained(torch.ones(1, 2)))


def test_arrays_with_names_go_by_name(named):
    state = {name: array.numpy() + 1 for name, array in reversed(named("normed").build().state_dict().items())}
    served = named("normed").with_weights(state)
    assert all(np.array_equal(array, state[name]) for name, array in served.state_dict().items())


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        (lambda net: numbered(net.parameters()), "does not share its 1.running_mean"),
        (lambda net: numbered([*net.parameters()][:3]), "it has 7 arrays, and the app shares 3"),
        (lambda net: numbered(reversed(net.state_dict().values())), "its 0.weight has the shape"),
        (lambda net: {"fc.weight": np.zeros((2, 2))}, "the app shares fc.weight, which it does not have"),
    ],
)
def test_arrays_of_a_different_model_are_refused(named, change, reason):
    with pytest.raises(ConfigError, match=reason):
        named("normed").with_weights(change(named("normed").build()))


def test_the_example_is_a_shape_or_a_function_of_the_project(named):
    assert named("deep", [4, 2]).example_input().shape == (4, 2)
    assert named("deep", "flower_task:example").example_input().shape == (3, 2)
    with pytest.raises(ConfigError, match="a module in the project folder"):
        named("deep", "os:getcwd")
    with pytest.raises(ConfigError, match="the shape of a batch"):
        named("deep", None)

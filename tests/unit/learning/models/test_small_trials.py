"""A module is tried without holding its weights, activations or gradients."""

from __future__ import annotations

import pytest
import torch
from torch import nn

from fog_learning.models.small_trials import gradient_digests, share_large_weights


def test_a_stack_of_layers_takes_the_memory_of_one():
    module = nn.Sequential(*(nn.Linear(256, 256) for _ in range(4)))
    share_large_weights(module)
    assert len({layer.weight.data_ptr() for layer in module}) == 1
    assert len({layer.bias.data_ptr() for layer in module}) == 4


@pytest.mark.parametrize("held_bytes", [1, 5000, 1 << 30])
def test_gradients_are_the_same_however_little_is_held(held_bytes):
    layers = nn.Linear(8, 256), nn.BatchNorm1d(256), nn.ReLU(inplace=True), nn.Dropout(), nn.Linear(256, 256)
    module, x, passes = nn.Sequential(*layers), torch.randn(3, 8), []

    def loss():
        passes.append(torch.manual_seed(0))
        return module(x).square().sum()

    weights = dict(module.named_parameters())
    digests = gradient_digests(loss, weights, held_bytes)
    assert (len(passes) == 1) == (held_bytes == 1 << 30)
    assert all(weight.grad is None for weight in weights.values())
    expected = dict(zip(weights, torch.autograd.grad(loss(), list(weights.values())), strict=True))
    expected["4.weight"] = expected["4.weight"] @ torch.arange(256).cos()
    torch.testing.assert_close(digests, expected)


def test_a_saved_tensor_that_forward_overwrites_is_an_error():
    weight = nn.Parameter(torch.ones(2))
    with pytest.raises(RuntimeError, match="inplace operation"):
        gradient_digests(lambda: weight.exp().add_(1).sum(), {"weight": weight}, 1)

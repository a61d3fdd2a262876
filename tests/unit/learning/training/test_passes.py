"""The passes of a segment against torch's own, on the module as it was built."""

from __future__ import annotations

import pytest
import torch
from torch import nn

from fog_learning.job.sections import JobFile
from fog_learning.training.backends.torch import TorchBackend
from fog_learning.training.segments import backward, forward


@pytest.mark.parametrize("halve", [False, True])
@pytest.mark.parametrize(("rows", "norm", "channels_last"), [(1, False, False), (40, False, True), (40, True, False)])
def test_values_and_gradients_are_those_of_the_module(rows: int, norm: bool, channels_last: bool, halve: bool) -> None:
    torch.manual_seed(0)
    block = nn.Sequential(
        nn.Conv2d(3, 8, 3, padding=1), nn.GroupNorm(2, 8) if norm else nn.Identity(), nn.ReLU(), nn.MaxPool2d(2)
    )
    module = nn.Sequential(block, nn.Sequential(nn.Conv2d(8, 4, 3, 2, 1), nn.Flatten(), nn.Linear(16, 5)))
    parameters, x, gradient = (
        dict(module.named_parameters()),
        torch.randn(rows, 3, 8, 8, requires_grad=True),
        torch.randn(rows, 5),
    )
    graph = forward(TorchBackend(JobFile("passes", {"name": "fcddt"}, {"name": "cnn"}), {}, 1), module, parameters, x)
    assert graph.layers[0][0].is_contiguous(memory_format=torch.channels_last) == channels_last
    graph.inputs_by_slot = {0: x}
    inlets, rest = backward(graph, graph.output, gradient, halve)
    assert bool(rest.pending) == halve
    weights, output = rest.compute(), module(x)
    (output * gradient).sum().backward()
    pairs = [
        (graph.output, output),
        (inlets[0], x.grad),
        *((weights[name], parameter.grad) for name, parameter in parameters.items()),
    ]
    assert all(theirs is not None and torch.allclose(ours, theirs, atol=1e-4) for ours, theirs in pairs)
    assert all(part.is_contiguous() for part in weights.values())

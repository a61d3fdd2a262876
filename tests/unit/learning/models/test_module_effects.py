"""An outline finds the layers that mix rows, and what `forward` writes, without the module's real weights."""

from __future__ import annotations

import copy
from itertools import pairwise

import pytest
import torch
from torch import nn
from torch.func import functional_call
from torch.nn import functional as F

from fog_common.errors import ConfigError
from fog_learning.models.module_blocks import nested_blocks
from fog_learning.models.module_cuts import CutTrial, cut_problem
from fog_learning.models.module_effects import tensor_aliases
from fog_learning.models.module_outline import outline_module
from fog_learning.models.module_segment import Segment

WIDTH = 4


class Layer(nn.Linear):
    """Applies `step(self, x)` to its output, and has a stored buffer and another."""

    def __init__(self, step):
        super().__init__(WIDTH, WIDTH)
        self.step = step
        self.register_buffer("centre", torch.zeros(WIDTH))
        self.register_buffer("cache", torch.zeros(WIDTH), persistent=False)

    def forward(self, x):
        return self.step(self, super().forward(x))


class Net(nn.Module):
    """Applies `step(self, x)` between the blocks `b` and `c`."""

    def __init__(self, b=None, step=lambda net, x: x, **children):
        super().__init__()
        self.a, self.b, self.c = nn.Linear(WIDTH, WIDTH), b or nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, WIDTH)
        self.step = step
        self.register_buffer("centre", torch.zeros(WIDTH))
        for name, child in children.items():
            self.add_module(name, child)

    def forward(self, x):
        return self.c(self.step(self, self.b(self.a(x).tanh())))


def outline_of(module, zeroed=True):
    if zeroed:  # as the large weights of a node that does not run them
        for parameter in module.parameters():
            parameter.data.zero_()
    return outline_module(module, (WIDTH,), nested_blocks(module))


def in_training(function):
    return lambda layer, x: function(x) if layer.training else x


def assign_centre(layer, x):
    if layer.training:
        layer.centre = 0.9 * layer.centre + 0.1 * x.detach().mean(0)
    return x - layer.centre


def assign_centre_last(layer, x):
    if layer.training:
        layer.centre = x.mean(0)
    return x


def assign_centre_data(layer, x):
    if layer.training:
        layer.centre.data = 0.9 * layer.centre + 0.1 * x.detach().mean(0)
    return x - layer.centre


def count_steps(layer, x):
    if layer.training:
        layer.centre += 1
    return x * layer.centre


class Checking(nn.Linear):
    def forward(self, x):
        assert not x.isnan().any()
        return super().forward(x)


@pytest.mark.parametrize(
    ("make", "layer"),
    [
        (lambda: Net(nn.Sequential(nn.BatchNorm1d(WIDTH))), "b.0"),
        (lambda: Net(nn.Sequential(nn.BatchNorm1d(WIDTH, track_running_stats=False))), "b.0"),
        (lambda: Net(Layer(in_training(lambda x: F.batch_norm(x, None, None, training=True)))), "b"),
        (lambda: Net(Layer(in_training(lambda x: x - x.mean(0)))), "b"),
        (lambda: Net(Layer(in_training(lambda x: x + x[torch.randperm(len(x))]))), "b"),
        (lambda: Net(Layer(assign_centre)), "b"),
        (lambda: Net(step=in_training(lambda x: x - x.mean(0))), "b"),
        (lambda: Net(step=in_training(lambda x: x / (1 + x.abs().max()))), "b"),
        (lambda: Net(Checking(WIDTH, WIDTH), in_training(lambda x: x - x.mean(0))), "b"),
        (lambda: Net(step=assign_centre), "centre"),
        (lambda: Net(step=lambda net, x: net.norm(x), norm=nn.BatchNorm1d(WIDTH, affine=False)), "norm"),
        (lambda: Net(nn.Sequential(nn.LayerNorm(WIDTH), nn.Dropout())), ""),
        (lambda: Net(nn.Sequential(nn.BatchNorm1d(WIDTH))).apply(stay_evaluating), ""),
        (lambda: Net(step=lambda net, x: x / x.norm(dim=1, keepdim=True)), ""),
        (lambda: Net(step=lambda net, x: x.t().reshape(-1).exp().reshape(WIDTH, -1).t()), ""),
    ],
)
def test_the_layer_that_mixes_rows_is_named_for_its_block_only(make, layer):
    module = make()
    outline = outline_of(module)
    assert outline.mixing == ("", layer, "")
    assert not any(tensor.isnan().any() for tensor in module.state_dict().values())


def stay_evaluating(layer):
    if isinstance(layer, nn.BatchNorm1d):
        layer.eval().train = lambda mode: layer


def test_rows_that_mix_right_behind_an_embedding_are_found():
    first = nn.Sequential(nn.Embedding(3, WIDTH), Layer(in_training(lambda x: x - x.mean(0))))
    module = nn.Sequential(first, nn.Linear(WIDTH, 2))
    module.register_forward_pre_hook(lambda _, inputs: inputs[0].long())
    assert outline_of(module).mixing == ("0", "")


def test_the_trial_refuses_mixing_that_weights_of_zero_have_hidden():
    module = Net(Layer(in_training(lambda x: x / x.abs().max())))
    with pytest.raises(ConfigError, match="depends on the other examples of the batch"):
        CutTrial(module, outline_of(copy.deepcopy(module)))


def run_in_parts(module, outline, cuts, x):
    """Take a training pass in which each part has a module of its own. Return the output and the parts' tensors."""
    state = {}
    for first, last in pairwise((0, *cuts, len(outline.blocks))):
        segment = Segment(copy.deepcopy(module), outline, first, last)
        tensors = {name: tensor.clone() for name, tensor in segment.state_dict().items()}
        x = functional_call(segment, tensors, (x,))
        state |= tensors
    return x, state


@pytest.mark.parametrize("cuts", [(1,), (2,), (1, 2)])
@pytest.mark.parametrize(
    "make",
    [
        *(lambda step=step: Net(Layer(step)) for step in (assign_centre, assign_centre_last, count_steps)),
        lambda: Net(Layer(assign_centre_data)),
        *(lambda step=step: Net(step=step) for step in (assign_centre, assign_centre_last, count_steps)),
        lambda: Net(step=assign_centre_data),
        lambda: Net(step=lambda net, x: net.norm(x), norm=nn.BatchNorm1d(WIDTH, affine=False)),
    ],
)
def test_what_forward_assigns_to_a_buffer_is_kept(make, cuts):
    module, x = make(), torch.randn(5, WIDTH)
    outline = outline_of(module, zeroed=False)
    assert not any(cut_problem(outline, cut) for cut in cuts)
    output, state = run_in_parts(module, outline, cuts, x)
    assert torch.equal(output, module(x))
    assert outline.statistics
    for name in outline.statistics:
        assert torch.equal(state[name], module.state_dict()[name])
        assert not state[name].requires_grad


def writing(write):
    def step(layer, x):
        write(layer, x.detach())
        return x

    return step


def with_shared_memory():
    module = Net()
    module.c.weight.data = module.a.weight.data
    return module


@pytest.mark.parametrize(
    ("write", "problem"),
    [
        (lambda layer, x: setattr(layer.weight, "data", layer.weight.renorm(2, 0, 0.5)), "changes the weight b.weight"),
        (lambda layer, x: layer.weight.data.clamp_(-1, 1), "changes the weight b.weight"),
        (lambda layer, x: layer.weight.data[1:].clamp_(-1, 1), "changes the weight b.weight"),
        (lambda layer, x: setattr(layer, "bias", nn.Parameter(x[0].clone())), "changes the weight b.bias"),
        (lambda layer, x: setattr(layer, "centre", x), "changes the shape or dtype of b.centre"),
        (lambda layer, x: setattr(layer, "cache", x.mean(0)), "keeps values of its batch in b.cache"),
        (lambda layer, x: layer.register_buffer("late", x[0]), "creates or removes b.late"),
    ],
)
def test_a_write_that_would_be_lost_is_refused(write, problem):
    with pytest.raises(ConfigError, match=f"the module cannot be cut: forward {problem}; "):
        outline_of(Net(Layer(writing(write))))


def test_a_cache_that_does_not_follow_the_examples_is_no_statistic():
    outline = outline_of(Net(Layer(writing(lambda layer, x: setattr(layer, "cache", torch.ones(2 * WIDTH))))))
    assert not outline.statistics
    assert not any(outline.mixing)


def test_a_tensor_with_several_names_is_known_by_its_first_and_reaches_every_use():
    dense = nn.Linear(WIDTH, WIDTH)
    module = Net(nn.Sequential(dense, nn.Tanh(), dense), lambda net, x: net.a(x))
    module.c.weight = module.a.weight
    assert tensor_aliases(module) == {"b.2.weight": "b.0.weight", "b.2.bias": "b.0.bias", "c.weight": "a.weight"}
    outline = outline_of(module, zeroed=False)
    segment, x = Segment(copy.deepcopy(module), outline, 1, 3), torch.randn(5, WIDTH)
    assert set(segment.state_dict()) == outline.tensor_names(1, 3) == dict(module.named_parameters()).keys()
    for parameter in module.parameters():
        parameter.data += 1
    assert torch.equal(functional_call(segment, dict(module.named_parameters()), module.a(x).tanh()), module(x))


def test_two_weights_in_one_memory_are_refused():
    with pytest.raises(ConfigError, match=r"c.weight lies in the memory of another weight; tie them as in"):
        tensor_aliases(with_shared_memory())

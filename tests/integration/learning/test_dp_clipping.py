"""Removing one row never moves a step of DP-SGD by more than `clip`, or the module is refused."""

import copy
import random
from collections import Counter
from functools import partial

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy, linear
from torch.utils.data import DataLoader, TensorDataset, default_collate

import foglearn
from fog_common.errors import ConfigError
from fog_learning.privacy.noise import DpSgdMechanism
from fog_learning.training.dp import sgd
from fog_learning.training.dp.row_norms import KNOWN_LAYERS

ROWS = WIDTH = 6
"""Equal, so that a layer which takes the batch for another dimension does not fail."""
TOKENS, CLIP, KEY = 9, 0.05, "07" * 32


class Step(nn.Module):
    """A linear layer with a forward pass of its own."""

    def __init__(self, forward, **buffers):
        super().__init__()
        self.layer, self.how, self.mean, self.seen, self.helper = nn.Linear(WIDTH, WIDTH), forward, 0.0, [], Helper()
        for name, persistent in buffers.items():
            self.register_buffer(name, torch.zeros(WIDTH), persistent)

    def forward(self, x):
        return self.how(self, x)


class Helper:
    mean = 0.0


def sorting(step, x):
    order = x.sum(1).argsort()
    return step.layer(x[order])[order.argsort()]


def running_mean(owner, x):
    owner.mean = 0.5 * owner.mean + 5 * x.detach().mean(0)
    return x - owner.mean


def remembering(step, x, after=0):
    step.seen.append(x.detach().sum(0))
    return step.layer(x + 5 * sum(step.seen[after:]))


def replacing_a_buffer(step, x):
    step.total = step.total + x.detach().sum(0)
    return step.layer(x + 5 * step.total)


def writing(tensor, step, x):
    tensor.data.add_(x.detach().mean(0))
    return step.layer(x)


def zero_start(layer):
    nn.init.zeros_(layer.weight)
    return layer


def frozen(layer):
    return layer.requires_grad_(False)


def tied():
    first, second = nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, WIDTH)
    second.weight = first.weight
    return nn.Sequential(first, nn.Tanh(), second)


def hooked(add_hook):
    add_hook(layer := nn.Linear(WIDTH, WIDTH))
    return layer


def shaped(shape, *layers):
    return nn.Sequential(nn.Unflatten(1, shape), *layers, nn.Flatten(), nn.LazyLinear(WIDTH))


def lazy_built(module):
    """Turns each lazy layer into a plain one."""
    module.eval()(torch.zeros(ROWS, WIDTH))
    return module.train()


PLAIN = [
    *(kind for kind in KNOWN_LAYERS if kind.__module__.endswith("activation") and "Softmax" not in kind.__name__),
    lambda: nn.Linear(WIDTH, WIDTH),
    lambda: nn.Linear(WIDTH, WIDTH, bias=False),
    lambda: zero_start(nn.Linear(WIDTH, WIDTH)),
    lambda: frozen(nn.Linear(WIDTH, WIDTH)),
    lambda: nn.LayerNorm(WIDTH),
    lambda: zero_start(nn.LayerNorm(WIDTH)),
    lambda: nn.GroupNorm(2, WIDTH),
    lambda: nn.LogSoftmax(-1),
    lambda: nn.Softmax(1),
    lambda: shaped((2, 3), nn.Conv1d(2, 4, 2, padding=2, dilation=2, groups=2), nn.MaxPool1d(2)),
    lambda: shaped((1, 6), nn.Conv1d(1, 2, 3, stride=2), nn.AvgPool1d(1), nn.AdaptiveAvgPool1d(2)),
    lambda: shaped(
        (1, 2, 3), nn.Conv2d(1, 2, 2, stride=(1, 2), padding=1), nn.GroupNorm(1, 2), nn.MaxPool2d(1), nn.AvgPool2d(2)
    ),
    lambda: shaped((2, 1, 3), nn.Conv2d(2, 2, (1, 2), groups=2), nn.LayerNorm((1, 2)), nn.AdaptiveAvgPool2d((1, 2))),
]
ODD = [
    tied,
    lambda: nn.Sequential(*[nn.Linear(WIDTH, WIDTH), nn.Tanh()] * 2),
    lambda: nn.ReLU(inplace=True),
    lambda: nn.Softmax(0),
    lambda: nn.Softmax(-2),
    lambda: nn.LayerNorm(WIDTH, bias=False),
    lambda: nn.BatchNorm1d(WIDTH),
    lambda: nn.BatchNorm1d(WIDTH, track_running_stats=False),
    lambda: shaped((2, 3), nn.Linear(3, 3)),
    lambda: shaped((1, 2, 3), nn.Linear(3, 3)),
    lambda: shaped((1, 6), nn.Conv1d(1, 1, 5, padding=2, padding_mode="reflect")),
    lambda: shaped((2, 1, 3), nn.Conv2d(2, 2, 1).to(memory_format=torch.channels_last), nn.Conv2d(2, 2, (1, 2))),
    lambda: nn.utils.parametrizations.weight_norm(nn.Linear(WIDTH, WIDTH)),
    lambda: nn.utils.parametrizations.spectral_norm(nn.Linear(WIDTH, WIDTH)),
    lambda: hooked(lambda layer: layer.register_forward_hook(lambda layer, inputs, y: y + 5 * y.mean(0))),
    lambda: hooked(lambda layer: layer.weight.register_hook(lambda gradient: 10 * gradient.sign())),
    lambda: hooked(lambda layer: setattr(layer, "forward", lambda x: x.flip(0))),
    lambda: Step(sorting),
    lambda: Step(lambda step, x: linear(step.layer(x), step.layer.weight)),
    lambda: Step(lambda step, x: step.layer(x - x.mean(0))),
    lambda: Step(lambda step, x: step.layer(x) if len(x) < 4 else 9 * step.layer(x.flip(0))),
    lambda: Step(lambda step, x: step.layer(running_mean(step, x))),
    lambda: Step(lambda step, x: step.layer(running_mean(step.helper, x))),
    lambda: Step(remembering),
    lambda: Step(lambda step, x: remembering(step, x, after=2)),
    lambda: Step(lambda step, x: vars(step).update(attention=x.softmax(1)) or step.layer(x)),
    *[lambda: torch.jit.script(nn.Linear(WIDTH, WIDTH))] * hasattr(torch.jit, "script"),  # torch 2.16 has none
    lambda: Step(replacing_a_buffer, total=False),
    lambda: Step(replacing_a_buffer, total=True),
    lambda: Step(lambda step, x: writing(step.total, step, x), total=False),
    lambda: Step(lambda step, x: writing(step.layer.bias, step, x)),
]
EMBEDDINGS = [{}, {}, {}, {"padding_idx": 0}, {"sparse": True}, {"scale_grad_by_freq": True}, {"max_norm": 0.5}]


def random_module(seed):
    """Half of the modules have one odd layer, and all of those come up in turn."""
    rng = random.Random(seed)
    torch.manual_seed(seed)
    kinds = [*rng.choices(PLAIN, k=rng.randint(1, 3)), *([ODD[seed // 2 % len(ODD)]] if seed % 2 else [])]
    rng.shuffle(kinds)
    layers = [lazy_built(layer) if isinstance(layer := kind(), nn.Sequential) else layer for kind in kinds]
    if rng.random() < 0.5:
        x, first = 3 * torch.randn(ROWS, WIDTH), [nn.Linear(WIDTH, WIDTH)]
    else:
        x, first = (
            torch.randint(TOKENS, (ROWS, 3)),
            [nn.Embedding(TOKENS, 2, **({} if seed % 2 else rng.choice(EMBEDDINGS))), nn.Flatten()],
        )
    return (
        nn.Sequential(*first, *layers, nn.Linear(WIDTH, 3)).double(),
        x if x.dtype == torch.int64 else x.double(),
        torch.randint(3, (ROWS,)),
    )


def flat(tensors):
    return torch.cat([torch.as_tensor(each).detach().flatten() for each in tensors])


def outcome(model, x, y):
    """Train a few steps, so that zero starts are left behind; then compare a step on all rows with those that lack one."""
    batches = []

    def steps(rows, mechanism):
        def losses(batch):
            batches.append(len(batch))
            return cross_entropy(model(x[rows[batch]]), y[rows[batch]], reduction="none")

        return sgd.noisy_gradients(model, losses, len(rows), mechanism, separable=True)

    def total(rows):
        return flat(next(steps(rows, DpSgdMechanism(0.0, 1.0, 1, CLIP, KEY)))) * len(rows)

    rows = np.arange(ROWS)
    try:
        for gradients in steps(rows, DpSgdMechanism(1.0, 1.0, 2, 1.0, KEY)):
            for parameter, gradient in zip(
                (each for each in model.parameters() if each.requires_grad), gradients, strict=True
            ):
                parameter.data -= gradient
        state, full = copy.deepcopy(model.state_dict()), total(rows)
        moves = [float((full - total(np.delete(rows, row))).norm()) for row in (0, 3, ROWS - 1)]
    except ConfigError:
        return "refused"
    assert 0 < max(moves) <= CLIP * (1 + 1e-4)
    torch.testing.assert_close(model.state_dict(), state, rtol=0, atol=0)
    return "row by row" if 1 in batches else "in one pass"


@pytest.mark.filterwarnings("ignore:.*torch.jit.script")
def test_no_row_moves_a_step_by_more_than_clip_unless_the_module_is_refused():
    outcomes = Counter()
    for seed in range(2 * len(ODD)):
        model, x, y = random_module(seed)
        try:
            outcomes[found := outcome(model, x, y)] += 1
            if seed % 2 == 0 and isinstance(model[0], nn.Linear):
                assert found == "in one pass"
        except AssertionError as error:
            raise AssertionError(f"seed {seed}: {model}") from error
    assert outcomes["in one pass"] >= 15 and outcomes["row by row"] >= 15 and outcomes["refused"] <= 15, outcomes


@pytest.mark.parametrize("layer", [nn.Conv1d(ROWS, ROWS, 1), nn.LayerNorm((ROWS, WIDTH))])
def test_a_layer_that_would_take_the_rows_for_channels_never_gets_a_batch(layer):
    model, x = nn.Sequential(nn.Linear(WIDTH, WIDTH), layer), torch.randn(ROWS, WIDTH)
    with pytest.raises(RuntimeError, match=r"got (input of size ?\[1, 6\]|1 channels)"):
        next(
            sgd.noisy_gradients(
                model, lambda rows: model(x[rows]).sum(1), ROWS, DpSgdMechanism(0.0, 1.0, 1, CLIP, KEY), separable=True
            )
        )


def test_a_module_whose_buffer_a_row_has_changed_stays_refused():
    def scale_once(step, x):
        if not step.total.any():
            step.total.copy_(x[0])
        return step.layer(x / step.total)

    model, x = Step(scale_once, total=False), torch.randn(ROWS, WIDTH)
    for _ in range(2):
        with pytest.raises(ConfigError, match="the forward pass changes total"):
            next(
                sgd.noisy_gradients(
                    model, lambda rows: model(x[rows]).sum(1), ROWS, DpSgdMechanism(0.0, 1.0, 1, CLIP, KEY)
                )
            )


class LateMemory:
    """A loss that depends on earlier rows only from the third on, so that comparing two rows does not show it."""

    def __init__(self):
        self.seen = []

    def __call__(self, outputs, targets):
        self.seen.append(float(targets))
        return (outputs * (targets + 9 * sum(self.seen[2:]))).sum()


def late_closure():
    seen = ()

    def loss(outputs, targets):
        nonlocal seen
        seen = (*seen, float(targets))
        return (outputs * (targets + 9 * sum(seen[2:]))).sum()

    return loss


def lazy_projection(step, x):
    step.projection = getattr(step, "projection", torch.randn(WIDTH, WIDTH))
    return step.layer(x @ step.projection)


def warming_up(step, x):
    step.mean += 1
    return step.layer(x) * min(1, step.mean / 10)


@pytest.mark.parametrize(
    "forward", [lazy_projection, warming_up, lambda step, x: step.layer(running_mean(step.helper, x))]
)
def test_a_module_that_depends_on_earlier_rows_is_refused(forward):
    model, x = Step(forward), torch.randn(ROWS, WIDTH)
    with pytest.raises(ConfigError, match=r"depends on what earlier rows have left in (the model|helper)"):
        next(
            sgd.noisy_gradients(model, lambda rows: model(x[rows]).sum(1), ROWS, DpSgdMechanism(0.0, 1.0, 1, CLIP, KEY))
        )


def test_a_module_with_dropout_that_only_stores_values_trains():
    def forward(step, x):
        step.attention = nn.functional.dropout(x).softmax(1)
        return step.layer(step.attention)

    model, x = Step(forward), torch.randn(ROWS, WIDTH)
    model.register_buffer("column", torch.ones(4, 4)[:1, 0])
    assert flat(
        next(
            sgd.noisy_gradients(model, lambda rows: model(x[rows]).sum(1), ROWS, DpSgdMechanism(0.0, 1.0, 1, CLIP, KEY))
        )
    ).any()


def mixing(items):
    x, y = default_collate(items)
    return x + 5 * x.mean(0), y


@pytest.mark.filterwarnings("ignore:Using a target size")
@pytest.mark.parametrize("case", ["penalty", "broadcast", "object", "method", "partial", "closure", "collate"])
def test_the_loss_and_the_loader_of_a_torch_learner_cannot_mix_rows_or_add_to_the_gradient(case):
    generator = torch.Generator().manual_seed(0)
    x, y = torch.randn(ROWS, WIDTH, generator=generator), 9 * torch.randn(ROWS, generator=generator)

    def total(rows):
        model = nn.Sequential(nn.Linear(WIDTH, 1, bias=False)).double()
        nn.init.constant_(model[0].weight, 0.1)
        losses = {"penalty": lambda outputs, targets: 1e-3 * outputs.sum() + model[0].weight.square().sum()}
        losses |= {
            "object": LateMemory(),
            "method": LateMemory().__call__,
            "partial": partial(LateMemory()),
            "closure": late_closure(),
        }
        loader = DataLoader(
            TensorDataset(x[rows].double(), y[rows].double()), ROWS, collate_fn=mixing if case == "collate" else None
        )
        optimizer = torch.optim.SGD(model.parameters(), lr=len(rows))
        learner = foglearn.TorchLearner(
            foglearn.Context(), model, loader, loss=losses.get(case, nn.MSELoss()), optimizer=optimizer
        )
        first = learner.initial_weights()
        return flat(first.values()) - flat(
            learner.train_privately(DpSgdMechanism(0, 1.0, 1, CLIP, KEY), first, foglearn.Round())[0].values()
        )

    alone = [total([row]) for row in range(ROWS)]
    assert max(float(each.norm()) for each in alone) == pytest.approx(CLIP)
    torch.testing.assert_close(total(list(range(ROWS))), sum(alone))


def test_a_parameter_that_the_optimiser_holds_outside_the_model_is_refused():
    model, temperature = nn.Linear(WIDTH, 3), nn.Parameter(torch.ones(1))
    learner = foglearn.TorchLearner(
        foglearn.Context(),
        model,
        DataLoader(TensorDataset(torch.zeros(ROWS, WIDTH), torch.zeros(ROWS).long()), 2),
        loss=lambda outputs, targets: cross_entropy(outputs / temperature, targets),
        optimizer=torch.optim.SGD([*model.parameters(), temperature], lr=0.1),
    )
    with pytest.raises(ConfigError, match=r"a parameter of shape \(1,\) outside the model"):
        learner.poisson_schedule()


def test_a_bfloat16_model_is_clipped_and_summed_in_float32():
    model = nn.Linear(1, 1, bias=False).bfloat16()
    ones = torch.ones(1, 1, dtype=torch.bfloat16)
    (gradient,) = next(
        sgd.noisy_gradients(
            model, lambda rows: model(ones)[:, 0], 600, DpSgdMechanism(0.0, 1.0, 1, 1.0, KEY), separable=True
        )
    )
    assert gradient.dtype == torch.bfloat16 and float(gradient) == 1.0  # in bfloat16 the sum would stop at 256

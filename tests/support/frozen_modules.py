"""Modules for the digits with a frozen base under a small head."""

from __future__ import annotations

import random

import torch
from torch import Tensor, nn

WIDTH = 128


class Head(nn.Module):
    """Has only the tensors that `Tuned` trains."""

    def __init__(self, input_shape: tuple[int, ...], classes: int) -> None:
        super().__init__()
        self.head = nn.Linear(WIDTH, classes)

    def forward(self, x: Tensor) -> Tensor:
        return self.head(x.flatten(1).repeat(1, 2))


class Tuned(Head):
    """Its base has tied weights, and constant buffers of which one is not finite."""

    def __init__(self, input_shape: tuple[int, ...], classes: int) -> None:
        super().__init__(input_shape, classes)
        self.base = nn.Sequential(
            nn.Linear(64, WIDTH), nn.ReLU(), nn.Linear(WIDTH, WIDTH), nn.ReLU(), nn.Linear(WIDTH, WIDTH)
        )
        self.base[4].weight = self.base[2].weight
        self.base.requires_grad_(False)
        self.base.register_buffer("shift", torch.randn(64) / 1000)
        self.base.register_buffer("mask", torch.tensor([float("-inf"), 1e-12]))

    def features(self, x: Tensor) -> Tensor:
        return self.base(x.flatten(1) + self.base.shift)

    def forward(self, x: Tensor) -> Tensor:
        return self.head(self.features(x))


class Normed(Tuned):
    """A frozen BatchNorm, whose running statistics change unless it stays in evaluation mode."""

    def __init__(self, input_shape: tuple[int, ...], classes: int, stays: bool = False) -> None:
        super().__init__(input_shape, classes)
        self.norm, self.stays = nn.BatchNorm1d(WIDTH).requires_grad_(False), stays

    def forward(self, x: Tensor) -> Tensor:
        return self.head(self.norm.train(self.training and not self.stays)(self.features(x)))


class Following(Tuned):
    """`average` gets no gradients, and follows the head."""

    def __init__(self, input_shape: tuple[int, ...], classes: int) -> None:
        super().__init__(input_shape, classes)
        self.average = nn.Parameter(self.head.bias.detach().clone(), requires_grad=False)

    def forward(self, x: Tensor) -> Tensor:
        if self.training:
            self.average.data.lerp_(self.head.bias.data, 0.01)
        return super().forward(x)


class Counting(Tuned):
    """`seen` is outside the frozen layers, and changes too late for a trial to notice."""

    def __init__(self, input_shape: tuple[int, ...], classes: int) -> None:
        super().__init__(input_shape, classes)
        self.register_buffer("seen", torch.zeros(1))

    def forward(self, x: Tensor) -> Tensor:
        self.seen += len(x) > 2
        return super().forward(x)


class Unseeded(Tuned):
    """`noise` is another one each time."""

    def __init__(self, input_shape: tuple[int, ...], classes: int) -> None:
        super().__init__(input_shape, classes)
        self.noise = nn.Parameter(torch.tensor([random.SystemRandom().random() for _ in range(3)]), requires_grad=False)


class Sly(Tuned):
    """Changes a buffer only on batches that are larger than the preflight's."""

    def forward(self, x: Tensor) -> Tensor:
        if self.training and len(x) > 2:
            self.base.shift += 0.001
        return super().forward(x)


class Unfreezing(Head):
    """Unfreezes the first layer of its base after `after` training batches, and the bias of the second one two batches later.

    Its first weights are multiples of 1/1024, which averaging does not round: a job gives the same bits whether they travel or not.
    """

    def __init__(self, input_shape: tuple[int, ...], classes: int, after: int = 2) -> None:
        super().__init__(input_shape, classes)
        self.base = nn.Sequential(
            nn.Linear(64, 8), nn.Tanh(), nn.Linear(8, WIDTH), nn.Tanh(), nn.Linear(WIDTH, WIDTH)
        ).requires_grad_(False)
        for parameter in self.base.parameters():
            parameter.mul_(1024).round_().div_(1024)
        self.after, self.batches = after, 0

    def forward(self, x: Tensor) -> Tensor:
        self.batches += self.training and len(x) > 2  # the preflight's batches have two rows
        if self.batches >= self.after:
            self.base[0].requires_grad_()
        if self.batches >= self.after + 2:
            self.base[2].bias.requires_grad_()
        return self.head(self.base(x.flatten(1)))

"""Torch modules for 8x8 digits with a small trainable head on a frozen base, for tests of fine-tuning.

foglearn avoids sending tensors that never change. It finds them in the preflight, a dry run on batches of two rows
before the job starts. Most modules here have a tensor that looks frozen, but is not.
"""

from __future__ import annotations

import random

import torch
from torch import Tensor, nn

WIDTH = 128


class Head(nn.Module):
    """Has only the tensors that `Tuned` trains, and no base."""

    def __init__(self, input_shape: tuple[int, ...], classes: int) -> None:
        super().__init__()
        self.head = nn.Linear(WIDTH, classes)

    def forward(self, x: Tensor) -> Tensor:
        return self.head(x.flatten(1).repeat(1, 2))


class Tuned(Head):
    """Its base has tied weights and two constant buffers, one of which is not finite."""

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
    """Has a frozen BatchNorm, whose running statistics change unless `stays` keeps it in evaluation mode."""

    def __init__(self, input_shape: tuple[int, ...], classes: int, stays: bool = False) -> None:
        super().__init__(input_shape, classes)
        self.norm = nn.BatchNorm1d(WIDTH).requires_grad_(False)
        self.stays = stays

    def forward(self, x: Tensor) -> Tensor:
        return self.head(self.norm.train(self.training and not self.stays)(self.features(x)))


class Following(Tuned):
    """Its parameter `average` gets no gradients, but changes as a moving average of the head's bias."""

    def __init__(self, input_shape: tuple[int, ...], classes: int) -> None:
        super().__init__(input_shape, classes)
        self.average = nn.Parameter(self.head.bias.detach().clone(), requires_grad=False)

    def forward(self, x: Tensor) -> Tensor:
        if self.training:
            self.average.data.lerp_(self.head.bias.data, 0.01)
        return super().forward(x)


class Counting(Tuned):
    """Its buffer `seen` is outside the frozen layers, and changes only on batches larger than the preflight's."""

    def __init__(self, input_shape: tuple[int, ...], classes: int) -> None:
        super().__init__(input_shape, classes)
        self.register_buffer("seen", torch.zeros(1))

    def forward(self, x: Tensor) -> Tensor:
        self.seen += len(x) > 2
        return super().forward(x)


class Unseeded(Tuned):
    """Its frozen parameter `noise` ignores the seed, so it differs in each instance."""

    def __init__(self, input_shape: tuple[int, ...], classes: int) -> None:
        super().__init__(input_shape, classes)
        self.noise = nn.Parameter(torch.tensor([random.SystemRandom().random() for _ in range(3)]), requires_grad=False)


class Sly(Tuned):
    """Changes a buffer of its base, but only on batches larger than the preflight's."""

    def forward(self, x: Tensor) -> Tensor:
        if self.training and len(x) > 2:
            self.base.shift += 0.001
        return super().forward(x)


class Unfreezing(Head):
    """Unfreezes the base's first layer after `after` training batches, and the second one's bias two batches later.

    The base's initial weights are multiples of 1/1024, which averaging does not round. So a job gives the same bits
    whether or not they are sent.
    """

    def __init__(self, input_shape: tuple[int, ...], classes: int, after: int = 2) -> None:
        super().__init__(input_shape, classes)
        self.base = nn.Sequential(
            nn.Linear(64, 8), nn.Tanh(), nn.Linear(8, WIDTH), nn.Tanh(), nn.Linear(WIDTH, WIDTH)
        ).requires_grad_(False)
        for parameter in self.base.parameters():
            parameter.mul_(1024).round_().div_(1024)
        self.after = after
        self.batches = 0

    def forward(self, x: Tensor) -> Tensor:
        if self.training and len(x) > 2:  # the preflight's batches have two rows
            self.batches += 1
        if self.batches >= self.after:
            self.base[0].requires_grad_()
        if self.batches >= self.after + 2:
            self.base[2].bias.requires_grad_()
        return self.head(self.base(x.flatten(1)))

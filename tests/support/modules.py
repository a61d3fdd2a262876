"""Torch modules as users write them for `model: {import: …}`, for tests of cutting a model into blocks of layers.

Some can be cut, and others have a trait that prevents a cut or needs care.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F


class Residual(nn.Module):
    """Has functions between its layers and a skip connection, and defines its children out of order."""

    def __init__(self, input_shape: tuple[int, ...], classes: int, width: int = 6) -> None:
        super().__init__()
        pixels = (input_shape[1] // 2) * (input_shape[2] // 2)
        self.head = nn.Linear(16, classes)
        self.stem = nn.Conv2d(input_shape[0], width, 3, padding=1)
        self.deep = nn.Conv2d(width, width, 3, padding=1)
        self.body = nn.Sequential(nn.Linear(width * pixels, 24), nn.ReLU(), nn.Linear(24, 16))

    def forward(self, x: Tensor) -> Tensor:
        x = F.relu(self.stem(x))
        x = F.max_pool2d(x + F.relu(self.deep(x)), 2).flatten(1)
        return self.head(F.relu(self.body(x)))


class Wrapped(nn.Module):
    """Has all its layers inside one child module."""

    def __init__(self, input_shape: tuple[int, ...], classes: int) -> None:
        super().__init__()
        size = int(torch.Size(input_shape).numel())
        self.net = nn.Sequential(
            nn.Flatten(), nn.Linear(size, 20), nn.ReLU(), nn.Linear(20, 12), nn.ReLU(), nn.Linear(12, classes)
        )

    def forward(self, x: Tensor) -> Tensor:
        return self.net(x)


class _Flat(nn.Module):
    def __init__(self, input_shape: tuple[int, ...], classes: int) -> None:
        super().__init__()
        self.first = nn.Linear(int(torch.Size(input_shape).numel()), 12)
        self.second = nn.Linear(12, 12)
        self.third = nn.Linear(12, classes)


class Branching(_Flat):
    """Has control flow that depends on the data."""

    def forward(self, x: Tensor) -> Tensor:
        x = self.first(x.flatten(1))
        if x.sum() > 0:
            x = 2 * x
        return self.third(self.second(x))


class Skipping(_Flat):
    """A tensor bypasses `second`, so two tensors would cross a cut before `third`."""

    def forward(self, x: Tensor) -> Tensor:
        x = self.first(x.flatten(1))
        y = F.relu(self.second(x))
        return self.third(y) + x.sum(1, keepdim=True)


class Baked(_Flat):
    """Its `forward` depends on the batch size as a Python number."""

    def forward(self, x: Tensor) -> Tensor:
        x = self.first(x.reshape(x.shape[0], -1))
        return self.third(self.second(x).reshape(int(str(len(x))), 12) if len(x) != 3 else self.second(x)[:2])


class Repeating(_Flat):
    def forward(self, x: Tensor) -> Tensor:
        return self.third(self.second(self.second(self.first(x.flatten(1)))))


class Tied(_Flat):
    def __init__(self, input_shape: tuple[int, ...], classes: int) -> None:
        super().__init__(input_shape, classes)
        self.third = nn.Linear(12, 12)
        self.third.weight = self.second.weight
        self.out = nn.Linear(12, classes)

    def forward(self, x: Tensor) -> Tensor:
        return self.out(self.third(self.second(self.first(x.flatten(1)))))


class Unused(_Flat):
    def forward(self, x: Tensor) -> Any:
        return self.first(x.flatten(1))[:, :4]


class Normalised(_Flat):
    def __init__(self, input_shape: tuple[int, ...], classes: int) -> None:
        super().__init__(input_shape, classes)
        self.norm = nn.BatchNorm1d(12)

    def forward(self, x: Tensor) -> Tensor:
        return self.third(self.second(self.norm(self.first(x.flatten(1)))))


class Dropping(_Flat):
    def __init__(self, input_shape: tuple[int, ...], classes: int) -> None:
        super().__init__(input_shape, classes)
        self.drop = nn.Dropout(0.5)

    def forward(self, x: Tensor) -> Tensor:
        return self.third(self.drop(F.relu(self.second(F.relu(self.first(x.flatten(1)))))))


class Pretrained(_Flat):
    """Has a frozen first layer, and random buffers at its input and output that depend only on the seed."""

    def __init__(self, input_shape: tuple[int, ...], classes: int) -> None:
        super().__init__(input_shape, classes)
        self.first.requires_grad_(False)
        self.register_buffer("order", torch.randperm(self.first.in_features))
        self.register_buffer("shift", torch.rand(classes))

    def forward(self, x: Tensor) -> Tensor:
        return self.third(F.relu(self.second(F.relu(self.first(x.flatten(1)[:, self.order]))))) + self.shift


class Constants(_Flat):
    """Has a buffer outside its `state_dict`, one that it does not use, and a tensor that `forward` creates."""

    def __init__(self, input_shape: tuple[int, ...], classes: int) -> None:
        super().__init__(input_shape, classes)
        self.register_buffer("scale", torch.rand(12) + 1, persistent=False)
        self.third.register_buffer("unused", torch.ones(1))

    def forward(self, x: Tensor) -> Tensor:
        return self.third(self.second(self.first(x.flatten(1)) * self.scale)) * torch.tensor(2.0)

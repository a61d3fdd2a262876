"""Torch modules as a user would write them, with no import of foglearn, for tests that train and export them."""

from __future__ import annotations

import torch
from torch import Tensor, nn


class Gait(nn.Module):
    def __init__(self, input_shape: tuple[int, ...], classes: int) -> None:
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(input_shape[0], 16), nn.Tanh(), nn.Linear(16, classes))

    def forward(self, x: Tensor) -> Tensor:
        return self.layers(x)  # type: ignore[no-any-return]


class Level(Gait):
    """Returns one number for each row, in the shape (batch,) instead of (batch, 1)."""

    def forward(self, x: Tensor) -> Tensor:
        return super().forward(x)[:, 0]


class Skipping(nn.Module):
    """Takes 8x8 images, and has BatchNorm, dropout, and a skip connection around `inner` and `outer`."""

    def __init__(self, input_shape: tuple[int, ...], classes: int) -> None:
        super().__init__()
        self.conv = nn.Conv2d(1, 4, 3)
        self.norm = nn.BatchNorm2d(4)
        self.dropout = nn.Dropout()
        self.first = nn.Linear(144, 16)
        self.inner = nn.Linear(16, 16)
        self.outer = nn.Linear(16, 16)
        self.head = nn.Linear(16, classes)

    def forward(self, x: Tensor) -> Tensor:
        x = self.dropout(self.first(self.norm(self.conv(x)).relu().view(x.size(0), -1)))
        return self.head(x + self.outer(self.inner(x).relu()))


class TwoFaced(nn.Linear):
    """Computes different outputs while it is being exported, so that its export does not match it."""

    def __init__(self, input_shape: tuple[int, ...], classes: int) -> None:
        super().__init__(input_shape[0], classes)

    def forward(self, x: Tensor) -> Tensor:
        return super().forward(x) + (0.5 if torch.compiler.is_compiling() else 0.0)

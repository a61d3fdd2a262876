"""A module as a user has it, with nothing of foglearn."""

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
    """One number per row, without an axis for it."""

    def forward(self, x: Tensor) -> Tensor:
        return super().forward(x)[:, 0]


class Skipping(nn.Module):
    """For 8x8 pictures: BatchNorm, dropout, and a skip connection around `inner` and `outer`."""

    def __init__(self, input_shape: tuple[int, ...], classes: int) -> None:
        super().__init__()
        self.conv, self.norm, self.dropout = nn.Conv2d(1, 4, 3), nn.BatchNorm2d(4), nn.Dropout()
        self.first, self.inner, self.outer, self.head = (
            nn.Linear(144, 16),
            nn.Linear(16, 16),
            nn.Linear(16, 16),
            nn.Linear(16, classes),
        )

    def forward(self, x: Tensor) -> Tensor:
        x = self.dropout(self.first(self.norm(self.conv(x)).relu().view(x.size(0), -1)))
        return self.head(x + self.outer(self.inner(x).relu()))


class TwoFaced(nn.Linear):
    """Computes something else while it is exported."""

    def __init__(self, input_shape: tuple[int, ...], classes: int) -> None:
        super().__init__(input_shape[0], classes)

    def forward(self, x: Tensor) -> Tensor:
        return super().forward(x) + (0.5 if torch.compiler.is_compiling() else 0.0)

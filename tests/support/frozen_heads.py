"""A torch module with a trainable head on frozen layers, which tests name in a job's `model.import`."""

from __future__ import annotations

from math import prod

from torch import Tensor, nn


class Net(nn.Module):
    """With `statistics`, the frozen layers include a BatchNorm, whose running statistics still change."""

    def __init__(self, input_shape: tuple[int, ...], classes: int, statistics: bool = False) -> None:
        super().__init__()
        self.base = nn.Sequential(
            nn.Flatten(), nn.Linear(prod(input_shape), 8), nn.BatchNorm1d(8) if statistics else nn.ReLU()
        ).requires_grad_(False)
        self.head = nn.Linear(8, classes)

    def forward(self, rows: Tensor) -> Tensor:
        return self.head(self.base(rows))

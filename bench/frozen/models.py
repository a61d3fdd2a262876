"""A head on a frozen base, and the head alone, for `model.import` on the digits."""

from __future__ import annotations

from typing import Final

from torch import Tensor, nn

WIDTH: Final = 768


class Head(nn.Module):
    """0.6 M trained parameters."""

    def __init__(self, input_shape: tuple[int, ...], classes: int) -> None:
        super().__init__()
        self.head = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.ReLU(), nn.Linear(WIDTH, classes))

    def features(self, x: Tensor) -> Tensor:
        return x.repeat(1, WIDTH // x.shape[1])

    def forward(self, x: Tensor) -> Tensor:
        scores: Tensor = self.head(self.features(x.flatten(1)))
        return scores


class Tuned(Head):
    """The same on 20 M frozen parameters."""

    def __init__(self, input_shape: tuple[int, ...], classes: int) -> None:
        super().__init__(input_shape, classes)
        self.base = nn.Sequential(
            nn.Linear(64, 4096), nn.ReLU(), nn.Linear(4096, 4096), nn.ReLU(), nn.Linear(4096, WIDTH)
        ).requires_grad_(False)

    def features(self, x: Tensor) -> Tensor:
        features: Tensor = self.base(x)
        return features

"""The two models that `python -m bench.frozen` compares: a classifier head on a frozen base, and that head alone.

Both have the same trained parameters. Jobs load them through the key `model.import`, and train them on 8x8 digits.
"""

from __future__ import annotations

from typing import Final

from torch import Tensor, nn

WIDTH: Final = 768


class Head(nn.Module):
    """A head with 0.6 M trained parameters. In place of a base, it repeats the pixels to fill its input."""

    def __init__(self, input_shape: tuple[int, ...], classes: int) -> None:
        super().__init__()
        self.head = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.ReLU(), nn.Linear(WIDTH, classes))

    def features(self, x: Tensor) -> Tensor:
        return x.repeat(1, WIDTH // x.shape[1])

    def forward(self, x: Tensor) -> Tensor:
        scores: Tensor = self.head(self.features(x.flatten(1)))
        return scores


class Tuned(Head):
    """The same head on a base of 20 M frozen parameters."""

    def __init__(self, input_shape: tuple[int, ...], classes: int) -> None:
        super().__init__(input_shape, classes)
        self.base = nn.Sequential(
            nn.Linear(64, 4096), nn.ReLU(), nn.Linear(4096, 4096), nn.ReLU(), nn.Linear(4096, WIDTH)
        ).requires_grad_(False)

    def features(self, x: Tensor) -> Tensor:
        features: Tensor = self.base(x)
        return features

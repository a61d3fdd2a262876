"""Small networks that give a class for each token or pixel, and data for them."""

from __future__ import annotations

from typing import Any

import numpy as np
from torch import Tensor, nn

CLASSES = 7


class Tokens(nn.Module):
    def __init__(self, input_shape: tuple[int, ...], classes: int, layout: str = "last") -> None:
        super().__init__()
        self.table = nn.Embedding(CLASSES, 6)
        self.gru = nn.GRU(6, 6, batch_first=True)
        self.mix = nn.Linear(6, 6)
        self.scores = nn.Linear(6, classes)
        self.layout = layout

    def forward(self, x: Tensor) -> Tensor:
        scores: Tensor = self.scores(self.mix(self.gru(self.table(x.long()))[0]).tanh())
        return scores[:, -1] if self.layout == "row" else scores.transpose(1, 2) if self.layout == "first" else scores


def pixels(input_shape: tuple[int, ...], classes: int) -> nn.Module:
    return nn.Sequential(nn.Conv2d(1, 4, 3, padding=1), nn.Tanh(), nn.Conv2d(4, classes, 3, padding=1))


def texts(rows: int = 50) -> dict[str, Any]:
    """Rows of 5 tokens, of which 0 to 5 have a label."""
    rng = np.random.default_rng(0)
    x = rng.integers(0, CLASSES, (rows, 5))
    return {"x": x, "y": np.where(np.arange(5) < rng.integers(0, 6, (rows, 1)), (x + 1) % CLASSES, -100)}


def masks(rows: int = 50) -> dict[str, Any]:
    x = np.random.default_rng(0).normal(size=(rows, 1, 4, 6)).astype("float32")
    return {"x": x, "y": np.where(abs(x[:, 0]) < 0.3, -1, x[:, 0] > 0)}

"""Torch modules with unusual traits, for tests of how foglearn handles a user's own model.

Those in the first part can be trained. Those in the second part are refused before a job starts.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn


class Plain(nn.Module):
    """Has two ordinary layers. Most other modules here are variations of it."""

    def __init__(self, input_shape: tuple[int, ...], classes: int) -> None:
        super().__init__()
        self.first = nn.Linear(int(torch.Size(input_shape).numel()), 6)
        self.last = nn.Linear(6, classes)

    def forward(self, x: Tensor) -> Any:
        return self.last(torch.relu(self.first(x.flatten(1))))


# -- trained ---------------------------------------------------------------------------------


class Buffered(Plain):
    """Has buffers with infinite values, unsigned integers and booleans."""

    def __init__(self, input_shape: tuple[int, ...], classes: int) -> None:
        super().__init__(input_shape, classes)
        self.register_buffer("mask", torch.full((6, 6), float("-inf")).triu(1))
        self.register_buffer("table", torch.tensor([1, 65535]).to(torch.uint16))
        self.register_buffer("wide", torch.tensor([7, 2**31]).to(torch.uint32))
        self.register_buffer("flags", torch.tensor([True, False]))


class Amplified(Plain):
    """Its outputs depend on a buffer."""

    def __init__(self, input_shape: tuple[int, ...], classes: int) -> None:
        super().__init__(input_shape, classes)
        self.register_buffer("gain", torch.ones(()))
        self.register_buffer("mask", torch.full((2,), float("-inf")))

    def forward(self, x: Tensor) -> Any:
        return super().forward(x) * self.gain


class HalfFrozen(Plain):
    def __init__(self, input_shape: tuple[int, ...], classes: int) -> None:
        super().__init__(input_shape, classes)
        self.first.weight.requires_grad_(False)
        self.last.bias.requires_grad_(False)


class FrozenFront(Plain):
    def __init__(self, input_shape: tuple[int, ...], classes: int) -> None:
        super().__init__(input_shape, classes)
        self.first.requires_grad_(False)


class Lazy(nn.Module):
    def __init__(self, input_shape: tuple[int, ...], classes: int) -> None:
        super().__init__()
        self.first = nn.LazyLinear(6)
        self.last = nn.LazyLinear(classes)

    def forward(self, x: Tensor) -> Any:
        return self.last(torch.relu(self.first(x.flatten(1))))


class BatchNormed(Plain):
    def __init__(self, input_shape: tuple[int, ...], classes: int) -> None:
        super().__init__(input_shape, classes)
        self.norm = nn.BatchNorm1d(6)

    def forward(self, x: Tensor) -> Any:
        return self.last(torch.relu(self.norm(self.first(x.flatten(1)))))


class Recurrent(nn.Module):
    def __init__(self, input_shape: tuple[int, ...], classes: int, kind: str = "LSTM") -> None:
        super().__init__()
        self.cells = getattr(nn, kind)(1, 4, batch_first=True)
        self.last = nn.Linear(4, classes)

    def forward(self, x: Tensor) -> Any:
        return self.last(self.cells(x.flatten(1).unsqueeze(-1))[0][:, -1])


class Tokens(nn.Module):
    """Takes integer token ids below 20."""

    def __init__(self, input_shape: tuple[int, ...], classes: int) -> None:
        super().__init__()
        self.words = nn.Embedding(20, 4)
        self.last = nn.Linear(4, classes)

    def forward(self, x: Tensor) -> Any:
        return self.last(self.words(x).flatten(1, -2).mean(1))


# -- refused ---------------------------------------------------------------------------------


class Frozen(Plain):
    def __init__(self, input_shape: tuple[int, ...], classes: int) -> None:
        super().__init__(input_shape, classes)
        self.requires_grad_(False)


class Empty(nn.Module):
    def __init__(self, input_shape: tuple[int, ...], classes: int) -> None:
        super().__init__()
        self.classes = classes

    def forward(self, x: Tensor) -> Any:
        return x.flatten(1)[:, : self.classes]


class Remembering(Plain):
    def get_extra_state(self) -> Any:
        return {"seen": 3}

    def set_extra_state(self, state: Any) -> None:
        return None


class Complex(Plain):
    def __init__(self, input_shape: tuple[int, ...], classes: int) -> None:
        super().__init__(input_shape, classes)
        self.phase = nn.Parameter(torch.zeros(3, dtype=torch.complex64))


class Paired(Plain):
    def forward(self, x: Tensor) -> Any:
        return super().forward(x), x


class Assisted(Plain):
    """Returns a second output in training mode only."""

    def forward(self, x: Tensor) -> Any:
        return (super().forward(x), x) if self.training else super().forward(x)


class Detached(Plain):
    def forward(self, x: Tensor) -> Any:
        return super().forward(x).detach()


class NeverUsed(Plain):
    def __init__(self, input_shape: tuple[int, ...], classes: int) -> None:
        super().__init__(input_shape, classes)
        self.spare = nn.LazyLinear(3)


class Unfinished(Plain):
    def __init__(self, input_shape: tuple[int, ...], classes: int) -> None:
        raise ZeroDivisionError("no width")


class NotANumber(Plain):
    """Trains normally, but returns NaN in evaluation mode."""

    def forward(self, x: Tensor) -> Any:
        return super().forward(x) * (1.0 if self.training else float("nan"))

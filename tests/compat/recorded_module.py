"""The custom module of the recorded checkpoints. The recordings need this file as it is."""

import math

import torch
from torch import nn


class Residual(nn.Module):
    def __init__(self, width):
        super().__init__()
        self.linear, self.norm = nn.Linear(width, width), nn.LayerNorm(width)

    def forward(self, x):
        return x + torch.tanh(self.norm(self.linear(x)))


class Network(nn.Module):
    """Its `forward` computes between the blocks, so a release must also agree on which side of a cut does that."""

    def __init__(self, input_shape, classes):
        super().__init__()
        self.stem = nn.Linear(math.prod(input_shape), 4)
        self.early, self.late = Residual(4), Residual(4)
        self.head = nn.Linear(4, classes)

    def forward(self, x):
        x = self.early(torch.tanh(self.stem(x.flatten(1))))
        return self.head(torch.tanh(self.late(torch.tanh(x))))


class WithConstants(Network):
    """Releases differ in whether a joint result holds a buffer that `forward` ignores, and a tensor that it creates."""

    def __init__(self, input_shape, classes):
        super().__init__(input_shape, classes)
        self.early.register_buffer("unused", torch.ones(2))

    def forward(self, x):
        return super().forward(x * torch.tensor([0.5]))


class WithList(nn.Module):
    """Up to commit 3eb31fd6b, `cut: 1` meant the end of the whole list, and not of its first entry."""

    def __init__(self, input_shape, classes):
        super().__init__()
        self.stem = nn.Linear(math.prod(input_shape), 4)
        self.layers = nn.ModuleList(Residual(4) for _ in range(2))
        self.head = nn.Linear(4, classes)

    def forward(self, x):
        x = torch.tanh(self.stem(x.flatten(1)))
        for layer in self.layers:
            x = layer(x)
        return self.head(x)

"""A ResNet-18 with GroupNorm for images of 32x32, as a user would write it."""

from __future__ import annotations

from collections import OrderedDict
from itertools import pairwise

import torch
from torch import Tensor, nn

FRONT_BLOCKS = 2


class ResidualBlock(nn.Module):
    def __init__(self, before: int, after: int) -> None:
        super().__init__()
        stride = after // before
        self.first, self.second = _convolution(before, after, 3, stride), _convolution(after, after, 3, 1)
        self.shortcut = nn.Identity() if stride == 1 else _convolution(before, after, 1, stride)

    def forward(self, x: Tensor) -> Tensor:
        return torch.relu(self.second(torch.relu(self.first(x))) + self.shortcut(x))


def resnet18(input_shape: tuple[int, ...], classes: int, hidden: int = 0) -> nn.Sequential:
    """`hidden` adds two linear layers of that width to the head."""
    blocks = OrderedDict(stem=nn.Sequential(_convolution(input_shape[0], 64, 3, 2), nn.ReLU()))
    for number, (before, after) in enumerate(pairwise((64, 64, 128, 256, 512)), 1):
        blocks[f"layer{number}"] = nn.Sequential(ResidualBlock(before, after), ResidualBlock(after, after))
    widths = (512, hidden, hidden, classes) if hidden else (512, classes)
    blocks["head"] = nn.Sequential(
        nn.AdaptiveAvgPool2d(1), nn.Flatten(), *(nn.Linear(*pair) for pair in pairwise(widths))
    )
    return nn.Sequential(blocks)


def _convolution(before: int, after: int, kernel: int, stride: int) -> nn.Module:
    return nn.Sequential(nn.Conv2d(before, after, kernel, stride, kernel // 2, bias=False), nn.GroupNorm(4, after))

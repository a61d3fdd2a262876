"""The clips and models of the camera's benchmark.

Each picture has a band at its bottom with the frame's number in binary, and each model reads it. An event therefore
says which frame it answers, whatever the node believes about time.
"""

from __future__ import annotations

import warnings
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import numpy as np
import torch
from numpy.typing import NDArray
from PIL import Image
from torch import nn

BITS: Final = 16
BAND_SHARE: Final = 5
"""The band is a fifth of the picture's height."""


def numbered(picture: NDArray[Any], number: int) -> NDArray[Any]:
    """Return the picture with a band below it."""
    height, width, _ = picture.shape
    bits = (number >> (np.arange(width) * BITS // width)) & 1
    band = np.broadcast_to((255 * bits).astype(np.uint8)[:, None], (height // (BAND_SHARE - 1), width, 3))
    return np.vstack([picture, band])


def moving_scene(width: int, height: int, frames: int) -> Iterator[NDArray[Any]]:
    """Yield numbered frames of a texture that moves by like a conveyor belt."""
    spots = np.random.default_rng(0).integers(0, 256, (height // 24, width // 24, 3), np.uint8)
    texture = np.asarray(Image.fromarray(spots).resize((width, height - height // BAND_SHARE)))
    for number in range(frames):
        yield numbered(np.roll(texture, 3 * number, axis=1), number)


def enlarged(image: NDArray[Any], number: int) -> NDArray[Any]:
    """Return a CIFAR-10 image as a numbered frame of 400 x 500 pixels."""
    return numbered(np.asarray(Image.fromarray(image.transpose(1, 2, 0)).resize((400, 400))), number)


def network(channels: int, blocks: int = 3) -> nn.Module:
    """Return a convolutional classifier of ten classes. Its cost grows with the square of `channels`."""
    torch.manual_seed(0)
    layers: list[nn.Module] = []
    inputs = 3
    for block in range(blocks):
        outputs = channels << block
        layers += [nn.Conv2d(inputs, outputs, 3, padding=1), nn.BatchNorm2d(outputs), nn.ReLU(), nn.MaxPool2d(2)]
        inputs = outputs
    return nn.Sequential(*layers, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(inputs, 10))


def trained_network(images: NDArray[Any], labels: NDArray[Any], epochs: int) -> nn.Module:
    model = network(16)
    optimiser = torch.optim.Adam(model.parameters())
    batches = -(-len(images) // 64)
    schedule = torch.optim.lr_scheduler.OneCycleLR(optimiser, 0.005, total_steps=epochs * batches)
    for _ in range(epochs):
        for rows in torch.randperm(len(images)).split(64):
            optimiser.zero_grad()
            scores = model(torch.from_numpy(images)[rows] / 255)
            nn.functional.cross_entropy(scores, torch.from_numpy(labels)[rows].long()).backward()
            optimiser.step()
            schedule.step()
    return model


class _WithFrameNumber(nn.Module):
    def __init__(self, classifier: nn.Module, height: int) -> None:
        super().__init__()
        self.classifier = classifier
        self.picture_height = height - height // BAND_SHARE

    def forward(self, images: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        bits = images[:, 0, -2].reshape(images.shape[0], BITS, -1).mean(2) > 0.5
        number = (bits * 2.0 ** torch.arange(BITS)).sum(1)
        return number.long(), self.classifier(images[:, :, : self.picture_height]).argmax(1)


def write_model(path: Path, classifier: nn.Module, size: tuple[int, int]) -> Path:
    """Write an ONNX file with the outputs `frame` and `predicted`, for images of this height and width."""
    names = {"input_names": ["image"], "output_names": ["frame", "predicted"]}
    batch_axes = {name: {0: "batch"} for name in ("image", "frame", "predicted")}
    model = _WithFrameNumber(classifier, size[0]).eval()
    with warnings.catch_warnings(action="ignore"):
        torch.onnx.export(model, (torch.zeros(1, 3, *size),), path, **names, dynamic_axes=batch_axes, dynamo=False)
    return path

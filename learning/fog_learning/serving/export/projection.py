"""Finds a fixed projection that keeps most of what a network's features say, without seeing anyone's photos.

It consists of the principal components of the features of drawn pictures. Overlapping shapes of all sizes have edges,
corners and textures in about the mixture that photos have.
"""

from __future__ import annotations

from collections.abc import Iterator
from math import ceil, prod
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor, nn

from fog_learning.data.random_streams import stream

PICTURE_PIXELS: Final = 12 * 320 * 320
"""The pictures have about this many pixels in all."""
MAX_PICTURES: Final = 24
WHITENING: Final = 0.25
"""Each component is divided by this power of its variance. At 0.5, the faintest would count as much as the first."""
MIN_VARIANCE_SHARE: Final = 1e-4
"""No component counts as fainter than this share of the first, so that rounding noise is not magnified."""


def drawn_pictures(shape: tuple[int, ...]) -> Iterator[Tensor]:
    """Yield the same pictures of striped and grainy ellipses and rectangles every time, with pixels from 0 to 255."""
    channels, height, width = shape
    rng = stream("pictures")
    y, x = np.mgrid[:height, :width].astype(np.float32)
    for _ in range(min(MAX_PICTURES, ceil(PICTURE_PIXELS / prod(shape[1:])))):
        picture = np.zeros((height, width, channels), np.float32) + rng.uniform(0, 255, channels)
        radii = np.exp(rng.uniform(np.log(4), np.log(max(8, 0.375 * max(height, width))), rng.randint(20, 120)))
        for radius in sorted(radii.tolist(), reverse=True):
            _draw_shape(picture, x - rng.uniform(0, width), y - rng.uniform(0, height), radius, rng)
        yield torch.from_numpy(picture.clip(0, 255)).permute(2, 0, 1).float()


def _draw_shape(picture: Any, x: Any, y: Any, radius: float, rng: np.random.RandomState) -> None:
    """Draw a shape around the point where `x` and `y`, the coordinates of each pixel, are zero."""
    angle = rng.uniform(0, np.pi)
    cosine, sine = float(np.cos(angle)), float(np.sin(angle))
    along = (x * cosine + y * sine) / radius
    across = (y * cosine - x * sine) / (radius * rng.uniform(0.2, 1))
    is_ellipse = rng.rand() < 0.6
    inside = (along**2 + across**2 if is_ellipse else np.maximum(abs(along), abs(across))) < 1
    colour = rng.uniform(20, 235) + rng.normal(0, 30, picture.shape[2])
    stripes = rng.normal(0, 20) * np.sin(along[inside] * rng.uniform(0, 4) ** 2)
    grain = rng.normal(0, rng.uniform(0, 3.5) ** 2, len(stripes))
    picture[inside] = colour + (stripes + grain)[:, None]


def principal_projection(maps: Tensor, count: int) -> nn.Module:
    """Return a 1x1 convolution that centres features like those of `maps`, and turns them into `count` features."""
    width = maps.shape[1]
    samples = maps.permute(0, 2, 3, 1).reshape(-1, width)
    mean = samples.mean(0)
    centred = samples - mean
    variances, directions = torch.linalg.eigh((centred.T @ centred).double() / len(samples))
    variances = variances.clamp(min=max(1e-12, MIN_VARIANCE_SHARE * float(variances[-1])))
    components = (directions / variances**WHITENING)[:, -count:].T
    # An eigenvector's sign is arbitrary, and would otherwise depend on the library.
    components *= components.gather(1, components.abs().argmax(1, keepdim=True)).sign()
    # A rotation gives all features about the same range, so that one byte suits each.
    rotation, _ = torch.linalg.qr(torch.from_numpy(stream("rotation").normal(size=(count, len(components)))))
    matrix = (rotation @ components).float()
    convolution = nn.Conv2d(width, count, 1)
    convolution.weight.data = matrix[:, :, None, None].contiguous()
    convolution.bias.data = -matrix @ mean
    return convolution

"""Data augmentation for training images. The random changes depend only on a seed."""

from __future__ import annotations

from collections.abc import Collection
from random import Random
from typing import Final

import numpy as np

from fog_learning.array_type import Array

MIN_CROP_FRACTION: Final = 0.7
"""A random crop keeps at least this fraction of the height and of the width."""
COLOUR_JITTER: Final = 0.2
"""The largest relative change of brightness, contrast and saturation."""


def augment_image(pixels: Array, kinds: Collection[str], seed: int) -> Array:
    """Augment a (channels, height, width) image, keeping its shape and dtype.

    `kinds` is the job's `data.image.augment`, and holds any of "flip", "crop" and "color".
    """
    from PIL import Image

    uniform = Random(seed).random
    x = pixels.astype(np.float32)
    if "flip" in kinds and uniform() < 0.5:
        x = x[..., ::-1]
    if "crop" in kinds:
        height, width = x.shape[1:]
        cropped_fraction = (1 - MIN_CROP_FRACTION) * uniform()
        left, top = cropped_fraction * uniform(), cropped_fraction * uniform()
        box = (left * width, top * height, (1 - cropped_fraction + left) * width, (1 - cropped_fraction + top) * height)
        x = np.stack(
            [
                np.asarray(Image.fromarray(channel).resize((width, height), Image.Resampling.BILINEAR, box))
                for channel in x
            ]
        )
    if "color" in kinds:
        brightness, contrast, saturation = (1 + COLOUR_JITTER * (2 * uniform() - 1) for _ in range(3))
        grey, mean = x.mean(0), x.mean()
        # Saturation scales a pixel's distance from its grey value, and contrast its distance from the image's mean.
        x = brightness * (mean + contrast * (grey + saturation * (x - grey) - mean))
    if pixels.dtype == np.uint8:
        x = x.round().clip(0, 255)
    return x.astype(pixels.dtype)

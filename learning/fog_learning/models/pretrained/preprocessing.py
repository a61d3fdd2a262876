"""Reproduce an image processor of `transformers` with Pillow alone, by comparing candidates on test images.

This is done once for a pretrained model, so that nodes can prepare its images from a few plain settings: how to resize
and crop, and the normalisation (pixels - shift) / divide.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final, get_args

import numpy as np
from PIL import Image

from fog_common.errors import ConfigError
from fog_common.wire.data.media import ImageInput, Resample
from fog_learning.data.images.pixels import fit_image
from fog_learning.models.pretrained.base_file import Preprocessing

TOLERANCE: Final = 0.5
"""The accepted mean absolute difference between pixels, on a scale of 0 to 255."""


def infer_preprocessing(processor: Any) -> Preprocessing:
    """Return settings that match the processor. Raise `ConfigError` if it does more than resize, crop and normalise."""

    def run_processor(image: Image.Image) -> np.ndarray[Any, Any]:
        return np.asarray(processor(images=image, return_tensors="np")["pixel_values"][0], np.float64)

    # Plain colours reveal the normalisation and the order of the channels.
    black, white, red = (run_processor(Image.new("RGB", (64, 64), colour)) for colour in ("black", "white", "red"))
    divide = 255 / (white - black)[:, :1, :1]
    shift = -black[:, :1, :1] * divide
    bgr = bool(red[0, 0, 0] == black[0, 0, 0])  # red leaves the first channel dark only if that is blue
    # A landscape and a portrait image of noise reveal how it resizes and crops.
    noise = Image.frombytes("RGB", (48, 48), np.random.RandomState(0).bytes(48 * 48 * 3))
    test_cases = []
    for image in map(noise.resize, ((500, 375), (300, 451))):
        expected_pixels = run_processor(image) * divide + shift
        test_cases.append((image, expected_pixels[::-1] if bgr else expected_pixels))
    for candidate in _candidates(processor.to_dict(), black.shape[1], black.shape[2]):
        if all(
            pixels.shape == candidate.shape and np.abs(fit_image(image, candidate) - pixels).mean() < TOLERANCE
            for image, pixels in test_cases
        ):
            return Preprocessing(
                candidate, tuple(shift.round(3).ravel().tolist()), tuple(divide.round(3).ravel().tolist()), bgr
            )
    raise ConfigError(
        f"its {type(processor).__name__} does more than resize, crop and normalise an image; choose another model"
    )


def _candidates(settings: dict[str, Any], height: int, width: int) -> Iterator[ImageInput]:
    """Yield the ways of resizing and cropping to height x width that the processor's `settings` may mean."""
    size = settings.get("size") or {}
    resample = get_args(Resample)[int(settings.get("resample", 2))]  # by Pillow's numbers, where 2 is bilinear
    resized_height, resized_width = (size.get(key) or size.get("shortest_edge") or 0 for key in ("height", "width"))
    crop_fraction = settings.get("crop_pct") or 0.875  # the usual crop of 224 out of 256 pixels
    for resize in (
        None,
        (resized_height, resized_width),
        (int(resized_height / crop_fraction), int(resized_width / crop_fraction)),
    ):
        if resize is None or (resize[0] >= height and resize[1] >= width):
            yield ImageInput((height, width), 3, "crop", resample, resize)
            yield ImageInput((height, width), 3, "stretch", resample, resize)

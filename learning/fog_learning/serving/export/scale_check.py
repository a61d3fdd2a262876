"""Catches a wrongly declared range of pixel or audio values when a model is exported for serving.

A Learner declares the scale, the range to which a node converts an image or a sound file for the model. A wrong one
would silently give bad answers, so it is compared with the Learner's example input and with a training batch. Only a
clear contradiction counts, and the messages quote no value of the data.
"""

from __future__ import annotations

from typing import Final

import numpy as np

from fog_common.errors import ConfigError
from fog_common.wire.data.media import DeclaredImage, SoundInput
from fog_learning.core.arrays import Array
from fog_learning.serving.inference.media import unscaled_pixels

MAX_NOISE_MAGNITUDE: Final = 10.0
"""torch.randn stays below this, so smaller values may be synthetic and prove nothing."""
AUGMENTATION_MARGIN: Final = 64
"""Grey levels by which augmentation may leave the range."""
MIN_CORRELATION: Final = 0.5
"""The least correlation of neighbouring pixels at which an example counts as a photo. In noise it is 0."""
_CHECKED_ROWS: Final = 8
_MIN_GREY_LEVELS: Final = 8


def check_scale(declared: DeclaredImage | SoundInput, example: Array) -> None:
    """Raise ConfigError if these rows of the module's input contradict the declaration."""
    if (text := _find_contradiction(declared, example, "the example input")) is not None:
        raise ConfigError(
            f"{text}. If your loop scales the batches itself, give an example_input as the module gets it"
        )


def batch_notes(declared: DeclaredImage | SoundInput, batch: Array) -> list[str]:
    """Return a note if a training batch contradicts the declaration.

    That is not an error, because the user's training loop may still scale the batch.
    """
    text = _find_contradiction(declared, batch, "a batch of train_loader")
    return [] if text is None else [f"{text}, unless your loop scales the batches itself"]


def _find_contradiction(declared: DeclaredImage | SoundInput, rows: Array, source: str) -> str | None:
    """Describe how the rows contradict the declaration, or return None. Zeros and moderate noise never do."""
    values = np.nan_to_num(rows[:_CHECKED_ROWS].astype(np.float64))
    low, high = declared.value_range
    kind = "image" if isinstance(declared, DeclaredImage) else "sound"
    evidence = None
    if not values.size or not np.ptp(values):
        return None
    if np.abs(values).max() > MAX_NOISE_MAGNITUDE * max(1.0, -low, high):
        evidence = "has far larger values"
    elif isinstance(declared, DeclaredImage):
        evidence = _photo_evidence(declared, values)
    elif high > 1 and _look_like_normalised_audio(values):  # declared as unnormalised samples
        evidence = "has samples from -1 to 1"
    if evidence is None:
        return None
    keys = "scale, mean and std" if kind == "image" else "scale"
    finding = f"the declaration gives values from {low:.5g} to {high:.5g}, but {source} {evidence}"
    return f"{kind}.scale: {finding}; declare the {keys} with which the model is trained"


def _photo_evidence(image: DeclaredImage, values: Array) -> str | None:
    """Convert the values back to grey levels as declared, and say why they do not fit, if they are photos."""
    pixels = np.stack([unscaled_pixels(row, image) for row in values])
    if not _look_like_photos(pixels):
        return None
    if pixels.min() < -AUGMENTATION_MARGIN or pixels.max() > 255 + AUGMENTATION_MARGIN:
        return "has values well outside that range"
    # Whole grey levels show that the declared scale undoes the real one.
    if _are_integers(pixels):
        return None
    if values.min() >= 0 and values.max() <= 1 and _are_integers(values * 255):
        return "has pixels from 0 to 1"
    return "spans only a few grey levels of that range" if np.ptp(pixels) < _MIN_GREY_LEVELS else None


def _look_like_photos(pixels: Array) -> bool:
    """Whether neighbouring pixels in (rows, channels, height, width) are correlated as in a photo."""
    centred = pixels - pixels.mean((2, 3), keepdims=True)
    sum_of_squares = float(np.square(centred).sum())
    enough_pixels = pixels[0, 0].size >= 64
    return (
        enough_pixels
        and sum_of_squares > 1e-6
        and float((centred[..., 1:] * centred[..., :-1]).sum()) > MIN_CORRELATION * sum_of_squares
    )


def _look_like_normalised_audio(values: Array) -> bool:
    """Whether the values are 16-bit samples that were divided by 32768."""
    return bool(np.abs(values).max() <= 1 and (values % 1).any() and _are_integers(values * 32768))


def _are_integers(values: Array) -> bool:
    return bool(np.abs(values - np.round(values)).max() < 0.01)

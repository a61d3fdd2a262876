"""Apply a view, which is a selection of channels and an image transform, to unscaled images.

The transforms use torchvision's parameters where those suit small images. Random numbers depend only on a seed
(`stream_key`) and the example's id, so an example looks the same regardless of the other rows and their order. Each
transform gets `draws`, four uniform random numbers per image, with shape (4, images).
"""

from __future__ import annotations

from typing import Any, Final

import numpy as np

from fog_learning.array_type import Array
from fog_learning.data.base import DataError
from fog_learning.data.ids import splitmix64
from fog_learning.data.random_streams import stream
from fog_learning.job.views import View

BLOCK_IMAGES: Final = 2048
"""Images that are transformed at a time."""
BLUR_SIGMA: Final = 1.0
"""The standard deviation of `gaussian_blur` in pixels. Its kernel extends `BLUR_RADIUS` pixels to each side."""
BLUR_RADIUS: Final = 2
ERASE_AREA_RANGE: Final = (0.02, 0.33)
"""The smallest and largest fraction of the area that `random_erasure` sets to 0."""
ERASE_ASPECT_RANGE: Final = (0.3, 3.3)
"""The smallest and largest ratio of height to width of the erased rectangle."""
CROP_FRACTION: Final = 0.8
"""The fraction of the height and width that `random_crop` keeps and stretches to the full size."""


def apply_view(x: Array, ids: Array, view: View, *stream_key: int | str) -> Array:
    """Return the examples as a view shows them, in the dtype of `x`.

    Args:
        x: The examples, with shape (rows, channels, …).
        ids: The int64 id of each row.
        view: The channels to keep and the transform to apply.
        stream_key: The key that seeds the random transforms.

    Raises:
        DataError: The view does not fit the shape of `x`.
    """
    if problem := view.mismatch_reason(x.shape[1:]):
        raise DataError(f"data.views: there is no view with {problem}")
    if view.channels or view.transform != "none":
        x = np.asarray(x)
    if view.channels:
        x = x[:, view.channels]
    if view.transform == "none" or not len(x):
        return x
    if view.transform in ("horizontal_flip", "vertical_flip"):
        return np.ascontiguousarray(x[..., ::-1] if view.transform == "horizontal_flip" else x[..., ::-1, :])
    transforms = {"gaussian_blur": _gaussian_blur, "random_erasure": _random_erase, "random_crop": _random_crop}
    transform = transforms[view.transform]
    draws = _uniform_per_id(ids, 4, *stream_key)
    result = np.empty_like(x)
    for first in range(0, len(x), BLOCK_IMAGES):
        rows = slice(first, first + BLOCK_IMAGES)
        result[rows] = transform(x[rows], draws[:, rows])
    return result


def _uniform_per_id(ids: Array, count: int, *stream_key: int | str) -> Array:
    """Draw `count` numbers in [0, 1) per id, with shape (count, rows).

    This uses SplitMix64 (Steele et al. 2014), because a numpy generator would make them depend on the order of the
    rows.
    """
    low, high = stream(*stream_key).randint(0, 2**32, 2, dtype=np.uint64)  # the halves of a 64-bit seed
    step = np.uint64(0x9E3779B97F4A7C15)  # the increment of SplitMix64
    seed = low | high << np.uint64(32)
    state = splitmix64(ids.astype(np.uint64) * step ^ seed)
    increments = np.arange(1, count + 1, dtype=np.uint64)[:, None] * step
    upper_53_bits = splitmix64(state + increments) >> np.uint64(11)
    return upper_53_bits * 2.0**-53


def _round_for_dtype(values: Array, dtype: np.dtype[Any]) -> Array:
    """Round the values if the data set stores integers."""
    return values if dtype.kind == "f" else values.round()


def _to_float(x: Array) -> Array:
    return x.astype("float32" if x.dtype.itemsize < 4 or x.dtype.name == "float32" else "float64")


def _gaussian_blur(x: Array, draws: Array) -> Array:
    """Blur the images, mirroring them at their edges."""
    weights = np.exp(-0.5 * (np.arange(-BLUR_RADIUS, BLUR_RADIUS + 1) / BLUR_SIGMA) ** 2)
    weights = weights / weights.sum()
    values = _to_float(x)
    for axis in (2, 3):
        size = x.shape[axis]
        padding = [(BLUR_RADIUS, BLUR_RADIUS) if index == axis else (0, 0) for index in range(4)]
        padded = np.pad(values, padding, mode="reflect")
        values = np.zeros_like(values)
        for offset, weight in enumerate(weights.tolist()):
            shifted = padded[:, :, offset : offset + size] if axis == 2 else padded[..., offset : offset + size]
            values += weight * shifted
    return _round_for_dtype(values, x.dtype)


def _random_erase(x: Array, draws: Array) -> Array:
    """Set a rectangle of random area, aspect ratio and position to 0."""
    height, width = x.shape[2:]
    area_draw, aspect_draw, top_draw, left_draw = draws
    min_area, max_area = ERASE_AREA_RANGE
    min_aspect, max_aspect = ERASE_ASPECT_RANGE
    area = (min_area + area_draw * (max_area - min_area)) * height * width
    ratio = np.exp(np.log(min_aspect) + aspect_draw * np.log(max_aspect / min_aspect))
    axis_masks = []
    for size, target_length, draw in (
        (height, np.sqrt(area * ratio), top_draw),
        (width, np.sqrt(area / ratio), left_draw),
    ):
        length = np.clip(target_length.round(), 1, size)
        first = np.floor(draw * (size - length + 1))
        positions = np.arange(size)
        axis_masks.append((positions >= first[:, None]) & (positions < (first + length)[:, None]))
    in_height, in_width = axis_masks
    return np.where(in_height[:, None, :, None] & in_width[:, None, None, :], x.dtype.type(0), x)


def _random_crop(x: Array, draws: Array) -> Array:
    """Crop at a random position, and stretch back by bilinear interpolation."""
    crop_size = [max(1, round(CROP_FRACTION * size)) for size in x.shape[2:]]
    offsets = [
        np.floor(draw * (size - crop_length + 1)).astype(np.int64)
        for draw, size, crop_length in zip(draws, x.shape[2:], crop_size, strict=False)
    ]
    crops = np.lib.stride_tricks.sliding_window_view(x, crop_size, axis=(2, 3))
    values = _to_float(crops[np.arange(len(x)), :, offsets[0], offsets[1]])
    for axis, (size, crop_length) in enumerate(zip(x.shape[2:], crop_size, strict=True), 2):
        source_positions = np.clip((np.arange(size) + 0.5) * crop_length / size - 0.5, 0, crop_length - 1)
        low = source_positions.astype(np.int64)
        # The trailing axes of length 1 make the weights broadcast along `axis`.
        weight = (source_positions - low).astype(values.dtype).reshape(-1, *(1,) * (3 - axis))
        before, after = values.take(low, axis), values.take(np.minimum(low + 1, crop_length - 1), axis)
        values = before + (after - before) * weight
    return _round_for_dtype(values, x.dtype)

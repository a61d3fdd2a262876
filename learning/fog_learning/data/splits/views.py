"""Examples as one source sees them (the job's `data.views`): the transforms, on images as stored.

Parameters are those of torchvision where they fit small images. Random numbers are a function of (name, id of the example), so that
an example looks the same whatever other rows there are, and in whatever order.
"""

from __future__ import annotations

from typing import Any, Final

import numpy as np

from fog_learning.data.base import DataError
from fog_learning.data.ids import mixed
from fog_learning.data.random_streams import stream
from fog_learning.job.views import View

Array = np.ndarray[Any, Any]

BLOCK: Final = 2048
"""Images that are transformed at a time."""
SIGMA: Final = 1.0
"""gaussian_blur: deviation in pixels; the kernel has REACH pixels on each side of the middle."""
REACH: Final = 2
ERASED: Final = (0.02, 0.33)
"""random_erasure: smallest and largest part of the area that becomes 0."""
RATIO: Final = (0.3, 3.3)
"""random_erasure: smallest and largest height / width of that part."""
KEPT: Final = 0.8
"""random_crop: part of the height and of the width that is kept, and stretched to the size of the image."""


def seen(x: Array, ids: Array, view: View, *name: int | str) -> Array:
    """x (rows, channels, …) through a view, in the dtype of x. ids: int64 (rows,). name: of the random numbers. DataError if x has no such view."""
    if lack := view.misfit(x.shape[1:]):
        raise DataError(f"data.views: there is no view with {lack}")
    if view.channels or view.transform != "none":
        x = np.asarray(x)
    if view.channels:
        x = x[:, view.channels]
    if view.transform == "none" or not len(x):
        return x
    if view.transform in ("horizontal_flip", "vertical_flip"):
        return np.ascontiguousarray(x[..., ::-1] if view.transform == "horizontal_flip" else x[..., ::-1, :])
    transform = {"gaussian_blur": _blurred, "random_erasure": _erased, "random_crop": _cropped}[view.transform]
    draws, result = _draws(ids, 4, *name), np.empty_like(x)
    for first in range(0, len(x), BLOCK):
        block = slice(first, first + BLOCK)
        result[block] = transform(x[block], draws[:, block])
    return result


def _draws(ids: Array, count: int, *name: int | str) -> Array:
    """(count, rows) numbers in [0, 1), by SplitMix64 (Steele et al. 2014): a generator of numpy would make them depend on the order of rows."""
    low, high = stream(*name).randint(0, 2**32, 2, dtype=np.uint64)
    step = np.uint64(0x9E3779B97F4A7C15)
    state = mixed(ids.astype(np.uint64) * step ^ (low | high << np.uint64(32)))
    turns = np.arange(1, count + 1, dtype=np.uint64)[:, None] * step
    return (mixed(state + turns) >> np.uint64(11)) * 2.0**-53


def _stored(values: Array, dtype: np.dtype[Any]) -> Array:
    """Computed values as the data set stores them: whole numbers are rounded."""
    return values if dtype.kind == "f" else values.round()


def _wide(x: Array) -> Array:
    return x.astype("float32" if x.dtype.itemsize < 4 or x.dtype.name == "float32" else "float64")


def _blurred(x: Array, draws: Array) -> Array:
    """Beyond its edge an image goes on mirrored."""
    weights = np.exp(-0.5 * (np.arange(-REACH, REACH + 1) / SIGMA) ** 2)
    weights = weights / weights.sum()
    values = _wide(x)
    for axis in (2, 3):
        size = x.shape[axis]
        padded = np.pad(values, [(REACH, REACH) if each == axis else (0, 0) for each in range(4)], mode="reflect")
        values = np.zeros_like(values)
        for at, weight in enumerate(weights.tolist()):
            values += weight * (padded[:, :, at : at + size] if axis == 2 else padded[..., at : at + size])
    return _stored(values, x.dtype)


def _erased(x: Array, draws: Array) -> Array:
    """A rectangle of 0, of random area, ratio and place."""
    height, width = x.shape[2:]
    area = (ERASED[0] + draws[0] * (ERASED[1] - ERASED[0])) * height * width
    ratio = np.exp(np.log(RATIO[0]) + draws[1] * np.log(RATIO[1] / RATIO[0]))
    inside = []
    for size, wanted, draw in ((height, np.sqrt(area * ratio), draws[2]), (width, np.sqrt(area / ratio), draws[3])):
        length = np.clip(wanted.round(), 1, size)
        first = np.floor(draw * (size - length + 1))
        places = np.arange(size)
        inside.append((places >= first[:, None]) & (places < (first + length)[:, None]))
    return np.where(inside[0][:, None, :, None] & inside[1][:, None, None, :], x.dtype.type(0), x)


def _cropped(x: Array, draws: Array) -> Array:
    """A part at a random place, stretched by bilinear interpolation."""
    kept = [max(1, round(KEPT * size)) for size in x.shape[2:]]
    places = [np.floor(draw * (size - part + 1)).astype(np.int64) for draw, size, part in zip(draws, x.shape[2:], kept, strict=False)]
    parts = np.lib.stride_tricks.sliding_window_view(x, kept, axis=(2, 3))
    values = _wide(parts[np.arange(len(x)), :, places[0], places[1]])
    for axis, (size, part) in enumerate(zip(x.shape[2:], kept, strict=True), 2):
        at = np.clip((np.arange(size) + 0.5) * part / size - 0.5, 0, part - 1)
        low = at.astype(np.int64)
        share = (at - low).astype(values.dtype).reshape(-1, *(1,) * (3 - axis))
        one, other = values.take(low, axis), values.take(np.minimum(low + 1, part - 1), axis)
        values = one + (other - one) * share
    return _stored(values, x.dtype)

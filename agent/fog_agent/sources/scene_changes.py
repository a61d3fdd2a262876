"""Says where a thumbnail differs from an earlier one, leaving aside exposure, noise and a trembling camera."""

from __future__ import annotations

from functools import cached_property
from typing import Any, Final, TypeAlias

import numpy as np
from numpy.typing import NDArray

Thumbnail: TypeAlias = NDArray[np.float32]
"""Its shape is (3, height, width), and its levels go to 255."""
Mask: TypeAlias = NDArray[np.bool_]

THUMBNAIL_SIZE: Final = (64, 48)
MIN_CONTRAST: Final = 10.0
NOISE_FACTOR: Final = 4.0
TREMBLE_PIXELS: Final = 0.4
EXPOSURE_ERROR: Final = 0.3
"""A camera's response is not linear, so a gain explains a change of exposure only up to this share of it."""
MIN_UNCHANGED_SHARE: Final = 0.15
"""If so much of the picture is as it was, exposure and noise are measured there. The rest may be one large part."""
_DARK_LEVEL: Final = 4.0


class SceneChange:
    """`mask` has the pixels in which `picture` differs from `scene`, and `share` is their share of all.

    `unrest` is how much each pixel of the scene usually varies, as on a running belt with a pattern.
    """

    def __init__(self, picture: Thumbnail, scene: Thumbnail, unrest: NDArray[np.float32] | float = 0.0) -> None:
        now, before = (each[:, ::3, ::3].reshape(3, -1) + _DARK_LEVEL for each in (picture, scene))
        unchanged = np.abs(now - before).max(0) < MIN_CONTRAST
        if unchanged.mean() >= MIN_UNCHANGED_SHARE:
            now, before = now[:, unchanged], before[:, unchanged]
        gain = middle(now / before)
        noise = middle(np.abs(now - gain[:, None] * before).max(0))
        if noise > MIN_CONTRAST + np.mean(unrest):  # no exposure explains it, so a part fills the picture
            gain, noise = np.ones_like(gain), 0.0
        self._picture = picture
        self.lit_scene: Thumbnail = np.minimum((scene + _DARK_LEVEL) * gain[:, None, None] - _DARK_LEVEL, 255)
        """The scene at the picture's exposure."""
        self._scene_edges = _edges(self.lit_scene)
        tolerance = TREMBLE_PIXELS * self._scene_edges + EXPOSURE_ERROR * np.abs(self.lit_scene - scene).max(0)
        tolerance += np.maximum(MIN_CONTRAST, NOISE_FACTOR * np.maximum(noise, unrest))
        self.difference: NDArray[np.float32] = np.abs(picture - self.lit_scene).max(0)
        self.mask: Mask = self.difference > tolerance
        self.share = float(self.mask.mean())

    @cached_property
    def is_only_light(self) -> bool:
        """Whether hardly any edge has come or gone, as under a soft shadow or another lamp."""
        now, before = _edges(self._picture), self._scene_edges
        differs = np.maximum(now, before) > 2 * np.minimum(now, before) + 0.7 * MIN_CONTRAST
        return bool((differs & self.mask).sum() <= 0.5 * np.sqrt(self.mask.sum()))

    @cached_property
    def outline_ratio(self) -> float:
        """How much sharper the mask's outline is now. It is above 1 if a thing has come, and below if one has gone."""
        outline = grown(self.mask) & grown(~self.mask)
        return float((_edges(self._picture)[outline].sum() + 1) / (self._scene_edges[outline].sum() + 1))

    @cached_property
    def is_everywhere(self) -> bool:
        """Whether the change is spread over the picture, as when the camera was moved."""
        axes = zip(np.nonzero(self.mask), self.mask.shape, strict=True)
        return all(places.std() > 0.2 * length for places, length in axes)

    @cached_property
    def is_cut_off(self) -> bool:
        """Whether the change reaches one edge of the picture but not the opposite one, like a part that is half in."""
        mask = self.mask
        top, bottom, left, right = (edge.mean() > 0.05 for edge in (mask[0], mask[-1], mask[:, 0], mask[:, -1]))
        return bool(top != bottom or left != right)

    @cached_property
    def view_quality(self) -> float:
        """It is highest for a thing that is whole and in the middle, so that all parts are judged in the same place."""
        if not self.share:
            return 0.0
        body = self.mask & (self.difference > self.difference[self.mask].mean() / 2)  # without its shadow
        axes = zip(np.nonzero(body), body.shape, strict=True)
        off_centre = sum(abs((places.mean() + 0.5) / length - 0.5) for places, length in axes)
        area = body.sum()
        sides_at_edge = (area - body[1:-1, 1:-1].sum()) / np.sqrt(area)
        return float(np.sqrt(body.mean()) * (1 - off_centre) / (1 + sides_at_edge / 2))


def grown(mask: Mask) -> Mask:
    """Return the mask with the neighbours of its pixels."""
    result = mask.copy()
    result[1:] |= mask[:-1]
    result[:-1] |= mask[1:]
    result[:, 1:] |= mask[:, :-1]
    result[:, :-1] |= mask[:, 1:]
    return result


def _edges(picture: Thumbnail) -> NDArray[np.float32]:
    """Return each pixel's largest difference from a neighbour."""
    down = np.abs(picture[:, 1:] - picture[:, :-1]).max(0)
    across = np.abs(picture[:, :, 1:] - picture[:, :, :-1]).max(0)
    edges = np.zeros(picture.shape[1:], np.float32)
    for view, steps in ((edges[1:], down), (edges[:-1], down), (edges[:, 1:], across), (edges[:, :-1], across)):
        np.maximum(view, steps, out=view)
    return edges


def middle(values: NDArray[Any]) -> Any:
    """Return the median along the last axis. On so few values, `np.median` takes several times as long."""
    return np.sort(values)[..., values.shape[-1] // 2]

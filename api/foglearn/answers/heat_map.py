"""Turns a photo red where an anomaly model's patch scores approach and pass its threshold, for `--draw`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Final, NamedTuple

import numpy as np

from fog_common.wire.data.anomalies import ANOMALY_OUTPUT, PATCH_SCORES_OUTPUT, PATCHES_BOX_OUTPUT, SCORE_OUTPUT
from fog_common.wire.serving.deployment import Signature
from fog_learning.core.arrays import Array
from fog_learning.models.baseline import THRESHOLD_SCORE

if TYPE_CHECKING:
    from PIL.Image import Image

FIRST_RED, FULL_RED = 0.8, 1.25
"""The patch scores at which the red begins and is strongest, as multiples of the threshold."""
MAX_OPACITY: Final = 0.4
"""The defect must stay visible under the red."""


class HeatMap(NamedTuple):
    levels: Array
    """The score of each patch as a multiple of the threshold, as (rows, columns)."""
    edges: Array
    """The box that the patches cover, in fractions of the photo. It may reach beyond the photo."""


def heat_map_of(signature: Signature, outputs: Mapping[str, Array], row: int) -> HeatMap | None:
    """Return the heat map of one photo, or None if its outputs make none.

    A pushed model or an older export may not state its threshold. The score of an anomaly then stands in for it, and a
    normal photo stays clean.
    """
    threshold = THRESHOLD_SCORE if signature.baselines else signature.anomaly_threshold
    try:
        if not threshold:
            threshold = float(outputs[SCORE_OUTPUT][row].item()) if outputs[ANOMALY_OUTPUT][row] else 0.0
        scores = np.asarray(outputs[PATCH_SCORES_OUTPUT][row], float)
        edges = np.asarray(outputs[PATCHES_BOX_OUTPUT][row], float).reshape(4)
    except (LookupError, ValueError):
        return None
    has_area = np.isfinite(edges).all() and (edges[:2] < edges[2:]).all()
    if not (0 < threshold < np.inf and scores.ndim == 2 and scores.size and has_area):
        return None
    return HeatMap(scores / threshold, edges)


def draw_heat_map(image: Image, heat_map: HeatMap) -> None:
    """Tint the RGB image of the whole, upright photo."""
    from PIL.Image import Resampling, Transform, fromarray

    levels = np.nan_to_num(heat_map.levels, nan=FULL_RED)  # NaN counts as an anomaly
    opacities = np.interp(levels, (FIRST_RED, FULL_RED), (0, 255 * MAX_OPACITY))
    patches = fromarray(opacities.astype(np.uint8))
    corner, size = heat_map.edges[:2], heat_map.edges[2:] - heat_map.edges[:2]
    photo_in_patches = (np.array([[0, 0], [1, 1]]) - corner) / size * patches.size
    mask = patches.transform(image.size, Transform.EXTENT, photo_in_patches.ravel().tolist(), Resampling.BILINEAR)
    image.paste("red", mask=mask)

"""Makes the baseline of all photos together, and joins it with those of the cameras.

The first round's sums give its means and covariance. In the second, the nodes send histograms of their photos' distances
from it, for the threshold and the report. Only the blurring depends on which node has which photo.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from math import prod
from typing import Final

import numpy as np
from msgspec.structs import replace

from fog_common.disclosure import public
from fog_common.errors import OpError
from fog_learning.array_type import Array
from fog_learning.job.sums import MIN_EXAMPLES
from fog_learning.models.layers import Shape
from fog_learning.models.photo_baseline import (
    MAX_NAMED_PHOTOS,
    MAX_SCENES,
    Camera,
    PhotoBaselines,
    Tallies,
    Tally,
    UnusualPhoto,
)
from fog_learning.sums.base import symmetric_matrix, upper_triangle
from fog_learning.sums.baseline.photos.places import BIN_EDGES, PlaceModel, PlaceSums, threshold_of

IMPOSSIBLE_SUMS: Final = (
    "the nodes' sums cannot come from any photos, so a node is faulty; run the job again without it"
)


def empty_sums(shape: Shape) -> dict[str, Array]:
    """`distances` is the histogram of all learned photos. `tallies` has those of the cameras without their own baseline."""
    width = shape[0]
    return {
        "machines": np.zeros(1),
        "photos": np.zeros(1),
        "totals": np.zeros((prod(shape[1:]), width)),
        "products": np.zeros(width * (width + 1) // 2),
        "distances": np.zeros(len(BIN_EDGES)),
        "tallies": np.zeros((len(Tallies.__struct_fields__), len(BIN_EDGES))),
    }


def as_sent(sums: PlaceSums) -> dict[str, Array]:
    return {"photos": np.array([float(sums.photos)]), "totals": sums.totals, "products": upper_triangle(sums.products)}


def pooled_model(sums: Mapping[str, Array]) -> PlaceModel:
    count, totals = round(sums["photos"][0]), sums["totals"]
    if count < MIN_EXAMPLES:
        raise OpError(
            public(f"a baseline needs at least {MIN_EXAMPLES} photos on one node; add more, or use fewer nodes")
        )
    products = symmetric_matrix(sums["products"], totals.shape[1])
    # No patch is longer than 1, nor than 2 once it is blurred.
    if count < 1e9 and abs(totals).max() < 2 * count and products.trace() < 4 * count * len(totals):
        with suppress(np.linalg.LinAlgError):
            return PlaceModel(PlaceSums(count, totals, products))
    raise OpError(public(IMPOSSIBLE_SUMS))


def join_baselines(first: Mapping[str, Array], second: Mapping[str, Array], offers: Sequence[Camera]) -> PhotoBaselines:
    """Take the totals of both rounds. An offer without scenes has distances in place of its unusual photos' scores."""
    model = pooled_model(first)
    distances, histograms = np.rint(second["distances"]), np.rint(second["tallies"])
    if not all(((counts >= 0) & (counts < 1e8)).all() for counts in (distances, histograms)):
        raise OpError(public(IMPOSSIBLE_SUMS))
    pooled = model.scene(threshold_of(distances)) if distances.any() else None
    threshold = pooled.threshold if pooled else 1.0
    scores = BIN_EDGES / threshold
    tallies = Tallies(*(Tally(int(each.sum()), int(each @ (scores > 1)), float(each @ scores)) for each in histograms))
    names = dict.fromkeys(offer.name for offer in offers)
    cameras = tuple(_camera([offer for offer in offers if offer.name == name], threshold) for name in names)
    result = PhotoBaselines(pooled, cameras, model.photos, tallies)
    if not result.all_scenes:
        raise OpError(
            public("the threshold needs the scores of some photos; take `rating` out of a node's policy.withhold")
        )
    return _within_bounds(result)


def refitted_baselines(parent: PhotoBaselines, offers: Sequence[Camera]) -> PhotoBaselines:
    cameras = tuple({each.name: each for each in (*parent.cameras, *offers)}.values())
    return _within_bounds(replace(parent, cameras=cameras, photos=sum(each.photos for each in cameras)))


def _within_bounds(model: PhotoBaselines) -> PhotoBaselines:
    if len(model.all_scenes) > MAX_SCENES:
        raise OpError(public(f"a model holds up to {MAX_SCENES - 1} scenes of cameras; make one for each site"))
    return model


def _camera(offers: Sequence[Camera], threshold: float) -> Camera:
    """Several nodes may have photos of one camera. Of their own baselines, that from the most photos is taken."""
    best = max(offers, key=lambda offer: (bool(offer.scenes), offer.photos))
    if best.scenes:
        return best
    unusual = sorted((photo for offer in offers for photo in offer.unusual), key=lambda photo: -photo.score)
    return replace(
        best,
        photos=sum(offer.photos for offer in offers),
        left_out=sum(offer.left_out for offer in offers),
        unusual=tuple(UnusualPhoto(photo.file, photo.score / threshold) for photo in unusual[:MAX_NAMED_PHOTOS]),
    )

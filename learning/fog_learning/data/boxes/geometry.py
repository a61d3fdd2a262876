"""Turns the boxes of a label file into fractions of the upright photo, and those into fractions of the model's input."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

import numpy as np

from fog_common.wire.data.media import ImageInput
from fog_learning.array_type import Array
from fog_learning.data.boxes.folder import BoxFolder
from fog_learning.data.boxes.photo_labels import PhotoLabels
from fog_learning.data.boxes.photos import PhotoShape
from fog_learning.data.images.pixels import fitted_region

EDGE_TOLERANCE: Final = 0.01
"""A box that reaches beyond the edge by less than this fraction is clipped without a note."""
MIN_SIDE: Final = 1e-5
"""A side below this fraction is what rounding has left of none."""


def labels_stored_pixels(labels: PhotoLabels, shape: PhotoShape) -> bool | None:
    """Whether a turned photo was labelled as it is stored, rather than upright. None if its declared size cannot tell."""
    if shape.orientation < 5 or labels.declared_size is None:
        return None
    width, height = labels.declared_size
    if width == height or shape.width == shape.height:
        return None
    return (width > height) != (shape.width > shape.height)


def mostly_stored_pixels(photos: Iterable[tuple[PhotoLabels, PhotoShape]]) -> bool:
    """Whether most of the photos that can tell were labelled as they are stored, so that the others were too."""
    answers = [labels_stored_pixels(labels, shape) for labels, shape in photos]
    return answers.count(True) > answers.count(False)


def upright_boxes(folder: BoxFolder, labels: PhotoLabels, shape: PhotoShape, assumes_stored: bool) -> Array:
    """Return (objects, 5): the edges of the usable boxes in fractions of the upright photo, and their row in `labels`."""
    if not labels.edges:
        return np.empty((0, 5))
    written = np.array(labels.edges)
    edges = _ordered(written)
    if (edges != written).any():
        folder.note_files("boxes whose edges are reversed are put in order", labels.source)
    is_stored = labels_stored_pixels(labels, shape)
    if shape.orientation != 1 and is_stored is None:
        is_stored = assumes_stored
        folder.note_files(
            "photos are turned by their EXIF tag, and the labels do not tell whether the tool showed them so; "
            f"the boxes are taken to be on the {'stored pixels' if is_stored else 'upright photo'}",
            labels.source,
        )
    elif is_stored:
        folder.note_files("boxes that were drawn without the EXIF rotation are turned with the photo", labels.source)
    if labels.in_pixels:
        size = (shape.height, shape.width) if is_stored and shape.orientation >= 5 else (shape.width, shape.height)
        edges = edges / (2 * _labelled_size(folder, labels, edges, size))
    if is_stored:
        edges = _turned(edges, shape.orientation)
    if edges.min() < -EDGE_TOLERANCE or edges.max() > 1 + EDGE_TOLERANCE:
        folder.note_files("boxes that reach beyond the photo are cut at its edge", labels.source)
    edges = edges.clip(0, 1)
    rows = np.flatnonzero(_has_area(edges)).tolist()
    if len(rows) < len(edges):
        folder.note_files("boxes without area inside the photo are left out", labels.source)
    row_by_box = {(labels.names[row], labels.edges[row]): row for row in reversed(rows)}
    if len(row_by_box) < len(rows):
        folder.note_files("a box that is written twice counts once", labels.source)
        rows = sorted(row_by_box.values())
    return np.column_stack([edges[rows], rows])


def fitted_boxes(boxes: Array, shape: PhotoShape, image: ImageInput) -> Array:
    """Move boxes from the upright photo to the model's input, and drop those that a crop cuts off."""
    left, top, right, bottom = region = fitted_region((shape.width, shape.height), image)
    if region == (0, 0, 1, 1):
        return boxes
    edges = ((boxes[:, :4] - 2 * (left, top)) / (2 * (right - left, bottom - top))).clip(0, 1)
    return np.asarray(np.column_stack([edges, boxes[:, 4]])[_has_area(edges)])


def _labelled_size(folder: BoxFolder, labels: PhotoLabels, edges: Array, size: tuple[int, int]) -> tuple[float, float]:
    """Return the width and height to which the numbers in a label file refer, given the photo's own `size`."""
    if edges.max() <= 1 + EDGE_TOLERANCE and (edges % 1).any():
        folder.note_files("boxes that lie within one pixel are read as fractions of the photo", labels.source)
        return 1, 1
    declared = labels.declared_size
    if declared is None or declared == size:
        return size
    fits_declared, fits_photo = (
        (edges[:, 2:] <= np.multiply(limit, 1 + EDGE_TOLERANCE)).all() for limit in (declared, size)
    )
    if fits_photo and (declared == size[::-1] or not fits_declared):
        folder.note_files("the declared size is not that of the photo, and is ignored; check the boxes", labels.source)
        return size
    folder.note_files(
        "the declared size is not that of the photo, so the boxes are scaled as if it had been resized", labels.source
    )
    return declared


def _turned(edges: Array, orientation: int) -> Array:
    """Move boxes from the stored pixels to the upright photo."""
    x, y = edges[:, ::2], edges[:, 1::2]
    if orientation >= 5:
        x, y = y, x
    x = 1 - x if orientation in (2, 3, 6, 7) else x
    y = 1 - y if orientation in (3, 4, 7, 8) else y
    return _ordered(np.stack([x, y], 2).reshape(-1, 4))


def _ordered(edges: Array) -> Array:
    return np.sort(edges.reshape(-1, 2, 2), axis=1).reshape(-1, 4)


def _has_area(edges: Array) -> Array:
    return np.asarray((edges[:, 2:] - edges[:, :2] >= MIN_SIDE).all(1))

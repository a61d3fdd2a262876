"""Loads a data set of photos with boxes, which is the same whether its labels are COCO JSON, YOLO or Pascal VOC.

The photos of a part are in the order of their names. The classes are those that have a box, sorted by name, so the
numbers in the label files do not matter.

It also turns the boxes of a label file into fractions of the upright photo, and those into fractions of the model's input.
"""

from __future__ import annotations

import unicodedata
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path
from typing import Final

import numpy as np
from msgspec.structs import replace as replace_keys

from fog_common.wire.data.media import ImageInput
from fog_learning.array_type import Array
from fog_learning.data.base import Dataset, LoadOptions, rows_of
from fog_learning.data.box_targets import box_targets
from fog_learning.data.boxes.folder import BoxFolder
from fog_learning.data.boxes.formats import open_folder, read_labels
from fog_learning.data.boxes.parts import divide_photos
from fog_learning.data.boxes.photo_labels import PhotoLabels, label_error
from fog_learning.data.boxes.photos import PhotoReader, PhotoShape
from fog_learning.data.copies import equal_files
from fog_learning.data.ids import try_parse_ids
from fog_learning.data.images.bit_depth import MEASURE_BITS
from fog_learning.data.images.pixels import fitted_region
from fog_learning.data.labels import merged_labels_note, normalise_label
from fog_learning.data.train_test import refuse_column_options, split_train_test
from fog_learning.job.detector import DEFAULT_SIZE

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


MAX_CLASS_NAME_CHARS: Final = 200


def load_box_photos(name: str, path: Path, options: LoadOptions) -> Dataset:
    """Load the photos below `path` with their boxes. Raise `DataError` if it has no usable labels."""
    folder = open_folder(path)
    refuse_column_options(path, options)
    labels, part_lists = read_labels(folder)
    with_boxes = {photo for photo, photo_labels in labels.items() if photo_labels.names}
    parts = divide_photos(folder, labels, part_lists, with_boxes)
    files = [photo for part in parts for photo in sorted(part, key=lambda photo: (photo.name, photo.parts))]
    image = options.image_input or ImageInput(
        options.image.height_and_width or DEFAULT_SIZE, fit=options.image.fit or "stretch", bits=MEASURE_BITS
    )
    unaugmented = replace_keys(options.image, augment=())  # the boxes would not follow
    reader = PhotoReader(folder.root, files, replace(options, image=unaugmented, image_input=image))
    rows = [row for row in range(len(files)) if row not in reader.broken_rows]
    y, class_names = _targets(folder, reader, {row: labels[files[row]] for row in rows}, image)
    ids, no_ids_reason = try_parse_ids(f"{path}, names of the photos", [files[row].stem for row in rows], False)
    train_count = sum(row < len(parts[0]) for row in rows)
    train, test = np.split(np.arange(len(rows)), [train_count])
    if not len(test) and options.hold_out_test:
        train, test = split_train_test(name, y, None, ids)
    tested = {files[rows[index]] for index in test}
    copies = {file for equal in equal_files(files) if tested.intersection(equal) for file in equal} - tested
    folder.note_files("copies of test photos are not trained on", *sorted(copies))
    train = train[[files[rows[index]] not in copies for index in train]]
    x = reader.select_rows(rows)
    written_names = {written for row in rows for written in labels[files[row]].names}
    return Dataset(
        name,
        x[train],
        y[train],
        x[test],
        y[test],
        max(1, len(class_names)),
        class_names=class_names,
        ids=rows_of(ids, train),
        test_ids=rows_of(ids, test),
        no_ids_reason=no_ids_reason,
        origin=str(path),
        notes=(*merged_labels_note(path, written_names), *folder.notes(), *reader.notes),
        image=reader.image,
    )


def _targets(
    folder: BoxFolder, reader: PhotoReader, labels_by_row: dict[int, PhotoLabels], image: ImageInput
) -> tuple[Array, tuple[str, ...]]:
    """Return the boxes of these rows in fractions of the model's input, and the names of their classes."""
    photos = [(labels, reader.shapes[row]) for row, labels in labels_by_row.items()]
    assumes_stored = mostly_stored_pixels(photos)
    upright = [upright_boxes(folder, labels, shape, assumes_stored) for labels, shape in photos]
    written_by_photo = [
        [labels.names[int(row)] for row in boxes[:, 4].tolist()]
        for (labels, _), boxes in zip(photos, upright, strict=True)
    ]
    sources = {
        name: labels.source for (labels, _), names in zip(photos, written_by_photo, strict=True) for name in names
    }
    class_by_written = {written: _class_name(written, source) for written, source in sources.items()}
    class_names = _sorted_names(class_by_written.values())
    if not class_names:
        folder.note("none of its photos has a box, so they only show what is no object")
    number_by_class = {name: number for number, name in enumerate(class_names)}
    fitted = []
    for (labels, shape), boxes, names in zip(photos, upright, written_by_photo, strict=True):
        boxes[:, 4] = [number_by_class[class_by_written[written]] for written in names]
        fitted.append(fitted_boxes(boxes, shape, image))
        if len(fitted[-1]) < len(boxes):
            folder.note_files("objects are lost, because data.image.fit crops the photos", labels.source)
    return box_targets(fitted), class_names


def _class_name(written: str, source: Path) -> str:
    name = normalise_label(unicodedata.normalize("NFC", written))
    is_readable = all(unicodedata.category(character) not in ("Cc", "Cs") for character in name)
    if not name or not is_readable or len(name) > MAX_CLASS_NAME_CHARS:
        raise label_error(source, "has a box whose class name is empty, very long or not readable text; rename it")
    return name


def _sorted_names(names: Iterable[str]) -> tuple[str, ...]:
    distinct = set(names)
    return tuple(sorted(distinct, key=int) if all(map(str.isdecimal, distinct)) else sorted(distinct))

"""Loads a data set of photos with boxes, which is the same whether its labels are COCO JSON, YOLO or Pascal VOC.

The photos of a part are in the order of their names. The classes are those that have a box, sorted by name, so the
numbers in the label files do not matter.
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
from fog_learning.data.boxes.geometry import fitted_boxes, mostly_stored_pixels, upright_boxes
from fog_learning.data.boxes.parts import divide_photos
from fog_learning.data.boxes.photo_labels import PhotoLabels, label_error
from fog_learning.data.boxes.photos import PhotoReader
from fog_learning.data.copies import equal_files
from fog_learning.data.ids import try_parse_ids
from fog_learning.data.images.bit_depth import MEASURE_BITS
from fog_learning.data.labels import merged_labels_note, normalise_label
from fog_learning.data.train_test import refuse_column_options, split_train_test
from fog_learning.job.detector import DEFAULT_SIZE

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

"""Load a data set, or the images to predict, from folders of images with one folder per class.

Each image becomes one row.
"""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Final

from fog_learning.data.base import DataError, Dataset, LoadOptions
from fog_learning.data.class_folders import (
    FileKind,
    files_by_class,
    files_of,
    find_part_roots,
    folder_labels,
    skipped_file_notes,
    unused_file_notes,
    usable_files,
)
from fog_learning.data.ids import try_parse_ids
from fog_learning.data.images.rows import ImageRowReader
from fog_learning.data.labels import labels_as_targets, merged_labels_note
from fog_learning.data.train_test import LabelledRows, assemble_dataset, refuse_column_options

IMAGE_SUFFIXES: Final = (
    ".png",
    ".jpg",
    ".jpeg",
    ".jfif",
    ".jpe",
    ".bmp",
    ".gif",
    ".tif",
    ".tiff",
    ".webp",
    ".pgm",
    ".ppm",
    ".heic",
    ".heif",
)
IMAGES: Final = FileKind("images", IMAGE_SUFFIXES, ", ".join(suffix[1:] for suffix in IMAGE_SUFFIXES))


def load_image_folders(name: str, path: Path, options: LoadOptions) -> Dataset | None:
    """Load a data set from one folder per class, or return None if `path` holds no images.

    The class folders lie directly in `path`, or in `train/` and `test/`. An empty folder is a class without images. The
    data set's notes count the skipped files. See `ImageRowReader` for the errors.
    """
    if not path.is_dir():
        return None
    roots, unused_folders = find_part_roots(path, IMAGES, flat_parts=not options.labelled)
    classes_by_part = [files_by_class(root, IMAGES) for root in roots]
    if not options.labelled:  # a job without labels needs no class folders
        classes_by_part = [
            classes if any(classes.values()) else {"": IMAGES.files_in(root)}
            for root, classes in zip(roots, classes_by_part, strict=True)
        ]
    classes_by_part, left_out, left_out_notes = usable_files(roots, classes_by_part, options)
    roots = roots[: len(classes_by_part)]
    all_files = files_of(*classes_by_part)
    if not all_files:
        return None
    refuse_column_options(path, options)
    reader = ImageRowReader(path, all_files, options)
    parts = []
    row_by_file = {file: row for row, file in enumerate(all_files) if row not in reader.broken_rows}
    images_by_part = [[file for file in files_of(classes) if file in row_by_file] for classes in classes_by_part]
    for root, images_by_class, images in zip(roots, classes_by_part, images_by_part, strict=True):
        labels = folder_labels(root, images_by_class, row_by_file)
        ids, no_ids_reason = None, None
        if options.with_ids:  # the file names may serve as the examples' ids
            stems = [file.stem for file in images]
            ids, no_ids_reason = try_parse_ids(f"{root}, names of the images", stems, required=False)
        pixels = reader.select_rows([row_by_file[file] for file in images])
        y = labels_as_targets(root, labels) if options.regression else labels
        parts.append(LabelledRows(root, pixels, y, ids=ids, no_ids_reason=no_ids_reason))
    label_notes = merged_labels_note(path, (name for classes in classes_by_part for name in classes))
    notes = (
        *left_out_notes,
        *label_notes,
        *reader.notes,
        *unused_file_notes(path, IMAGES, all_files + left_out, unused_folders),
    )
    test = parts[1] if len(parts) > 1 else None
    dataset = assemble_dataset(name, path, parts[0], test, notes=notes, hold_out_test=options.hold_out_test)
    if not (options.labelled or options.hold_out_test):
        names = [
            tuple(file.relative_to(root).as_posix() for file in images)
            for root, images in zip(roots, images_by_part, strict=True)
        ]
        dataset = replace(dataset, files=(names[0], () if test is None else names[1]))
    return replace(dataset, image=reader.image)  # records how the images were resized and cropped


def read_prediction_images(
    path: Path, options: LoadOptions, colour: bool
) -> tuple[LabelledRows, tuple[str, ...], tuple[str, ...]]:
    """Read the images to predict from one file, one folder, or folders that are named after the labels.

    If `colour` is set, grey images are given three channels.

    Returns:
        The images, their file names, and notes for the user.
    """
    classes = files_by_class(path, IMAGES) if path.is_dir() and not IMAGES.files_in(path) else {}
    files = files_of(classes)
    if not files:
        files = IMAGES.files_in(path) if path.is_dir() else [path]
    if not files:
        raise DataError(
            f"{path} holds no image ({', '.join(IMAGE_SUFFIXES)}); if it has a CSV or npz file, name that file",
            "its folders hold no image",
        )
    reader = ImageRowReader(path, files, options, colour)
    row_by_file = {file: row for row, file in enumerate(files) if row not in reader.broken_rows}
    labels = folder_labels(path, classes, row_by_file) if classes else None
    notes = tuple(reader.notes)
    if path.is_dir():
        notes += tuple(skipped_file_notes(path, IMAGES, files, "in a folder that is not read"))
    part = LabelledRows(
        path,
        reader.select_rows([*row_by_file.values()]),
        labels_as_targets(path, labels) if labels is not None and options.regression else labels,
    )
    names = tuple(str(file.relative_to(path)) if path.is_dir() else file.name for file in row_by_file)
    return part, names, notes

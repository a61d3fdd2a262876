"""Load a data set, or the images to predict, from folders of images with one folder per class.

A "part" is the training or the test part of the data set, and its root is the folder that holds its class folders. Each
image becomes one row. Notes are warnings for the user. The second argument of a `DataError` is the message that a node
with private data reports instead of the first.
"""

from __future__ import annotations

import os
import re
from collections.abc import Container, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Final

import numpy as np

from fog_learning.data.base import DataError, Dataset, LoadOptions
from fog_learning.data.ids import try_parse_ids
from fog_learning.data.images.rows import ImageRowReader, format_file_count
from fog_learning.data.labels import Labels, labels_as_targets, merged_labels_note, normalise_label
from fog_learning.data.train_test import (
    VALIDATION_NAMES,
    LabelledRows,
    assemble_dataset,
    list_visible,
    refuse_column_options,
    unused_validation_note,
)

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
TRAIN_FOLDERS: Final = ("train", "training")
TEST_FOLDERS: Final = ("test", "testing", *VALIDATION_NAMES)
"""The first of these folders that exists holds the test part."""
SYSTEM_FILE_NAMES: Final = ("thumbs.db", "desktop.ini")
MAX_FOLDER_DEPTH: Final = 8
"""How many levels of subfolders are searched inside a class folder."""


def load_image_folders(name: str, path: Path, options: LoadOptions) -> Dataset | None:
    """Load a data set from one folder per class, or return None if `path` holds no images.

    The class folders lie directly in `path`, or in `train/` and `test/`. An empty folder is a class without images. The
    data set's notes count the skipped files. See `ImageRowReader` for the errors.
    """
    if not path.is_dir():
        return None
    roots, unused_folders = _find_part_roots(path, options.legacy_rules)
    classes_by_part = [_images_by_class(root) for root in roots]
    files_by_part = [
        [file for images in images_by_class.values() for file in images] for images_by_class in classes_by_part
    ]
    all_files = [file for part in files_by_part for file in part]
    if not all_files:
        return None
    refuse_column_options(path, options)
    reader = ImageRowReader(path, all_files, options)
    parts = []
    row_by_file = {file: row for row, file in enumerate(all_files) if row not in reader.broken_rows}
    for root, images_by_class, part_files in zip(roots, classes_by_part, files_by_part, strict=True):
        images = [file for file in part_files if file in row_by_file]
        labels = _folder_labels(root, images_by_class, row_by_file)
        ids, no_ids_reason = None, None
        if options.with_ids:  # the file names may serve as the examples' ids
            stems = [file.stem for file in images]
            ids, no_ids_reason = try_parse_ids(f"{root}, names of the images", stems, required=False)
        pixels = reader.select_rows([row_by_file[file] for file in images])
        y = labels_as_targets(root, labels) if options.regression else labels
        parts.append(LabelledRows(root, pixels, y, ids=ids, no_ids_reason=no_ids_reason))
    validation_notes = [unused_validation_note(path, folder.name) for folder in unused_folders]
    validation_files = [file for folder in unused_folders for file in _walk_files(folder)]
    label_notes = merged_labels_note(path, (name for classes in classes_by_part for name in classes))
    notes = (*label_notes, *reader.notes, *validation_notes, *_skipped_file_notes(path, all_files + validation_files))
    test = parts[1] if len(parts) > 1 else None
    dataset = assemble_dataset(name, path, parts[0], test, notes=notes, hold_out_test=options.hold_out_test)
    return replace(dataset, image=reader.image)  # records how the images were resized and cropped


def read_prediction_images(
    path: Path, options: LoadOptions, colour: bool
) -> tuple[LabelledRows, tuple[str, ...], tuple[str, ...]]:
    """Read the images to predict from one file, one folder, or folders that are named after the labels.

    If `colour` is set, grey images are given three channels.

    Returns:
        The images, their file names, and notes for the user.
    """
    classes = _images_by_class(path) if path.is_dir() and not images_in(path) else {}
    files = [file for images in classes.values() for file in images]
    if not files:
        files = images_in(path) if path.is_dir() else [path]
    if not files:
        raise DataError(
            f"{path} holds no image ({', '.join(IMAGE_SUFFIXES)}); if it has a CSV or npz file, name that file",
            "its folders hold no image",
        )
    reader = ImageRowReader(path, files, options, colour)
    row_by_file = {file: row for row, file in enumerate(files) if row not in reader.broken_rows}
    labels = _folder_labels(path, classes, row_by_file) if classes else None
    notes = tuple(reader.notes)
    if path.is_dir():
        notes += tuple(_skipped_file_notes(path, files, "in a folder that is not read"))
    part = LabelledRows(
        path,
        reader.select_rows([*row_by_file.values()]),
        labels_as_targets(path, labels) if labels is not None and options.regression else labels,
    )
    names = tuple(str(file.relative_to(path)) if path.is_dir() else file.name for file in row_by_file)
    return part, names, notes


def images_in(folder: Path) -> list[Path]:
    """Return the image files directly in a folder, sorted by name."""
    return [file for file in list_visible(folder) if _is_image(file) and file.is_file()]


def _is_image(file: Path) -> bool:
    return file.suffix.lower() in IMAGE_SUFFIXES


def _walk_files(folder: Path, max_depth: int = MAX_FOLDER_DEPTH) -> Iterator[Path]:
    """Yield the files in a folder and its subfolders in name order, without following links to a parent folder."""
    for entry in list_visible(folder):
        if not entry.is_dir():
            yield entry
        elif max_depth and os.access(entry, os.R_OK):
            links_to_parent = entry.is_symlink() and folder.resolve().is_relative_to(entry.resolve())
            if not links_to_parent:
                yield from _walk_files(entry, max_depth - 1)


def _find_part_roots(path: Path, legacy_rules: bool) -> tuple[list[Path], list[Path]]:
    """Return the training folder followed by the test folder if there is one, and the unused validation folders.

    Exact names such as `train` win over names such as `seg_train`. The latter do not count if another subfolder,
    say `cat`, holds images directly. That one is a class, so `seg_train` is then taken for a class too.
    """
    test_names = tuple(name for name in TEST_FOLDERS if name != "dev" or not legacy_rules)
    subfolders = [entry for entry in list_visible(path) if entry.is_dir()]
    subfolders.sort(key=lambda entry: len(entry.name))
    folders = [(set(re.findall("[a-z]+", entry.name.lower())), entry) for entry in subfolders]
    has_class_folder = any(
        images_in(entry)
        for name_words, entry in folders
        if name_words.isdisjoint(TRAIN_FOLDERS + test_names) and os.access(entry, os.R_OK)
    )

    def folders_named(names: tuple[str, ...]) -> list[Path]:
        exact_matches = [entry for name in names for _, entry in folders if entry.name.lower() == name]
        partial_matches = [
            entry for name in names for name_words, entry in folders if name in name_words and not has_class_folder
        ]
        return [
            entry
            for entry in exact_matches + partial_matches
            if not images_in(entry) and any(map(_is_image, _walk_files(entry)))
        ]

    train_folders = folders_named(TRAIN_FOLDERS)
    if not train_folders:
        return [path], []
    train = train_folders[0]
    # `dev` comes last even if its name is exact, because it is also a common name for other things.
    test_folders = [entry for entry in folders_named(test_names) if entry != train]
    test_folders.sort(key=lambda entry: entry.name.lower() == "dev")
    roots = [train, *test_folders[:1]]
    return roots, [entry for entry in dict.fromkeys(folders_named(VALIDATION_NAMES)) if entry not in roots]


def _images_by_class(root: Path) -> dict[str, list[Path]]:
    """Map each class folder's name to its images. A folder that holds only other files is not a class.

    Raise `DataError` if the classes could equally be the folders one level down.
    """
    folders = [folder for folder in list_visible(root) if folder.is_dir()]
    classes = {}
    for folder in folders:
        images = [*filter(_is_image, _walk_files(folder))]
        if images or not list_visible(folder):
            classes[folder.name] = images
    # For each class, the subfolders in which its images lie. "" stands for the class folder itself.
    subfolder_names = [
        {file.relative_to(root).parts[1] if file.parent.parent != root else "" for file in images}
        for images in classes.values()
        if images
    ]
    all_in_subfolders = bool(subfolder_names) and not any("" in names for names in subfolder_names)
    common_subfolders = sorted(set.intersection(*subfolder_names)) if all_in_subfolders else []
    if common_subfolders:
        raise DataError(
            f"{root}: the classes may be {', '.join([*classes][:3])} or the folders inside them, "
            f"{', '.join(common_subfolders[:3])}; put the images into CLASS/, or into train/CLASS/ and test/CLASS/",
            "it is unclear which folders are the classes; "
            "put the images into CLASS/, or into train/CLASS/ and test/CLASS/",
        )
    return classes


def _skipped_file_notes(
    path: Path, images: list[Path], unused_image_reason: str = "in no class of the training or test part"
) -> list[str]:
    """Return notes about the files under `path` that are not in `images`, with the reason for each group."""
    used_images = set(images)
    skipped_files = [
        file for file in _walk_files(path) if file not in used_images and file.name.lower() not in SYSTEM_FILE_NAMES
    ]
    reasons = {
        f"not {', '.join(suffix[1:] for suffix in IMAGE_SUFFIXES)}": [
            file for file in skipped_files if not _is_image(file)
        ],
        unused_image_reason: [file for file in skipped_files if _is_image(file)],
    }
    return [
        f"{path}: left out, as {reason}: {format_file_count([file.relative_to(path) for file in files])}"
        for reason, files in reasons.items()
        if files
    ]


def _folder_labels(root: Path, classes: dict[str, list[Path]], readable: Container[Path]) -> Labels:
    """Label each readable image with the name of its class folder."""
    for folder in classes:
        if not folder.isprintable():  # this also catches names that are not valid UTF-8
            raise DataError(
                f"{root / folder}: the name of the folder, which is a class, is not readable text; rename it",
                "the name of a folder, which is a class, is not readable text; rename it",
            )
    images_per_class = [sum(file in readable for file in images) for images in classes.values()]
    return Labels(np.repeat(np.arange(len(classes)), images_per_class), tuple(map(normalise_label, classes)))

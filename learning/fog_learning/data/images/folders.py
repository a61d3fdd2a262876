"""Data sets from folders of images, one folder per class."""

from __future__ import annotations

import os
import re
from collections.abc import Container, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Final

import numpy as np

from fog_learning.data.base import Columns, DataError, Dataset
from fog_learning.data.ids import found_ids
from fog_learning.data.images.rows import ImageRows, counted
from fog_learning.data.labels import Labels, values_of, word
from fog_learning.data.train_test import LabelledRows, assembled, refuse_columns, visible

IMAGE_SUFFIXES: Final = (".png", ".jpg", ".jpeg", ".jfif", ".jpe", ".bmp", ".gif", ".tif", ".tiff", ".webp", ".pgm", ".ppm", ".heic", ".heif")
TRAIN_FOLDERS: Final = ("train", "training")
TEST_FOLDERS: Final = ("test", "testing", "val", "valid", "validation")
"""The first that is there holds the test part."""
OF_VIEWERS: Final = ("thumbs.db", "desktop.ini")
DEEPEST: Final = 8
"""Levels of folders inside a class."""


def load_folders(name: str, place: Path, columns: Columns) -> Dataset | None:
    """A data set from {class}/**/IMAGE, or train/{class}/… and test/{class}/…; None without images. A folder without any file is a class without
    images. The notes count the files that are left out. DataError as of ImageRows."""
    if not place.is_dir():
        return None
    roots = _roots(place)
    classes = [_classes(root) for root in roots]
    files = [[file for images in each.values() for file in images] for each in classes]
    if not (every := [file for part in files for file in part]):
        return None
    refuse_columns(place, columns)
    reader, parts = ImageRows(place, every, columns), []
    rows = {file: row for row, file in enumerate(every) if row not in reader.broken}
    for root, each, found in zip(roots, classes, files, strict=True):
        images, labels = [file for file in found if file in rows], _labels(root, each, rows)
        ids, no_ids = found_ids(f"{root}, names of the images", [file.stem for file in images], named=False) if columns.with_ids else (None, None)
        pixels = reader.rows([rows[file] for file in images])
        parts.append(LabelledRows(root, pixels, values_of(root, labels) if columns.numbers else labels, ids=ids, no_ids=no_ids))
    notes = (*reader.notes, *_left_out(place, every))
    return replace(
        assembled(name, place, parts[0], parts[1] if len(parts) > 1 else None, notes=notes, holds_out=columns.holds_out), image=reader.image
    )


def asked_images(place: Path, columns: Columns, colour: bool) -> tuple[LabelledRows, tuple[str, ...], tuple[str, ...]]:
    """(images about which a finished model is asked, their files, notes): one file, those of a folder, or of folders whose names are the labels.
    colour: the model takes 3 channels, which grey images are then given."""
    classes = _classes(place) if place.is_dir() and not images_in(place) else {}
    files = [file for images in classes.values() for file in images] or (images_in(place) if place.is_dir() else [place])
    if not files:
        raise DataError(
            f"{place} holds no image ({', '.join(IMAGE_SUFFIXES)}); if it has a CSV or npz file, name that file", "its folders hold no image"
        )
    reader = ImageRows(place, files, columns, colour)
    rows = {file: row for row, file in enumerate(files) if row not in reader.broken}
    labels = _labels(place, classes, rows) if classes else None
    notes = (*reader.notes, *(_left_out(place, files, "in a folder that is not read") if place.is_dir() else ()))
    part = LabelledRows(place, reader.rows([*rows.values()]), values_of(place, labels) if labels is not None and columns.numbers else labels)
    return part, tuple(str(file.relative_to(place)) if place.is_dir() else file.name for file in rows), notes


def images_in(folder: Path) -> list[Path]:
    """Image files of a folder, by name."""
    return [file for file in visible(folder) if _is_image(file) and file.is_file()]


def _is_image(file: Path) -> bool:
    return file.suffix.lower() in IMAGE_SUFFIXES


def _below(folder: Path, levels: int = DEEPEST) -> Iterator[Path]:
    """The files in a folder and in its subfolders, by name. A link that leads back up is not followed."""
    for entry in visible(folder):
        if not entry.is_dir():
            yield entry
        elif levels and os.access(entry, os.R_OK) and not (entry.is_symlink() and folder.resolve().is_relative_to(entry.resolve())):
            yield from _below(entry, levels - 1)


def _roots(place: Path) -> list[Path]:
    """The folder with the classes of the training part, and that of the test part if there is one.

    A name such as `seg_train` counts after the plain ones, and not beside a folder that can only be a class.
    """
    folders = [(set(re.findall("[a-z]+", entry.name.lower())), entry) for entry in visible(place) if entry.is_dir()]
    folders.sort(key=lambda each: len(each[1].name))
    beside_class = any(images_in(entry) for words, entry in folders if words.isdisjoint(TRAIN_FOLDERS + TEST_FOLDERS) and os.access(entry, os.R_OK))

    def named(names: tuple[str, ...]) -> list[Path]:
        plain = [entry for name in names for _, entry in folders if entry.name.lower() == name]
        others = [entry for name in names for words, entry in folders if name in words and not beside_class]
        return [entry for entry in plain + others if not images_in(entry) and any(map(_is_image, _below(entry)))]

    train = named(TRAIN_FOLDERS)
    return [train[0], *(entry for entry in named(TEST_FOLDERS) if entry != train[0])][:2] if train else [place]


def _classes(root: Path) -> dict[str, list[Path]]:
    """Folder name -> its images; a folder with other files only is no class. DataError if the classes may as well be one level further down."""
    folders = [folder for folder in visible(root) if folder.is_dir()]
    classes = {folder.name: images for folder in folders if (images := [*filter(_is_image, _below(folder))]) or not visible(folder)}
    inner = [{file.relative_to(root).parts[1] if file.parent.parent != root else "" for file in images} for images in classes.values() if images]
    if inner and not any("" in names for names in inner) and (shared := sorted(set.intersection(*inner))):
        raise DataError(
            f"{root}: the classes may be {', '.join([*classes][:3])} or the folders inside them, {', '.join(shared[:3])}; put the images into "
            "CLASS/, or into train/CLASS/ and test/CLASS/",
            "it is unclear which folders are the classes; put the images into CLASS/, or into train/CLASS/ and test/CLASS/",
        )
    return classes


def _left_out(place: Path, images: list[Path], apart: str = "in no class of the training or test part") -> list[str]:
    """Sentences about the files below the place that are not among the images. apart: why an image is not."""
    taken = set(images)
    others = [file for file in _below(place) if file not in taken and file.name.lower() not in OF_VIEWERS]
    reasons = {
        f"not {', '.join(suffix[1:] for suffix in IMAGE_SUFFIXES)}": [file for file in others if not _is_image(file)],
        apart: [file for file in others if _is_image(file)],
    }
    return [f"{place}: left out, as {why}: {counted([file.relative_to(place) for file in files])}" for why, files in reasons.items() if files]


def _labels(root: Path, classes: dict[str, list[Path]], readable: Container[Path]) -> Labels:
    for folder in classes:
        if not folder.isprintable():  # bytes that are not UTF-8 are such characters, too
            raise DataError(
                f"{root / folder}: the name of the folder, which is a class, is not readable text; rename it",
                "the name of a folder, which is a class, is not readable text; rename it",
            )
    return Labels(
        np.repeat(np.arange(len(classes)), [sum(file in readable for file in images) for images in classes.values()]), tuple(map(word, classes))
    )

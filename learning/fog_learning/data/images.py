"""Data sets from folders of images, one folder per class."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from fog_learning.data.arrays import check_room, for_torch
from fog_learning.data.base import Columns, DataError, Dataset
from fog_learning.data.ids import found_ids
from fog_learning.data.labels import Labels, values_of, word
from fog_learning.data.parts import LabelledRows, assembled, refuse_columns, visible

if TYPE_CHECKING:
    import numpy as np

    Array = np.ndarray[Any, Any]

IMAGE_SUFFIXES: Final = (".png", ".jpg", ".jpeg", ".bmp", ".tif", ".tiff", ".webp")
TEST_FOLDERS: Final = ("test", "val", "valid", "validation")
"""The first that is there holds the test part."""
GREY: Final = ("1", "L", "I", "F", "I;16", "I;16B", "I;16L", "I;16N")
"""Pillow's modes of images with one channel."""


def load_folders(name: str, place: Path, columns: Columns) -> Dataset | None:
    """A data set from {class}/*.png|jpg|bmp|tif|webp, or train/{class}/… and test/{class}/…; None without images. A folder without any
    file is a class without images. DataError if the images differ in size or depth."""
    if not place.is_dir():
        return None
    folders = {entry.name.lower(): entry for entry in visible(place) if entry.is_dir()}
    roots = [place]
    if "train" in folders and not images_in(folders["train"]):
        roots = [folders["train"], *(folders[word] for word in TEST_FOLDERS if word in folders)][:2]
    classes = [_classes(root) for root in roots]
    files = [[file for images in each.values() for file in images] for each in classes]
    if not any(files):
        return None
    refuse_columns(place, columns)
    shape, dtype = _first(next(file for part in files for file in part), sum(map(len, files)))
    parts = []
    for root, each, images in zip(roots, classes, files, strict=True):
        labels = _labels(root, each)
        ids, no_ids = found_ids(f"{root}, names of the images", [file.stem for file in images], named=False) if columns.with_ids else (None, "")
        pixels = _pixels(images, shape, dtype)
        parts.append(LabelledRows(root, pixels, values_of(root, labels) if columns.numbers else labels, ids=ids, no_ids=no_ids))
    return assembled(name, place, parts[0], parts[1] if len(parts) > 1 else None)


def asked_images(place: Path, columns: Columns) -> tuple[LabelledRows, tuple[str, ...]]:
    """(images about which a finished model is asked, their files): one file, those of a folder, or of folders whose names are the labels."""
    classes = _classes(place) if place.is_dir() and not images_in(place) else {}
    files = [file for images in classes.values() for file in images] or (images_in(place) if place.is_dir() else [place])
    if not files:
        raise DataError(f"{place} holds no image ({', '.join(IMAGE_SUFFIXES)}); if it has a CSV or npz file, name that file")
    labels = _labels(place, classes) if classes else None
    part = LabelledRows(
        place, _pixels(files, *_first(files[0], len(files))), values_of(place, labels) if labels is not None and columns.numbers else labels
    )
    return part, tuple(str(file.relative_to(place)) if place.is_dir() else file.name for file in files)


def images_in(folder: Path) -> list[Path]:
    """Image files of a folder, by name."""
    return [file for file in visible(folder) if file.suffix.lower() in IMAGE_SUFFIXES and file.is_file()]


def _classes(root: Path) -> dict[str, list[Path]]:
    """Folder name -> its images; a folder with other files only is no class."""
    folders = [folder for folder in visible(root) if folder.is_dir()]
    return {folder.name: images for folder in folders if (images := images_in(folder)) or not visible(folder)}


def _labels(root: Path, classes: dict[str, list[Path]]) -> Labels:
    import numpy as np

    for folder in classes:
        if not folder.isprintable():  # bytes that are not UTF-8 are such characters, too
            raise DataError(f"{root / folder}: the name of the folder, which is a class, is not readable text; rename it")
    return Labels(np.repeat(np.arange(len(classes)), [len(images) for images in classes.values()]), tuple(map(word, classes)))


# -- pixels --------------------------------------------------------------------------------


@contextmanager
def _opened(file: Path) -> Iterator[Any]:
    """The image, not yet unpacked. DataError if it is none, also for what is done with it."""
    try:
        from PIL import Image
    except ImportError:
        raise DataError(f"{file}: images need the package pillow; pip install pillow") from None
    try:
        with Image.open(file) as image:
            yield image
    except DataError:
        raise
    except Exception as error:  # pillow raises many kinds for a broken file
        raise DataError(f"{file} cannot be read as an image: {error}") from None


def _upright(image: Any) -> Array:
    """(channels, height, width) in the depth of the file, turned as its EXIF data say."""
    import numpy as np
    from PIL import ImageOps

    grey = image.mode in GREY
    image = ImageOps.exif_transpose(image)
    if image.mode == "1" or not grey:
        image = image.convert("L" if grey else "RGB")
    pixels = np.asarray(image)
    return pixels[None] if grey else pixels.transpose(2, 0, 1)


def _first(file: Path, count: int) -> tuple[tuple[int, ...], np.dtype[Any]]:
    """Shape and dtype of all `count` images, by the first one."""
    with _opened(file) as image:
        where = f"{file.parent.parent} with {count} images of {image.width} x {image.height}"
        check_room(where, count * image.width * image.height)  # a byte per pixel at least, before this one is unpacked
        pixels = for_torch(file, _upright(image))
    check_room(where, count * pixels.nbytes)
    return pixels.shape, pixels.dtype


def _pixels(files: list[Path], shape: tuple[int, ...], dtype: np.dtype[Any]) -> Array:
    """(files, *shape)"""
    import numpy as np

    rows = np.empty((len(files), *shape), dtype)
    for row, file in enumerate(files):
        with _opened(file) as image:
            if sorted(image.size) != sorted(shape[1:]):  # of another size, which may be too large to unpack
                raise DataError(f"{file} is {image.width} x {image.height}, the others {shape[2]} x {shape[1]}; all images must have the same size")
            pixels = for_torch(file, _upright(image))
        if pixels.shape != shape or pixels.dtype != dtype:
            raise DataError(
                f"{file} has shape {pixels.shape} of {pixels.dtype}, the others {shape} of {dtype} (channels, height, width); "
                "all images must have the same shape and type"
            )
        rows[row] = pixels
    return rows

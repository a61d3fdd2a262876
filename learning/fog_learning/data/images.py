"""Data sets from folders of images, one folder per class."""

from __future__ import annotations

import os
import re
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

IMAGE_SUFFIXES: Final = (".png", ".jpg", ".jpeg", ".jfif", ".jpe", ".bmp", ".gif", ".tif", ".tiff", ".webp", ".pgm", ".ppm")
TRAIN_FOLDERS: Final = ("train", "training")
TEST_FOLDERS: Final = ("test", "testing", "val", "valid", "validation")
"""The first that is there holds the test part."""
GREY: Final = ("1", "L", "I", "F", "I;16", "I;16B", "I;16L", "I;16N")
"""Pillow's modes of images with one channel."""
OF_VIEWERS: Final = ("thumbs.db", "desktop.ini")
DEEPEST: Final = 8
"""Levels of folders inside a class."""


def load_folders(name: str, place: Path, columns: Columns) -> Dataset | None:
    """A data set from {class}/**/IMAGE, or train/{class}/… and test/{class}/…; None without images. A folder without any file is a class without
    images. The notes count the files that are left out. DataError if the images differ in size or depth."""
    if not place.is_dir():
        return None
    roots = _roots(place)
    classes = [_classes(root) for root in roots]
    files = [[file for images in each.values() for file in images] for each in classes]
    if not (every := [file for part in files for file in part]):
        return None
    refuse_columns(place, columns)
    shape, dtype = _form(every)
    parts, notes = [], _left_out(place, every)
    for root, each, images in zip(roots, classes, files, strict=True):
        labels = _labels(root, each)
        ids, no_ids = found_ids(f"{root}, names of the images", [file.stem for file in images], named=False) if columns.with_ids else (None, "")
        pixels = _pixels(images, shape, dtype, notes)
        parts.append(LabelledRows(root, pixels, values_of(root, labels) if columns.numbers else labels, ids=ids, no_ids=no_ids))
    return assembled(name, place, parts[0], parts[1] if len(parts) > 1 else None, notes=tuple(notes))


def asked_images(place: Path, columns: Columns, colour: bool) -> tuple[LabelledRows, tuple[str, ...], tuple[str, ...]]:
    """(images about which a finished model is asked, their files, notes): one file, those of a folder, or of folders whose names are the labels.
    colour: the model takes 3 channels, which grey images are then given."""
    classes = _classes(place) if place.is_dir() and not images_in(place) else {}
    files = [file for images in classes.values() for file in images] or (images_in(place) if place.is_dir() else [place])
    if not files:
        raise DataError(f"{place} holds no image ({', '.join(IMAGE_SUFFIXES)}); if it has a CSV or npz file, name that file")
    labels = _labels(place, classes) if classes else None
    notes = _left_out(place, files, "in a folder that is not read") if place.is_dir() else []
    part = LabelledRows(
        place, _pixels(files, *_form(files, colour), notes), values_of(place, labels) if labels is not None and columns.numbers else labels
    )
    return part, tuple(str(file.relative_to(place)) if place.is_dir() else file.name for file in files), tuple(notes)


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
            "CLASS/, or into train/CLASS/ and test/CLASS/"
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
    return [f"{place}: left out, as {why}: {_counted([file.relative_to(place) for file in files])}" for why, files in reasons.items() if files]


def _counted(files: list[Path]) -> str:
    return f"1 file ({files[0]})" if len(files) == 1 else f"{len(files)} files ({', '.join(map(str, files[:3]))}{', …' if len(files) > 3 else ''})"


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


def _upright(image: Any, colour: bool) -> tuple[Array, bool]:
    """((channels, height, width) in the depth of the file, turned as its EXIF data say; whether a part was transparent). colour: 3 channels."""
    import numpy as np
    from PIL import Image, ImageOps

    image, transparent = ImageOps.exif_transpose(image), False
    if image.mode not in GREY and image.has_transparency_data:
        image = image.convert("RGBA")
        if transparent := image.getchannel("A").getextrema()[0] < 255:
            on_white = Image.alpha_composite(Image.new("RGBA", image.size, "white"), image)
            vanished = all(low == 255 for low, _ in on_white.getextrema()) and image.getchannel("A").getbbox()
            image = Image.alpha_composite(Image.new("RGBA", image.size, "black"), image) if vanished else on_white
    if image.mode not in GREY or (colour and image.mode in ("1", "L")):
        return np.asarray(image.convert("RGB")).transpose(2, 0, 1), transparent
    return np.asarray(image.convert("L") if image.mode == "1" else image)[None], False


def _is_grey(file: Path) -> bool:
    with _opened(file) as image:
        return image.mode in GREY


def _form(files: list[Path], colour: bool = False) -> tuple[tuple[int, ...], np.dtype[Any]]:
    """Shape and dtype of all images: those of the first one, in colour if any has colour or `colour` asks for it."""
    file, count = files[0], len(files)
    with _opened(file) as image:
        where = f"{file.parent.parent} with {count} images of {image.width} x {image.height}"
        check_room(where, count * image.width * image.height)  # a byte per pixel at least, before this one is unpacked
        pixels = for_torch(file, _upright(image, colour or not all(map(_is_grey, files)))[0])
    check_room(where, count * pixels.nbytes)
    return pixels.shape, pixels.dtype


def _pixels(files: list[Path], shape: tuple[int, ...], dtype: np.dtype[Any], notes: list[str]) -> Array:
    """(files, *shape). notes: gets a sentence about transparent images."""
    import numpy as np

    rows, filled = np.empty((len(files), *shape), dtype), []
    for row, file in enumerate(files):
        with _opened(file) as image:
            if sorted(image.size) != sorted(shape[1:]):  # of another size, which may be too large to unpack
                raise DataError(f"{file} is {image.width} x {image.height}, the others {shape[2]} x {shape[1]}; all images must have the same size")
            pixels, transparent = _upright(image, shape[0] == 3)
            pixels = for_torch(file, pixels)
        if pixels.shape != shape or pixels.dtype != dtype:
            raise DataError(
                f"{file} has shape {pixels.shape} of {pixels.dtype}, the others {shape} of {dtype} (channels, height, width); "
                "all images must have the same shape and type"
            )
        rows[row] = pixels
        filled += [file] if transparent else []
    if filled:
        notes.append(f"transparent parts are read as white, or as black if the rest is all white: {_counted(filled)}")
    return rows

"""Image files as rows of one shape: decoded when they are needed, with a bounded cache."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from math import prod
from pathlib import Path
from random import Random
from typing import Any, Final

import numpy as np

from fog_common.wire.data.media import ImageInput
from fog_learning.data.arrays import check_room, holds, memory_bytes
from fog_learning.data.base import Columns, DataError, Unclear
from fog_learning.data.images.augment import augmented
from fog_learning.data.images.pixels import GREY, MOST_PIXELS, BadImage, fitted, odd_exif_ignored, opened, reduced, upright
from fog_learning.data.lazy import LARGE_BYTES, LazyRows

log = logging.getLogger(__name__)
Array = np.ndarray[Any, Any]
DEFAULT_SIZE: Final = (224, 224)
PHOTO_PIXELS: Final = 1_000_000
"""Hardly any model is meant for larger images."""
DEEP: Final = frozenset(GREY) - {"1", "L"}
ORIENTATION: Final = 0x0112
"""The EXIF tag; from 5 on, width and height change places."""


class ImageRows:
    """A RowReader, whose rows are the files' places in the list. Unless only headers are read, it decodes each file once to find the broken ones.

    place: their folder. colour: grey images get three channels. DataError if none can be read, or if one cannot and `columns` refuses that.
    """

    def __init__(self, place: Path, files: Sequence[Path], columns: Columns, colour: bool = False) -> None:
        self._place, self._files, self._columns = place, files, columns
        self.augments = bool(columns.image.augment)
        self.broken: dict[int, str] = {}
        """Row -> what is wrong with its file."""
        self._notes: list[str] = []
        self._transparent: set[Path] = set()
        headers = {header for row in range(len(files)) if (header := self._header(row))}
        sizes, modes = {size for size, _ in headers}, {mode for _, mode in headers}
        self._wanted = columns.image_input or self._chosen(sizes, 3 if colour or modes - {*GREY} else 1)
        deep = modes <= DEEP and columns.image_input is None and self._wanted.channels == 1
        if modes & DEEP and not deep:
            self._notes.append(f"{place}: images of 16 bits are read with their upper 8")
        self.image = None if deep else self._wanted
        """How a file becomes a row; None for rows of more than 8 bits."""
        self.row_shape: tuple[int, ...] = self._wanted.shape
        self.dtype: np.dtype[Any] = np.dtype(np.uint8 if not deep else np.float32 if "F" in modes else np.int32)
        if columns.reading != "headers":
            self._decode_all()

    @property
    def notes(self) -> list[str]:
        """Sentences for a person, with one for each kind of broken file."""
        kinds: dict[str, list[int]] = {}
        for row, why in sorted(self.broken.items()):
            kinds.setdefault("".join(filter(str.isalpha, why)), []).append(row)
        broken = [
            f"{self._place}: left out {counted([self._files[row].relative_to(self._place) for row in rows])}, "
            f"{'which' if len(rows) == 1 else 'of which the first'} {self.broken[rows[0]]}"
            for rows in kinds.values()
        ]
        filled = sorted(self._transparent)
        transparent = [f"transparent parts are read as white, or as black if the rest is all white: {counted(filled)}"] if filled else []
        return [*broken, *self._notes, *transparent]

    def rows(self, chosen: Sequence[int]) -> Any:
        """These rows as x of a Dataset. chosen: rising, with every row between its ends that is not broken."""
        if self._columns.reading == "headers" or not self._whole:
            return LazyRows(self, np.array(chosen, np.int64))
        first = self._slots[chosen[0]] if chosen else 0
        return self._cache[first : first + len(chosen)]

    def read(self, rows: Array, seeds: Array | None = None) -> Array:
        x = np.empty((len(rows), *self.row_shape), self.dtype)
        for at, row in enumerate(rows.tolist()):
            pixels = self._stand_in(row) if (own := self._pixels(row)) is None else own
            x[at] = pixels if seeds is None else augmented(pixels, self._columns.image.augment, int(seeds[at]))
        return x

    def _header(self, row: int) -> tuple[tuple[int, int], str] | None:
        """(upright height and width, mode)."""
        try:
            with opened(self._files[row]) as image:
                from PIL.Image import Image

                width, height = image.size
                reduced(image, ImageInput(DEFAULT_SIZE))
                turned = False
                with odd_exif_ignored():
                    turned = Image.getexif(image).get(ORIENTATION) in (5, 6, 7, 8)  # the method of a PNG would decode it
                if turned:
                    width, height = upright(image)[0].size if image.format == "TIFF" else (height, width)  # some releases turn a TIFF themselves
                return (height, width), image.mode
        except BadImage as error:
            self._give_up(row, error)
            return None

    def _chosen(self, sizes: set[tuple[int, int]], channels: int) -> ImageInput:
        section, shape = self._columns.image, self._columns.input_shape
        size = section.sides
        if len(shape) == 3 and shape[0] in (1, 3):
            channels, size = shape[0], size or (shape[1], shape[2])
        if size is None and len(sizes) > 1:
            size = DEFAULT_SIZE
            self._notes.append(f"{self._place}: the images have {len(sizes)} sizes, and become 224 x 224 unless the job or its model has another")
        elif size is None and prod(min(sizes)) > PHOTO_PIXELS:
            size = min(sizes)
            advice = f"{self._place}: the images have {size[1]} x {size[0]} pixels; set data.image.size to what the model needs, such as 224"
            if self._columns.reading != "headers" and (prod(size) > MOST_PIXELS or len(self._files) * channels * prod(size) > memory_bytes()):
                raise Unclear(advice, "the images are large; set data.image.size to what the model needs")
            self._notes.append(advice)
        return ImageInput(size or min(sizes), 1 if channels == 1 else 3, section.fit or "crop")

    def _decode_all(self) -> None:
        count, row_bytes, budget = len(self._files), prod(self.row_shape) * self.dtype.itemsize, self._columns.image.cache_mb * 10**6
        self._whole = self._columns.reading == "whole" or (count * row_bytes <= min(budget, LARGE_BYTES) and not self.augments)
        held = count if self._whole else min(count, budget // row_bytes)
        check_room(f"{self._place} with {count} images of {self.row_shape[2]} x {self.row_shape[1]}", held * row_bytes)
        self._cache = np.empty((held, *self.row_shape), self.dtype)
        self._slots: dict[int, int] = {}
        self._cached: dict[int, int] = {}
        """Row -> its place in the cache, and the reverse."""
        self._random = Random(0)
        for row in range(count):
            self._pixels(row)

    def _pixels(self, row: int) -> Array | None:
        """None for a broken file. A random image leaves a full cache: the one that was used least recently is likely to be next in a pass."""
        if row in self._slots:
            return self._cache[self._slots[row]]
        if row in self.broken:
            return None
        try:
            pixels = self._decoded(self._files[row])
        except BadImage as error:
            self._give_up(row, error)
            return None
        if room := len(self._cache):
            slot = len(self._slots) if len(self._slots) < room else self._slots.pop(self._cached[self._random.randrange(room)])
            self._cache[slot], self._slots[row], self._cached[slot] = pixels, slot, row
        return pixels

    def _decoded(self, file: Path) -> Array:
        with opened(file) as stored:
            image, transparent = upright(reduced(stored, self._wanted))
            self._transparent.update([file] * transparent)
            if self.image is not None:
                return fitted(image, self._wanted)
            pixels = np.asarray(image)[None] if image.size[::-1] == self._wanted.size else fitted(image, self._wanted, deep=True)
        if not holds(pixels):
            raise BadImage("holds NaN or infinity; correct it")
        return pixels.astype(self.dtype)

    def _give_up(self, row: int, error: BadImage) -> None:
        self.broken[row], count = str(error), len(self._files)
        if self._columns.image.broken == "refuse" or count == 1:
            raise DataError(f"{self._files[row]} {error}", "an image cannot be read; correct or remove it")
        if len(self.broken) == count:
            raise DataError(
                f"{self._place}: none of its {count} images can be read; {self._files[row].name} {error}", "none of its images can be read"
            )

    def _stand_in(self, row: int) -> Array:
        """For a file that has gone or broken during the job, the nearest one of its folder, which has the same label."""
        file = self._files[row]
        for other in sorted((at for at, each in enumerate(self._files) if each.parent == file.parent), key=lambda at: abs(at - row)):
            if (pixels := self._pixels(other)) is not None:
                log.warning("%s stands in for %s, which %s", self._files[other].name, file, self.broken[row])
                return pixels
        raise DataError(
            f"{file} {self.broken[row]}, and no other image of its folder is left; keep the files in place while a job runs",
            "all images of a folder have gone or are damaged; keep the files in place while a job runs",
        )


def counted(files: list[Path]) -> str:
    return f"1 file ({files[0]})" if len(files) == 1 else f"{len(files)} files ({', '.join(map(str, files[:3]))}{', …' if len(files) > 3 else ''})"

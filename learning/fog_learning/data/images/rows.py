"""Present image files as rows of one shape, which are decoded on demand and kept in a bounded cache.

A row has the shape (channels, height, width). `options.read_mode` decides how much is decoded in advance: "whole" keeps
all images in memory, "lazy" keeps as many as the cache holds, and "headers" only finds their shape.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from contextlib import suppress
from math import prod
from pathlib import Path
from random import Random
from typing import Any, Final

import numpy as np
from msgspec import UNSET
from msgspec.structs import replace

from fog_common.wire.data.media import ImageInput
from fog_learning.array_type import Array
from fog_learning.data.arrays import check_fits_in_memory, fits_float32, memory_bytes
from fog_learning.data.base import AmbiguousDataError, DataError, LoadOptions
from fog_learning.data.class_folders import broken_file_notes, format_file_count
from fog_learning.data.images.augment import augment_image
from fog_learning.data.images.bit_depth import MEASURE_BITS, is_deep, used_bits
from fog_learning.data.images.pixels import (
    GREY_MODES,
    MAX_PIXELS,
    TURNED_ORIENTATIONS,
    BadImage,
    exif_orientation,
    fit_image,
    load_upright,
    open_image,
    prepare_decode,
    request_reduced_decode,
)
from fog_learning.data.lazy import LARGE_BYTES, LazyRows

log = logging.getLogger(__name__)
DEFAULT_SIZE: Final = (224, 224)
LARGE_IMAGE_PIXELS: Final = 1_000_000
"""For larger images the user is advised to set a size, since hardly any model is meant for them."""
HIGH_BIT_DEPTH_MODES: Final = frozenset(GREY_MODES) - {"1", "L"}


class ImageRowReader:
    """A `RowReader` in which row i is the image `files[i]`.

    Unless only headers are read, the constructor decodes every file once to find the broken ones. `folder` is the root
    of the files. If `colour` is set, grey images are given three channels.

    Raises:
        DataError: No file can be read, or one is broken and `options` does not allow skipping it.
    """

    def __init__(self, folder: Path, files: Sequence[Path], options: LoadOptions, colour: bool = False) -> None:
        self._folder = folder
        self._files = files
        self._options = options
        self.augments = bool(options.image.augment)
        self.broken_rows: dict[int, str] = {}
        """Maps the row of each broken file to what is wrong with it."""
        self._notes: list[str] = []
        self._transparent_files: set[Path] = set()
        self._deep_rows: list[int] = []
        """The rows whose files have whole numbers of more than 8 bits."""
        headers = {header for row in range(len(files)) if (header := self._read_header(row))}
        sizes = {size for size, _ in headers}
        modes = {mode for _, mode in headers}
        channels = 3 if colour or modes - {*GREY_MODES} else 1
        self._image_input = options.image_input or self._choose_image_input(sizes, channels)
        may_keep_values = options.image_input is None and options.image.bits is None
        high_bit_depth = may_keep_values and modes <= HIGH_BIT_DEPTH_MODES and self._image_input.channels == 1
        if self._image_input.bits == MEASURE_BITS:
            bits = 16 if high_bit_depth else options.image.bits or self._measure_bits()
            self._image_input = replace(self._image_input, bits=UNSET if bits == 16 else bits)
        self.image = None if high_bit_depth else self._image_input
        """The size, channels and cropping with which files become rows, or None for rows of more than 8 bits."""
        self.row_shape: tuple[int, ...] = self._image_input.shape
        deep_dtype = "float32" if "F" in modes else "int32"
        self.dtype: np.dtype[Any] = np.dtype(deep_dtype if high_bit_depth else "uint8")
        if options.read_mode != "headers":
            self._decode_all()

    @property
    def notes(self) -> list[str]:
        """Notes for the user, including one for each kind of broken file."""
        reasons = {self._files[row]: reason for row, reason in sorted(self.broken_rows.items())}
        notes = [*broken_file_notes(self._folder, reasons), *self._notes]
        if transparent_files := sorted(self._transparent_files):
            notes.append(
                "transparent parts are read as white, or as black if the rest is all white: "
                f"{format_file_count(transparent_files)}"
            )
        return notes

    def select_rows(self, row_indices: Sequence[int]) -> Any:
        """Return these rows as the x of a `Dataset`. The indices must be ascending and may skip only broken rows."""
        if self._options.read_mode == "headers" or not self._all_in_memory:
            return LazyRows(self, np.array(row_indices, np.int64))
        first = self._cache_slot_by_row[row_indices[0]] if row_indices else 0
        return self._cache[first : first + len(row_indices)]

    def read(self, rows: Array, seeds: Array | None = None) -> Array:
        """Return these rows as a batch. With `seeds`, one for each row, the images are augmented."""
        x = np.empty((len(rows), *self.row_shape), self.dtype)
        for index, row in enumerate(rows.tolist()):
            pixels = self._load_pixels(row)
            if pixels is None:
                pixels = self._substitute_pixels(row)
            if seeds is not None:
                pixels = augment_image(pixels, self._options.image.augment, int(seeds[index]))
            x[index] = pixels
        return x

    def _read_header(self, row: int) -> tuple[tuple[int, int], str] | None:
        """Return the upright (height, width) and Pillow's mode, or None for a broken file."""
        try:
            with open_image(self._files[row]) as image:
                width, height = image.size
                # This raises BadImage if the image is too large even for decoding at a reduced size.
                request_reduced_decode(image, ImageInput(DEFAULT_SIZE))
                if is_deep(image):
                    self._deep_rows.append(row)
                orientation = exif_orientation(image)
                if orientation in TURNED_ORIENTATIONS:
                    width, height = height, width
                    if image.format == "TIFF":  # some releases of Pillow turn it themselves, which only decoding shows
                        width, height = load_upright(image, ImageInput(DEFAULT_SIZE), high_bit_depth=True)[0].size
                self._note_header(row, width, height, orientation)
                return (height, width), image.mode
        except BadImage as error:
            self._record_broken(row, error)
            return None

    def _note_header(self, row: int, width: int, height: int, orientation: object) -> None:
        """Tell a subclass the upright size and the EXIF orientation of a row's image."""

    def _may_be_broken(self, row: int) -> bool:
        """Whether a row is decoded in advance, to see that it can be."""
        return True

    def _measure_bits(self) -> int:
        """Return how many bits the data set's 16-bit files use, judging by the brightest pixel in any of them."""
        if not self._deep_rows or self._options.read_mode == "headers":
            return 16
        bits = 0
        # One private image must not decide what the node reports.
        for row in () if self._options.private else self._deep_rows:
            with suppress(BadImage), open_image(self._files[row]) as image:  # `_decode_all` reports broken files
                prepare_decode(image, self._image_input)
                bits = max(bits, used_bits(image))
            if bits == 16:
                break
        bits = bits or 16
        self._notes.append(
            f"{self._folder}: the 16-bit images are read as {bits} bits, so that {2**bits - 1} is white; "
            "if the camera has another depth, set data.image.bits"
        )
        return bits

    def _choose_image_input(self, sizes: set[tuple[int, int]], channels: int) -> ImageInput:
        """Choose the size and channels of the rows from the job's settings, the model's shape or the files' sizes.

        Raises:
            AmbiguousDataError: The images are too large to be used as they are, so the job must set a size.
        """
        settings = self._options.image
        shape = self._options.input_shape
        size = settings.height_and_width
        if len(shape) == 3 and shape[0] in (1, 3):
            channels = shape[0]
            size = size or (shape[1], shape[2])
        if size is None and len(sizes) > 1:
            size = DEFAULT_SIZE
            self._notes.append(
                f"{self._folder}: the images have {len(sizes)} sizes, "
                "and become 224 x 224 unless the job or its model has another"
            )
        elif size is None and prod(min(sizes)) > LARGE_IMAGE_PIXELS:  # `sizes` has only one element here
            size = min(sizes)
            advice = (
                f"{self._folder}: the images have {size[1]} x {size[0]} pixels; "
                "set data.image.size to what the model needs, such as 224"
            )
            if self._options.read_mode != "headers" and (
                prod(size) > MAX_PIXELS or len(self._files) * channels * prod(size) > memory_bytes()
            ):
                raise AmbiguousDataError(advice, "the images are large; set data.image.size to what the model needs")
            self._notes.append(advice)
        return ImageInput(size or min(sizes), 1 if channels == 1 else 3, settings.fit or "stretch", bits=MEASURE_BITS)

    def _decode_all(self) -> None:
        count = len(self._files)
        row_bytes = prod(self.row_shape) * self.dtype.itemsize
        budget_bytes = self._options.image.cache_mb * 10**6 if self._options.caches_images else 0
        # A small data set is kept as a plain array even in "lazy" mode, because batches are taken from it faster.
        self._all_in_memory = self._options.read_mode == "whole" or (
            count * row_bytes <= min(budget_bytes, LARGE_BYTES) and not self.augments
        )
        cached_rows = count if self._all_in_memory else min(count, budget_bytes // row_bytes)
        check_fits_in_memory(
            f"{self._folder} with {count} images of {self.row_shape[2]} x {self.row_shape[1]}", cached_rows * row_bytes
        )
        self._cache = np.empty((cached_rows, *self.row_shape), self.dtype)
        self._cache_slot_by_row: dict[int, int] = {}
        self._row_by_cache_slot: dict[int, int] = {}
        """The inverse of `_cache_slot_by_row`."""
        self._rng = Random(0)
        for row in range(count):
            if self._all_in_memory or self._may_be_broken(row):
                self._load_pixels(row)

    def _load_pixels(self, row: int) -> Array | None:
        """Return a row's pixels from the cache or from its file, or None if the file is broken.

        A full cache evicts a random image, because in a pass over the data the least recently used one is likely to be
        needed next.
        """
        if row in self._cache_slot_by_row:
            return self._cache[self._cache_slot_by_row[row]]
        if row in self.broken_rows:
            return None
        try:
            pixels = self._decode_file(self._files[row])
        except BadImage as error:
            self._record_broken(row, error)
            return None
        if capacity := len(self._cache):
            slot = len(self._cache_slot_by_row)
            if slot == capacity:
                slot = self._rng.randrange(capacity)
                del self._cache_slot_by_row[self._row_by_cache_slot[slot]]
            self._cache[slot] = pixels
            self._cache_slot_by_row[row] = slot
            self._row_by_cache_slot[slot] = row
        return pixels

    def _decode_file(self, file: Path) -> Array:
        with open_image(file) as raw_image:
            # Decode a large JPEG at a reduced size, turn the image upright, and fill its transparent parts.
            image, transparent = load_upright(raw_image, self._image_input, high_bit_depth=self.image is None)
            if transparent:
                self._transparent_files.add(file)
            if self.image is not None:
                return fit_image(image, self._image_input)
            if (image.height, image.width) == self._image_input.size:
                pixels = np.asarray(image)[None]
            else:
                pixels = fit_image(image, self._image_input, high_bit_depth=True)
        if not fits_float32(pixels):
            raise BadImage("holds NaN or infinity; correct it")
        return pixels.astype(self.dtype)

    def _record_broken(self, row: int, error: BadImage) -> None:
        self.broken_rows[row] = str(error)
        count = len(self._files)
        if self._options.image.broken == "refuse" or count == 1:
            raise DataError(f"{self._files[row]} {error}", "an image cannot be read; correct or remove it")
        if len(self.broken_rows) == count:
            raise DataError(
                f"{self._folder}: none of its {count} images can be read; {self._files[row].name} {error}",
                "none of its images can be read",
            )

    def _substitute_pixels(self, row: int) -> Array:
        """Replace a file that vanished or broke during the job by the nearest one in its folder (same label)."""
        file = self._files[row]
        rows_in_folder = (index for index, path in enumerate(self._files) if path.parent == file.parent)
        for other in sorted(rows_in_folder, key=lambda index: abs(index - row)):
            if (pixels := self._load_pixels(other)) is not None:
                log.warning("%s stands in for %s, which %s", self._files[other].name, file, self.broken_rows[row])
                return pixels
        raise DataError(
            f"{file} {self.broken_rows[row]}, and no other image of its folder is left; "
            "keep the files in place while a job runs",
            "all images of a folder have gone or are damaged; keep the files in place while a job runs",
        )

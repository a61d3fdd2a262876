"""Presents the photos of a data set with boxes as rows, and remembers the size and orientation of each."""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path
from typing import Final, NamedTuple

from fog_learning.array_type import Array
from fog_learning.data.base import DataError, LoadOptions
from fog_learning.data.images.rows import ImageRowReader

_END_MARKS: Final = (b"\xff\xd9", b"IEND\xaeB`\x82")
"""The last bytes of a whole JPEG and of a whole PNG file."""
_TAIL_BYTES: Final = 256


class PhotoShape(NamedTuple):
    """The size of the upright photo, and the EXIF orientation of its stored pixels."""

    width: int
    height: int
    orientation: int


class PhotoReader(ImageRowReader):
    """Unless all photos stay in memory, it decodes in advance only those that may have been cut short."""

    def __init__(self, folder: Path, files: Sequence[Path], options: LoadOptions) -> None:
        self.shapes: dict[int, PhotoShape] = {}
        self._endings: dict[int, bytes] = {}
        """The last bytes of each row's file."""
        super().__init__(folder, files, options)

    def _note_header(self, row: int, width: int, height: int, orientation: object) -> None:
        is_turned = isinstance(orientation, int) and 2 <= orientation <= 8
        self.shapes[row] = PhotoShape(width, height, orientation if is_turned else 1)  # type: ignore[arg-type]
        with self._files[row].open("rb") as stream:
            stream.seek(max(0, stream.seek(0, os.SEEK_END) - _TAIL_BYTES))
            self._endings[row] = stream.read()

    def _may_be_broken(self, row: int) -> bool:
        return row in self._endings and not self._endings[row].rstrip(b"\0").endswith(_END_MARKS)

    def _substitute_pixels(self, row: int) -> Array:
        """Raise `DataError`, because no other photo has the same boxes."""
        advice = "correct or remove it, and keep the files in place while a job runs"
        raise DataError(f"{self._files[row]} {self.broken_rows[row]}; {advice}", f"a photo cannot be read; {advice}")

"""Load a data set from the idx files of MNIST and its relatives, plain or gzipped."""

from __future__ import annotations

import re
import struct
import zlib
from math import prod
from pathlib import Path
from typing import Final

import numpy as np

from fog_common.disclosure import Problem
from fog_learning.array_type import Array
from fog_learning.data.arrays import check_fits_in_memory, transpose_in_place
from fog_learning.data.base import DataError, Dataset, LoadOptions
from fog_learning.data.errors import UNREADABLE_MESSAGE
from fog_learning.data.labels import labels_from_array
from fog_learning.data.tables.reader.text import open_maybe_gzip
from fog_learning.data.train_test import LabelledRows, assemble_dataset, list_visible, refuse_column_options

FILE_NAME_PATTERN: Final = re.compile(
    r"(?P<set>.*?)-?(?P<part>train|t10k|test)-(?P<kind>images|labels)[-.]idx[13]-ubyte(\.gz)?", re.IGNORECASE
)
"""Matches the published file names, such as train-images-idx3-ubyte.gz, t10k-labels.idx1-ubyte and
emnist-letters-test-images-idx3-ubyte.
"""
CHUNK_BYTES: Final = 1 << 20


def read_idx(path: Path, axes: int) -> Array:
    """Read a uint8 array with `axes` axes. Raise `DataError` if the file holds something else or is truncated."""
    header_bytes = 4 + 4 * axes
    try:
        with open_maybe_gzip(path) as file:
            header = file.read(header_bytes)
            if len(header) < header_bytes or header[:4] != bytes((0, 0, 8, axes)):  # type code 8 is uint8
                raise DataError(
                    Problem(
                        f"{path} is not an idx file of bytes with {axes} axes; "
                        f"it begins with {header[:4].hex(' ') or 'nothing'}",
                        "a file is not in the idx format",
                    ),
                )
            shape = struct.unpack(f">{axes}I", header[4:])
            size = prod(shape)
            bytes_read = 0
            check_fits_in_memory(path, size)
            content = np.empty(size, np.uint8)
            while chunk := file.read(min(CHUNK_BYTES, size - bytes_read)):
                content[bytes_read : bytes_read + len(chunk)] = np.frombuffer(chunk, np.uint8)
                bytes_read += len(chunk)
            extra_byte = file.read(1)
    except (OSError, EOFError, zlib.error) as error:
        raise DataError(
            f"{path} cannot be read: {getattr(error, 'strerror', None) or error}", UNREADABLE_MESSAGE
        ) from None
    if bytes_read != size or extra_byte:
        raise DataError(
            f"{path} declares shape {shape} = {size} B but holds {'more' if extra_byte else f'{bytes_read} B'}; "
            "download it again",
            "an idx file has another size than it declares; download it again",
        )
    return content.reshape(shape)


def load_idx(name: str, path: Path, options: LoadOptions) -> Dataset | None:
    """Load a data set from a folder of idx files, or return None if it holds none.

    Without test files, a fifth of each class is held out. EMNIST stores its images transposed, so they are turned
    upright if the name of the data set or of its file contains `emnist`.

    Raises:
        DataError: The files do not match each other.
    """
    files = _find_file_sets(path) if path.is_dir() else {}
    if not files:
        return None
    refuse_column_options(path, options)
    if len(files) > 1 and name.lower() not in files:
        file_names = ", ".join(sorted(file_set["train", "images"].name for file_set in files.values()))
        raise DataError(
            f"{path} holds several data sets ({file_names}); put each into its own folder",
            "its folder holds several data sets; put each into its own folder",
        )
    set_files = files[name.lower()] if len(files) > 1 else next(iter(files.values()))
    transposed = "emnist" in name.lower() or "emnist" in set_files["train", "images"].name.lower()
    parts = [
        _read_part(set_files, part, transposed, options) for part in ("train", "test") if (part, "images") in set_files
    ]
    test = parts[1] if len(parts) > 1 else None
    return assemble_dataset(name, path, parts[0], test, hold_out_test=options.hold_out_test)


def _find_file_sets(path: Path) -> dict[str, dict[tuple[str, str], Path]]:
    """Group the idx files by name prefix, then by (train or test, images or labels).

    Sets without training images are dropped. A plain file is preferred to its gzipped copy.
    """
    sets: dict[str, dict[tuple[str, str], Path]] = {}
    for file in reversed(list_visible(path)):  # NAME sorts before NAME.gz, so it comes later here and replaces it
        if (match := FILE_NAME_PATTERN.fullmatch(file.name)) and file.is_file():
            part = "train" if match["part"].lower() == "train" else "test"
            sets.setdefault(match["set"].lower(), {})[part, match["kind"].lower()] = file
    return {stem: files for stem, files in sets.items() if ("train", "images") in files}


def _read_part(files: dict[tuple[str, str], Path], part: str, transposed: bool, options: LoadOptions) -> LabelledRows:
    images, labels = files[part, "images"], files.get((part, "labels"))
    if labels is None:
        labels_name = images.name.removesuffix(".gz").replace("images", "labels").replace("idx3", "idx1")
        raise DataError(f"{images} is here, but {labels_name}[.gz] is not", "the idx file with the labels is missing")
    x, y = read_idx(images, 3), read_idx(labels, 1)
    if len(x) != len(y):
        raise DataError(
            f"{images} has {len(x)} images, {labels.name} {len(y)} labels", "the numbers of images and of labels differ"
        )
    upright_images = (transpose_in_place(x, (0, 2, 1)) if transposed else x)[:, None]  # adds a channel axis
    return LabelledRows(
        images,
        upright_images,
        labels_from_array(labels, y, options.regression),
        no_ids_reason="idx files hold none; put the rows into an npz file with an array id",
    )

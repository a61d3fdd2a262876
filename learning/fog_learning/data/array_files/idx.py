"""The idx format of MNIST and its relatives (plain or gzip)."""

from __future__ import annotations

import re
import struct
import zlib
from math import prod
from pathlib import Path
from typing import Any, Final

import numpy as np

from fog_common.disclosure import Problem
from fog_learning.data.arrays import check_room, turned
from fog_learning.data.base import Columns, DataError, Dataset
from fog_learning.data.errors import UNREADABLE
from fog_learning.data.labels import of_array
from fog_learning.data.tables.reader.text import open_unpacked
from fog_learning.data.train_test import LabelledRows, assembled, refuse_columns, visible

Array = np.ndarray[Any, Any]

NAME: Final = re.compile(r"(?P<set>.*?)-?(?P<part>train|t10k|test)-(?P<kind>images|labels)[-.]idx[13]-ubyte(\.gz)?", re.IGNORECASE)
"""Names of the published files: train-images-idx3-ubyte.gz, t10k-labels.idx1-ubyte, emnist-letters-test-images-idx3-ubyte …"""
PIECE: Final = 1 << 20


def read_idx(path: Path, axes: int) -> Array:
    """The uint8 array of an idx file with this number of axes. DataError for any other or a truncated file."""
    head = 4 + 4 * axes
    try:
        with open_unpacked(path) as file:
            start = file.read(head)
            if len(start) < head or start[:4] != bytes((0, 0, 8, axes)):
                raise DataError(
                    Problem(
                        f"{path} is not an idx file of bytes with {axes} axes; it begins with {start[:4].hex(' ') or 'nothing'}",
                        "a file is not in the idx format",
                    ),
                )
            shape = struct.unpack(f">{axes}I", start[4:])
            size, filled = prod(shape), 0
            check_room(path, size)
            content = np.empty(size, np.uint8)
            while piece := file.read(min(PIECE, size - filled)):
                content[filled : filled + len(piece)] = np.frombuffer(piece, np.uint8)
                filled += len(piece)
            more = file.read(1)
    except (OSError, EOFError, zlib.error) as error:
        raise DataError(f"{path} cannot be read: {getattr(error, 'strerror', None) or error}", UNREADABLE) from None
    if filled != size or more:
        raise DataError(
            f"{path} declares shape {shape} = {size} B but holds {'more' if more else f'{filled} B'}; download it again",
            "an idx file has another size than it declares; download it again",
        )
    return content.reshape(shape)


def load_idx(name: str, place: Path, columns: Columns) -> Dataset | None:
    """A data set from idx files in a folder; None if it holds none. Without test files a fifth of each class is held out.

    EMNIST stores its images transposed: they are turned upright if the name of the set or of a file contains emnist. DataError for
    files that do not fit together.
    """
    files = _sets(place) if place.is_dir() else {}
    if not files:
        return None
    refuse_columns(place, columns)
    if len(files) > 1 and name.lower() not in files:
        found = ", ".join(sorted(each["train", "images"].name for each in files.values()))
        raise DataError(
            f"{place} holds several data sets ({found}); put each into its own folder",
            "its folder holds several data sets; put each into its own folder",
        )
    of_set = files[name.lower()] if len(files) > 1 else next(iter(files.values()))
    transposed = "emnist" in name.lower() or "emnist" in of_set["train", "images"].name.lower()
    parts = [_part(of_set, part, transposed, columns) for part in ("train", "test") if (part, "images") in of_set]
    return assembled(name, place, parts[0], parts[1] if len(parts) > 1 else None, holds_out=columns.holds_out)


def _sets(place: Path) -> dict[str, dict[tuple[str, str], Path]]:
    """Beginning of the names -> (train or test, images or labels) -> file, of all sets with training images; plain before gzip."""
    sets: dict[str, dict[tuple[str, str], Path]] = {}
    for file in reversed(visible(place)):
        if (match := NAME.fullmatch(file.name)) and file.is_file():
            part = "train" if match["part"].lower() == "train" else "test"
            sets.setdefault(match["set"].lower(), {})[part, match["kind"].lower()] = file
    return {stem: files for stem, files in sets.items() if ("train", "images") in files}


def _part(files: dict[tuple[str, str], Path], part: str, transposed: bool, columns: Columns) -> LabelledRows:
    images, labels = files[part, "images"], files.get((part, "labels"))
    if labels is None:
        wanted = images.name.removesuffix(".gz").replace("images", "labels").replace("idx3", "idx1")
        raise DataError(f"{images} is here, but {wanted}[.gz] is not", "the idx file with the labels is missing")
    x, y = read_idx(images, 3), read_idx(labels, 1)
    if len(x) != len(y):
        raise DataError(f"{images} has {len(x)} images, {labels.name} {len(y)} labels", "the numbers of images and of labels differ")
    upright = (turned(x, (0, 2, 1)) if transposed else x)[:, None]
    return LabelledRows(
        images, upright, of_array(labels, y, columns.numbers), no_ids="idx files hold none; put the rows into an npz file with an array id"
    )

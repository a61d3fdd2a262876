"""Divides a data set of photos into those that an anomaly model learns, and the good and defective ones that test it."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final, NamedTuple

import numpy as np

from fog_common.disclosure import public
from fog_common.wire.text import printable
from fog_learning.core.arrays import Array
from fog_learning.data import Dataset
from fog_learning.models.photo_baseline import MAX_FILE_CHARS
from fog_learning.sums.baseline.photos.camera import Photos
from fog_learning.sums.baseline.photos.outputs import patches_of

_GOOD_FOLDER: Final = re.compile(
    r"[\d._ -]*(good|ok|okay|normal|pass|passed|no[_ -]?defects?|defect[_ -]?free)([_ -].*)?"
)


class PhotoParts(NamedTuple):
    train: Photos
    good: Photos
    defects: Photos


def photo_parts(dataset: Dataset) -> PhotoParts:
    """A folder of the test part is good if its name says so, or if the training part has one of that name."""
    train_files, test_files = dataset.files
    trained = set(map(_folder, train_files)) - {""}
    folders = [*map(_folder, test_files)] or [""] * len(dataset.test_y)
    is_good = np.array([name in trained or bool(_GOOD_FOLDER.fullmatch(name)) for name in folders], bool)
    test = _photos(dataset.test_x, test_files)
    return PhotoParts(
        _photos(dataset.train_x, train_files), test[is_good], test[~is_good & np.array([*map(bool, folders)], bool)]
    )


def unused_test_notes(dataset: Dataset, parts: PhotoParts) -> list[str]:
    if len(parts.good) + len(parts.defects) == len(dataset.test_y):
        return []
    return [public("the test photos are not used; sort them into test/good and a folder for each kind of defect")]


def _folder(file: str) -> str:
    return file.partition("/")[0].casefold() if "/" in file else ""


def _photos(features: Array, files: Sequence[str]) -> Photos:
    names = [printable(file[-MAX_FILE_CHARS:], MAX_FILE_CHARS) for file in files]
    rows = np.arange(len(features))
    return Photos(
        lambda row: patches_of(np.asarray(features[np.array([row])])[0]),
        names or [f"photo {row + 1}" for row in rows],
        rows,
    )

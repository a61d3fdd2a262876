"""Shapes and sizes of well-known data sets, available without their files.

The coordinator, which holds no data, uses them to check a job before it starts. To keep that process light, this module
imports neither numpy nor torch.
"""

from __future__ import annotations

from typing import Final

from msgspec import Struct

from fog_learning.job.views import FULL_VIEW, View


class DatasetEntry(Struct, frozen=True):
    """Facts of a data set that follow from its name."""

    title: str
    input_shape: tuple[int, ...]
    classes: int
    """The number of classes, or 0 for a regression data set (`loss: mse`)."""
    scale: tuple[tuple[float, ...], tuple[float, ...]] | None = None
    """The mean and the standard deviation of each channel in the standard uint8 files. If None, they are measured."""
    test_examples: int = 0
    """The size of the published test part, or 0 if it is unknown."""
    train_examples: int = 0
    """The size of the published training part, or 0 if it is unknown."""


DATASETS: Final[dict[str, DatasetEntry]] = {
    "digits": DatasetEntry(
        "1 797 scanned digits of scikit-learn, nothing to download",
        (1, 8, 8),
        10,
        ((4.88,), (6.02,)),
        test_examples=359,
        train_examples=1438,
    ),
    "diabetes": DatasetEntry(
        "disease progression of 442 patients, from scikit-learn, nothing to download",
        (10,),
        0,
        test_examples=88,
        train_examples=354,
    ),
    "mnist": DatasetEntry(
        "handwritten digits, idx files",
        (1, 28, 28),
        10,
        ((33.32,), (78.57,)),
        test_examples=10000,
        train_examples=60000,
    ),
    "fashion-mnist": DatasetEntry(
        "images of clothes, idx files", (1, 28, 28), 10, ((72.94,), (90.02,)), test_examples=10000, train_examples=60000
    ),
    "emnist-byclass": DatasetEntry(
        "handwritten characters, idx files",
        (1, 28, 28),
        62,
        ((44.27,), (84.56,)),
        test_examples=116323,
        train_examples=697932,
    ),
    "emnist-balanced": DatasetEntry(
        "handwritten characters, idx files",
        (1, 28, 28),
        47,
        ((44.68,), (84.98,)),
        test_examples=18800,
        train_examples=112800,
    ),
    "cifar10": DatasetEntry(
        "small photographs, npz",
        (3, 32, 32),
        10,
        ((125.3, 123.0, 113.9), (63.0, 62.1, 66.7)),
        test_examples=10000,
        train_examples=50000,
    ),
    "uci-har": DatasetEntry("accelerometer and gyroscope windows of 30 persons, npz", (9, 128), 6),
}
"""The known data sets. Any other name works if the nodes have its files, but then only they know its shape."""
BUILT_IN_NAMES: Final = ("digits", "diabetes")
"""The data sets that every node has without any files."""


def known_shape(name: str, regression: bool = False, view: View = FULL_VIEW) -> tuple[tuple[int, ...], int] | None:
    """Return the input shape and the number of outputs of a known data set, or None if the name is unknown.

    Args:
        name: The name of the data set, optionally followed by `-subset` for a copy with fewer rows.
        regression: Whether the model predicts one number instead of a class.
        view: The selection of channels and the image transform that are applied before the model sees an example.
    """
    entry = find_known_dataset(name)
    return None if entry is None else (view.shape(entry.input_shape), 1 if regression else entry.classes)


def known_test_examples(name: str) -> int:
    """Return the size of a known data set's test part. Return 0 for an unknown name or a `-subset`."""
    entry = DATASETS.get(name)
    return 0 if entry is None else entry.test_examples


def known_value_bytes(name: str) -> int | None:
    """Return the size in bytes of one stored value of a known data set, or None if it is unknown.

    Only the data sets with a fixed `scale` are known to be uint8.
    """
    entry = find_known_dataset(name)
    return 1 if entry is not None and entry.scale is not None else None


def find_known_dataset(name: str) -> DatasetEntry | None:
    """Return the entry for a name, ignoring a `-subset` suffix."""
    return DATASETS.get(name) or DATASETS.get(name.removesuffix("-subset"))

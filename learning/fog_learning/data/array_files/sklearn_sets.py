"""Load the built-in data sets `digits` and `diabetes`, which come with scikit-learn and need no download.

Their files are read without importing scikit-learn, which saves each worker a second and 60 MB. They have no test part,
so `assemble_dataset` holds one out. `with_row_ids` then gives each row its number as its id.
"""

from __future__ import annotations

import gzip
import importlib.util
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Any, Final

import numpy as np

from fog_common.disclosure import public
from fog_common.wire.data.inputs import Scale
from fog_learning.array_type import Array
from fog_learning.data.base import DataError, Dataset, LoadOptions
from fog_learning.data.known import DATASETS
from fog_learning.data.labels import labels_from_array
from fog_learning.data.train_test import LabelledRows, assemble_dataset, refuse_column_options

ORIGIN: Final = Path("scikit-learn")
"""Stands in for the file path in messages."""
DIABETES_FEATURES: Final = ("age", "sex", "bmi", "bp", "s1", "s2", "s3", "s4", "s5", "s6")
"""The columns of `diabetes`: age, sex, body mass index, blood pressure and six blood values."""


def load_digits(options: LoadOptions = LoadOptions()) -> Dataset:
    """Load 1 797 scanned digits of shape (1, 8, 8) with values 0..16. The same fifth is always held out.

    Raises:
        DataError: scikit-learn is not installed, or `options` choose columns by name.
    """
    refuse_column_options(ORIGIN, options)
    table = _load_table("digits", ("digits.csv.gz",), b",")
    x = table[:, :-1].astype(np.uint8).reshape(-1, 1, 8, 8)
    y = labels_from_array(ORIGIN, table[:, -1].astype(np.int64), options.regression)
    normalisation = DATASETS["digits"].scale
    dataset = assemble_dataset("digits", ORIGIN, LabelledRows(ORIGIN, x, y), None)
    return replace(dataset.with_row_ids(), scale=None if normalisation is None else Scale(*normalisation))


def load_diabetes(options: LoadOptions) -> Dataset:
    """Load 442 patients with ten features each (Efron et al. 2004).

    The target, from 25 to 346, measures the progression of the disease after one year.

    Raises:
        DataError: scikit-learn is not installed, or `options` choose columns by name.
    """
    refuse_column_options(ORIGIN, options)
    table = _load_table("diabetes", ("diabetes_data_raw.csv.gz", "diabetes_target.csv.gz"), None, scaled=False)
    x = table[:, :-1].astype(np.float32)
    # If the job needs no labels, the targets are read as numbers too, so that they need not be valid classes.
    y = labels_from_array(ORIGIN, table[:, -1], options.regression or not options.labelled)
    dataset = assemble_dataset("diabetes", ORIGIN, LabelledRows(ORIGIN, x, y), None, features=DIABETES_FEATURES)
    return dataset.with_row_ids()


def _load_table(name: str, files: tuple[str, ...], separator: bytes | None, **loader_options: Any) -> Array:
    """Return a float64 matrix of the features, with the target in the last column.

    If the files are not at their expected path, fall back to scikit-learn's loader, called with `loader_options`.
    """
    package = importlib.util.find_spec("sklearn")
    if package is None or not package.submodule_search_locations:
        # `public` marks a text as free of private data.
        raise DataError(public(f"data set {name} needs scikit-learn on this node; pip install 'foglearn[torch]'"))
    paths = [Path(package.submodule_search_locations[0], "datasets", "data", file) for file in files]
    if not all(path.is_file() for path in paths):
        from sklearn import datasets

        bunch = getattr(datasets, f"load_{name}")(**loader_options)
        return np.column_stack([bunch.data, bunch.target])
    return np.column_stack([_parse_file(path, separator) for path in paths])


@cache
def _parse_file(path: Path, separator: bytes | None) -> Array:
    """Parse a file of numbers. The result is cached, since a simulation loads it for each job, so do not modify it."""
    return np.array(
        [line.split(separator) for line in gzip.decompress(path.read_bytes()).splitlines()], dtype=np.float64
    )

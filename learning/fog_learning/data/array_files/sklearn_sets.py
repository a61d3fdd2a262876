"""Data sets that come with scikit-learn, read without importing it, which saves each worker a second and 60 MB."""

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
from fog_learning.data.base import DataError, Dataset, LoadOptions
from fog_learning.data.known import DATASETS
from fog_learning.data.labels import labels_from_array
from fog_learning.data.train_test import LabelledRows, assemble_dataset, refuse_column_keys

Array = np.ndarray[Any, Any]

ORIGIN: Final = Path("scikit-learn")
DIABETES_FEATURES: Final = ("age", "sex", "bmi", "bp", "s1", "s2", "s3", "s4", "s5", "s6")
"""Columns of diabetes: body mass index, blood pressure, six blood values."""


def load_digits(options: LoadOptions = LoadOptions()) -> Dataset:
    """1 797 scanned digits, (1, 8, 8) with values 0..16; the held-out fifth is always the same. DataError without scikit-learn."""
    refuse_column_keys(ORIGIN, options)
    table = _load_table("digits", ("digits.csv.gz",), b",")
    x, y = table[:, :-1].astype(np.uint8).reshape(-1, 1, 8, 8), table[:, -1].astype(np.int64)
    scale = DATASETS["digits"].scale
    dataset = assemble_dataset(
        "digits", ORIGIN, LabelledRows(ORIGIN, x, labels_from_array(ORIGIN, y, options.regression)), None
    )
    return replace(dataset.with_row_ids(), scale=scale and Scale(*scale))


def load_diabetes(options: LoadOptions) -> Dataset:
    """442 patients with ten values each, and a measure of how far their illness went a year later, 25 to 346 (Efron et al. 2004). DataError
    without scikit-learn."""
    refuse_column_keys(ORIGIN, options)
    table = _load_table("diabetes", ("diabetes_data_raw.csv.gz", "diabetes_target.csv.gz"), None, scaled=False)
    x, y = (
        table[:, :-1].astype(np.float32),
        labels_from_array(ORIGIN, table[:, -1], options.regression or not options.labelled),
    )
    return assemble_dataset(
        "diabetes", ORIGIN, LabelledRows(ORIGIN, x, y), None, features=DIABETES_FEATURES
    ).with_row_ids()


def _load_table(name: str, files: tuple[str, ...], separator: bytes | None, **loader_options: Any) -> Array:
    """(rows, values and target) float64. options: of scikit-learn's own loader, which reads the files if they lie elsewhere in its package."""
    package = importlib.util.find_spec("sklearn")
    if package is None or not package.submodule_search_locations:
        raise DataError(public(f"data set {name} needs scikit-learn on this node; pip install 'foglearn[torch]'"))
    paths = [Path(package.submodule_search_locations[0], "datasets", "data", file) for file in files]
    if not all(path.is_file() for path in paths):
        from sklearn import datasets

        bunch = getattr(datasets, f"load_{name}")(**loader_options)
        return np.column_stack([bunch.data, bunch.target])
    return np.column_stack([_parse_file(path, separator) for path in paths])


@cache
def _parse_file(path: Path, separator: bytes | None) -> Array:
    """The numbers of a file, read once: a simulator opens the data set for each job. Callers copy them."""
    return np.array(
        [line.split(separator) for line in gzip.decompress(path.read_bytes()).splitlines()], dtype=np.float64
    )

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
from fog_learning.data.base import Columns, DataError, Dataset
from fog_learning.data.known import DATASETS
from fog_learning.data.labels import of_array
from fog_learning.data.train_test import LabelledRows, assembled, refuse_columns

Array = np.ndarray[Any, Any]

ORIGIN: Final = Path("scikit-learn")
PATIENT: Final = ("age", "sex", "bmi", "bp", "s1", "s2", "s3", "s4", "s5", "s6")
"""Columns of diabetes: body mass index, blood pressure, six blood values."""


def load_digits(columns: Columns = Columns()) -> Dataset:
    """1 797 scanned digits, (1, 8, 8) with values 0..16; the held-out fifth is always the same. DataError without scikit-learn."""
    refuse_columns(ORIGIN, columns)
    table = _table("digits", ("digits.csv.gz",), b",")
    x, y = table[:, :-1].astype(np.uint8).reshape(-1, 1, 8, 8), table[:, -1].astype(np.int64)
    scale = DATASETS["digits"].scale
    whole = assembled("digits", ORIGIN, LabelledRows(ORIGIN, x, of_array(ORIGIN, y, columns.numbers)), None)
    return replace(whole.numbered(), scale=scale and Scale(*scale))


def load_diabetes(columns: Columns) -> Dataset:
    """442 patients with ten values each, and a measure of how far their illness went a year later, 25 to 346 (Efron et al. 2004). DataError
    without scikit-learn."""
    refuse_columns(ORIGIN, columns)
    table = _table("diabetes", ("diabetes_data_raw.csv.gz", "diabetes_target.csv.gz"), None, scaled=False)
    x, y = table[:, :-1].astype(np.float32), of_array(ORIGIN, table[:, -1], columns.numbers or not columns.labelled)
    return assembled("diabetes", ORIGIN, LabelledRows(ORIGIN, x, y), None, features=PATIENT).numbered()


def _table(name: str, files: tuple[str, ...], separator: bytes | None, **options: Any) -> Array:
    """(rows, values and target) float64. options: of scikit-learn's own loader, which reads the files if they lie elsewhere in its package."""
    package = importlib.util.find_spec("sklearn")
    if package is None or not package.submodule_search_locations:
        raise DataError(public(f"data set {name} needs scikit-learn on this node; pip install 'foglearn[torch]'"))
    places = [Path(package.submodule_search_locations[0], "datasets", "data", file) for file in files]
    if not all(place.is_file() for place in places):
        from sklearn import datasets

        bunch = getattr(datasets, f"load_{name}")(**options)
        return np.column_stack([bunch.data, bunch.target])
    return np.column_stack([_parsed(place, separator) for place in places])


@cache
def _parsed(place: Path, separator: bytes | None) -> Array:
    """The numbers of a file, read once: a simulator opens the data set for each job. Callers copy them."""
    return np.array([line.split(separator) for line in gzip.decompress(place.read_bytes()).splitlines()], dtype=np.float64)

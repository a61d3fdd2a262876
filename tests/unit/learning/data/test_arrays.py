"""npz and idx files: dtypes, shapes and names as people have them."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from fog_learning.data import DataError, Dataset, LoadOptions
from fog_learning.data.arrays import split_rows_in_place, transpose_in_place
from fog_learning.data.loading import load_dataset

Y = np.arange(40) % 4


def read(folder: Path, columns: LoadOptions = LoadOptions(), **values: Any) -> Dataset:
    np.savez(folder / "data.npz", **values)
    return load_dataset("mine", {"mine": str(folder)}, {}, columns)


@pytest.mark.parametrize("dtype", [">f4", ">f8", "<f2", "g", "<u2", ">u2", "<u4", "<u8", ">i8", "i1", "?"])
def test_every_numeric_dtype_reaches_torch_with_its_values_intact(tmp_path: Path, dtype: str):
    x = (np.arange(120).reshape(40, 3) % 2 if dtype == "?" else np.arange(120).reshape(40, 3)).astype(dtype)
    dataset = read(tmp_path, x=x, y=Y.astype(">i2"))
    rows = torch.from_numpy(dataset.train_x)[[0, 1]].to(torch.float64).tolist()
    assert rows == x[:2].astype(float).tolist() and dataset.train_y[:2].tolist() == [0, 1]


@pytest.mark.parametrize(
    ("values", "message"),
    [
        (
            {"x": np.array([["a", "b"]] * 40), "y": Y},
            r"data\.npz, array x holds words \(dtype <U1\); accepted: whole numbers and floats",
        ),
        ({"x": np.ones((40, 2), dtype="c8"), "y": Y}, "array x holds complex numbers"),
        (
            {"x": np.full((40, 2), 2**64 - 1, dtype="u8"), "y": Y},
            "array x holds 18446744073709551615; the largest whole number accepted",
        ),
        (
            {"x": np.where(np.arange(80).reshape(40, 2) == 7, 1e300, 0.0), "y": Y},
            r"data\.npz: x\[3, 1\] is 1e[+]300, beyond 3.4e[+]38",
        ),
        (
            {"x": np.where(np.arange(80).reshape(40, 2) == 7, np.nan, 0.0), "y": Y},
            r"x\[3, 1\] is nan, not a finite number",
        ),
        (
            {"x": np.ones((40, 2)), "y": np.ones((40, 3))},
            r"array y has shape \(40, 3\), but not one 1 and otherwise 0 in each row",
        ),
        (
            {"x": np.ones((40, 2)), "y": np.where(np.arange(40) == 5, np.nan, 1.0)},
            "array y: the label of row 5 is missing",
        ),
        ({"x": np.ones((40, 2)), "y": Y / 3}, "labels such as .0.333.* are measurements"),
        (
            {"x": np.ones((40, 2)), "y": Y[:-1]},
            r"x has shape \(40, 2\) and y \(39,\); they need the same number of rows",
        ),
        ({"x": np.ones((40, 0)), "y": Y}, r"rows of shape \(0,\), which hold no features"),
        (
            {"images": np.ones((40, 2)), "labels": Y},
            "needs the arrays x and y, or x_train and y_train; it has images, labels",
        ),
    ],
)
def test_unusable_arrays_are_refused_with_their_name_and_the_reason(
    tmp_path: Path, values: dict[str, Any], message: str
):
    with pytest.raises(DataError, match=message):
        read(tmp_path, **values)


def test_labels_may_be_one_hot_words_or_a_column(tmp_path: Path):
    x = np.arange(40.0)
    assert read(tmp_path, x=x, y=np.eye(5)[Y]).classes == 5, "a class without rows keeps its output"
    words = np.array(["run", "sit", "walk", "lie"])[Y]
    for y, names in (
        (words, ("lie", "run", "sit", "walk")),
        (words.astype("S"), ("lie", "run", "sit", "walk")),
        (Y[:, None] + 20_000, None),
    ):
        dataset = read(tmp_path, X=x, y=y)
        assert dataset.class_names == (names or ("20000", "20001", "20002", "20003"))
        assert dataset.input_shape == (1,)


def test_a_regression_may_have_several_targets(tmp_path: Path):
    x, y = np.arange(80).reshape(40, 2), np.arange(120).reshape(40, 3) / 7
    for given, classes, shape in ((y, 3, (32, 3)), (y[:, :1], 1, (32,)), (Y, 1, (32,))):
        dataset = read(tmp_path, LoadOptions(regression=True), x=x, y=given)
        assert (dataset.classes, dataset.train_y.shape, dataset.train_y.dtype) == (classes, shape, np.float64)
    assert read(tmp_path, LoadOptions(label="age"), x=x, y=y, age=Y).classes == 4
    with pytest.raises(DataError, match=r"no named columns; remove data\.features"):
        read(tmp_path, LoadOptions(features=("a",)), x=x, y=Y)


def test_transposing_and_splitting_rows_work_in_place():
    x = np.arange(5000 * 2 * 3 * 4).reshape(5000, 2, 3, 4)
    rows, held = np.flatnonzero(np.arange(5000) % 7), np.flatnonzero(np.arange(5000) % 7 == 0)
    for axes in ((0, 3, 1, 2), (0, 1, 2, 3)):
        mine = x.copy()
        result = transpose_in_place(mine, axes)
        assert np.array_equal(result, x.transpose(axes)) and np.shares_memory(result, mine)
    mine = x.copy()
    train, test = split_rows_in_place(mine, rows, held)
    assert np.array_equal(train, x[rows]) and np.array_equal(test, x[held]) and np.shares_memory(train, mine)


def test_the_digits_data_set_can_be_loaded_for_regression():
    dataset = load_dataset("digits", {}, {}, LoadOptions(regression=True))
    assert (dataset.classes, dataset.train_y.dtype, dataset.train_y.max()) == (1, np.float64, 9)
    with pytest.raises(DataError, match=r"remove data\.label"):
        load_dataset("digits", {}, {}, LoadOptions(label="digit"))

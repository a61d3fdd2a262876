"""CSV files: which column is learned from which, what labels mean, what is refused."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

from fog_learning.data import DataError, Dataset, LoadOptions
from fog_learning.data.loading import load_dataset


def read(folder: Path, columns: LoadOptions = LoadOptions(), **files: str) -> Dataset:
    """The data set of these CSV files, name=content."""
    folder.mkdir(exist_ok=True)
    for name, text in files.items():
        (folder / f"{name}.csv").write_text(text)
    return load_dataset("mine", {"mine": str(folder)}, {}, columns)


def table(header: str, *rows: object, repeat: int = 10) -> str:
    return "\n".join([header, *(str(row) for row in rows for _ in range(repeat))]) + "\n"


# -- columns -------------------------------------------------------------------------------


def test_columns_are_matched_by_name_between_nodes_and_between_train_and_test(tmp_path: Path):
    one = read(tmp_path / "one", data=table("t10,t2,label", "10,2,0", "11,3,1"))
    other = read(
        tmp_path / "other", train=table("label,t2,t10", "0,2,10", "1,3,11"), test=table("t10,label,t2", "10,0,2")
    )
    assert one.features == other.features == ("t2", "t10")
    assert (
        {tuple(row) for row in one.train_x.tolist()}
        == {tuple(row) for row in other.train_x.tolist()}
        == {(2, 10), (3, 11)}
    )
    assert {tuple(row) for row in other.test_x.tolist()} == {(2, 10)}


def test_other_columns_in_the_test_part_are_refused_by_name(tmp_path: Path):
    files = {"train": table("a,b,label", "1,2,0"), "test": table("a,c,label", "1,2,0")}
    with pytest.raises(DataError, match=r"test\.csv has the features a, c, but train\.csv a, b"):
        read(tmp_path, **files)
    assert read(tmp_path, LoadOptions(features=("a",)), **files).test_x.shape == (10, 1)


@pytest.mark.parametrize(
    ("header", "message"),
    [
        (
            "x,y,z,activity",
            r"y may be the label, or a coordinate beside x; set data.label \(columns: x, y, z, activity\)",
        ),
        ("X,Y,speed", "Y may be the label, or a coordinate beside x"),
        ("a,label,target,b", "the label may be label or target; set data.label"),
        ("a,b,c,d", r"has no label column; set data.label.*found: a, b, c, d"),
        ("a,a,b,label", "several columns 'a'"),
    ],
)
def test_a_label_that_is_not_clear_is_refused_with_the_candidates(tmp_path: Path, header: str, message: str):
    with pytest.raises(DataError, match=message):
        read(tmp_path, data=table(header, "1,2,3,4"))


def test_the_job_chooses_label_and_features(tmp_path: Path):
    text = table("x,y,z,id,activity", "1,2,3,77,walk", "4,5,6,78,run")
    chosen = read(tmp_path, LoadOptions(label="activity", ignore=("id", "elsewhere")), data=text)
    assert (chosen.features, chosen.class_names) == (("x", "y", "z"), ("run", "walk"))
    assert any("has no column elsewhere to ignore" in note for note in chosen.notes)
    ordered = read(tmp_path, LoadOptions(label="activity", features=("z", "x")), data=text)
    assert (ordered.features, ordered.train_x[ordered.train_y == 1][0].tolist()) == (("z", "x"), [3, 1])
    assert read(tmp_path, LoadOptions(features=("x", "z")), data=table("x,y,z", "1,0,2", "2,1,3")).classes == 2, (
        "y is no feature, so it is the label"
    )
    assert read(tmp_path, data=table("x,y", "1,0", "2,1")).features == ("x",), "with x alone, y is what is learned"
    for columns, message in (
        (LoadOptions(label="walking"), r"no column walking, which data.label names \(found: x, y, z, id, activity\)"),
        (LoadOptions(label="activity", features=("x", "w")), "no column w, which data.features names"),
        (LoadOptions(label="activity", features=("x", "activity")), "data.features names activity, which is the label"),
    ):
        with pytest.raises(DataError, match=message):
            read(tmp_path, columns, data=text)


def test_a_pandas_index_column_is_ignored_with_a_note(tmp_path: Path):
    dataset = read(tmp_path, data=table(",a,Unnamed: 0.1,label", "0,5,0,0", "1,6,1,1"))
    assert dataset.features == ("a",)
    assert dataset.notes == (
        f"{tmp_path}/data.csv: no name for column 1, 3, which is ignored (an index, as pandas writes it)",
    )
    with pytest.raises(DataError, match="no feature columns beside the label"):
        read(tmp_path, data=table(",label", "0,0", "1,1"))


# -- labels --------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("labels", "names", "classes"),
    [
        ("0 2 07", (), 8),
        ("0.0 1.0 2.0", (), 3),
        ("10001 10002", ("10001", "10002"), 2),
        ("-1 1", ("-1", "1"), 2),
        ("9 100000", ("9", "100000"), 2),
        ("cat 3", ("3", "cat"), 2),
    ],
)
def test_small_integer_labels_are_class_indices_and_all_others_are_names(
    tmp_path: Path, labels: str, names: tuple[str, ...], classes: int
):
    dataset = read(tmp_path, data=table("a,label", *(f"{at},{label}" for at, label in enumerate(labels.split()))))
    assert (dataset.class_names, dataset.classes, dataset.has_class_names) == (names, classes, bool(names))
    if names:
        written = dict(enumerate(word.removesuffix(".0") for word in labels.split()))
        assert all(
            names[label] == written[int(x)] for (x,), label in zip(dataset.train_x, dataset.train_y, strict=True)
        )


@pytest.mark.parametrize("missing", ["", "  ", "nan"])
def test_an_empty_label_is_refused_with_its_line(tmp_path: Path, missing: str):
    with pytest.raises(DataError, match=r"data\.csv, line 12: the label is empty"):
        read(tmp_path, data=table("a,label", "1,0") + f"2,{missing}\n")


def test_continuous_labels_are_refused_unless_the_job_is_a_regression(tmp_path: Path):
    text = "a,target\n" + "".join(f"{row},{row / 4}\n" for row in range(40))
    with pytest.raises(DataError, match=r"labels such as '0\.25' are measurements, not classes; set `loss: mse`"):
        read(tmp_path, data=text)
    dataset = read(tmp_path, LoadOptions(regression=True), data=text)
    assert (dataset.train_y.dtype, dataset.classes, len(dataset.test_y)) == (np.float64, 1, 8)
    assert (dataset.train_y * 4 == dataset.train_x[:, 0]).all()
    with pytest.raises(DataError, match="line 42, column target: 'high' is not a number"):
        read(tmp_path, LoadOptions(regression=True), data=text + "40,high\n")


# -- values --------------------------------------------------------------------------------


def test_large_values_keep_their_precision_and_ordinary_ones_use_float32(tmp_path: Path):
    text = table("a,label", *(f"{1_700_000_000_000 + row},{row % 2}" for row in range(10)))
    assert len(np.unique(read(tmp_path / "a", data=text).train_x)) == 10
    offset = read(
        tmp_path / "b",
        train=table("a,label", "100000000,0", "100000001,1"),
        test=table("a,label", "100000001,1", repeat=1),
    )
    assert (len(np.unique(offset.train_x)), offset.test_x.tolist()) == (2, [[100000001]])
    assert read(tmp_path / "c", data=table("a,label", "293.15,0", "294.25,1")).train_x.dtype == np.float32


def test_a_constant_column_gets_a_note(tmp_path: Path):
    dataset = read(tmp_path, data=table("a,b,label", "1,5,0", "2,5,1"))
    assert dataset.notes == (f"{tmp_path}: the same value in all 16 training rows of column b",)


@pytest.mark.parametrize(
    ("row", "message"),
    [
        ("1e39,2,0", "column a: 1e[+]39 is beyond 3.4e[+]38"),
        (",2,0", "column a: the value is missing"),
        ("1,inf,0", "column b: inf is not a finite number"),
    ],
)
def test_an_unusable_value_is_refused_with_its_line_and_column(tmp_path: Path, row: str, message: str):
    with pytest.raises(DataError, match=rf"data\.csv, line 5, {message}"):
        read(tmp_path, data='a,b,label\n\n1,2,"0\n"\n' + row + "\n")


def test_hidden_files_are_ignored(tmp_path: Path):
    (tmp_path / "._data.csv").write_bytes(b"\0\5\x16\7")
    (tmp_path / ".~lock.data.csv#").write_text("me")
    assert read(tmp_path, data=table("a,label", "1,0", "2,1")).classes == 2
    (tmp_path / "data.csv").rename(tmp_path / "DATA.CSV")
    assert read(tmp_path).classes == 2

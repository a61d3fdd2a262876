"""Row ids, which let nodes with separate files recognise the same example."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
from PIL import Image

from fog_learning.data import DataError, Dataset, LoadOptions
from fog_learning.data.ids import parse_ids
from fog_learning.data.loading import load_dataset

X, Y = np.arange(80.0).reshape(40, 2), np.arange(40) % 4


def read(place: Path, columns: LoadOptions = LoadOptions()) -> Dataset:
    return load_dataset("mine", {"mine": str(place)}, {}, columns)


def table(folder: Path, ids: Any, name: str = "id") -> Path:
    """Rows whose first feature is their number."""
    rows = [f"{row},{each},{row % 3},{'ab'[row % 2]}" for row, each in enumerate(ids)]
    (folder / "data.csv").write_text("\n".join([f"number,{name},rest,label", *rows]) + "\n")
    return folder


def arrays(folder: Path, **more: Any) -> Path:
    np.savez(folder / "data.npz", **{"x": X, "y": Y, **more})
    return folder


def test_integer_ids_are_kept_and_text_ids_hash_to_fixed_values():
    assert parse_ids("", ["7", " 8 ", "-9", "10.0", "1700000000000000000"]).tolist() == [
        7,
        8,
        -9,
        10,
        1700000000000000000,
    ]
    texts = parse_ids("", ["scan-a", "scan-b", "1.5", "9" * 30])
    assert texts[0] == 7978230623541855081 and len(set(texts.tolist())) == 4 and (texts >= 0).all()
    assert parse_ids("", ["3", "scan-b"])[1] == texts[1], "whatever stands beside it"
    assert parse_ids("", np.array([b"scan-a", b"4"])).tolist() == [texts[0], 4]
    assert parse_ids("", np.array([[2.0], [5.0]])).tolist() == [2, 5]


@pytest.mark.parametrize(
    ("values", "message"),
    [
        (["4", "a", "b", "a"], "mine: id a appears twice; each row needs a unique id"),
        (["07", "1", "7"], "mine: id 07 appears twice, once as 7"),
        (["scan-a", "7978230623541855081"], "mine: id scan-a appears twice, once as 7978230623541855081"),
        (["a", " "], "mine: the id of row 1 is missing"),
        (np.zeros((2, 2)), r"mine has dtype float64 and shape \(2, 2\)"),
    ],
)
def test_duplicate_missing_and_malformed_ids_are_refused(values: Any, message: str):
    with pytest.raises(DataError, match=message):
        parse_ids("mine", values)


def test_a_column_with_ids_goes_with_its_rows_and_is_no_feature(tmp_path: Path):
    dataset = read(table(tmp_path, range(100, 140)))
    assert dataset.features == ("number", "rest") and dataset.ids is not None and dataset.test_ids is not None
    assert np.array_equal(dataset.ids, dataset.train_x[:, 0] + 100) and np.array_equal(
        dataset.test_ids, dataset.test_x[:, 0] + 100
    )
    assert "column id is taken as the ids of the rows" in dataset.notes[-1]
    some = dataset.limit_rows(10, 3, seed=1)
    assert some.ids is not None and np.array_equal(some.ids, some.train_x[:, 0] + 100)
    assert (
        some.test_ids is not None and np.array_equal(some.test_ids, some.test_x[:, 0] + 100) and len(some.test_ids) == 3
    )


def test_data_id_selects_the_id_column(tmp_path: Path):
    place = table(tmp_path, range(100, 140), name="scan")
    assert (
        read(place).ids is None
        and "has no column id; set data.id" in read(place).no_ids_reason
        and len(read(place).features) == 3
    )
    named = read(place, LoadOptions(id="scan"))
    assert named.features == ("number", "rest") and named.ids is not None and named.ids.min() >= 100
    assert not any("scan" in note for note in named.notes)
    for columns, message in (
        (LoadOptions(id="scans"), r"no column scans, which data\.id names \(found: number, scan, rest, label\)"),
        (LoadOptions(id="label"), "data.id names label, which is the label"),
        (LoadOptions(id="scan", features=("scan", "rest")), "data.id names scan, which is in data.features"),
    ):
        with pytest.raises(DataError, match=message):
            read(place, columns)


def test_a_column_listed_as_a_feature_is_not_used_as_ids(tmp_path: Path):
    chosen = read(table(tmp_path, range(40)), LoadOptions(features=("id", "rest")))
    assert chosen.features == ("id", "rest") and chosen.ids is None


def test_duplicates_in_an_id_column_are_an_error_only_if_ids_are_required(tmp_path: Path):
    place = table(tmp_path, [row // 2 for row in range(40)])
    assert read(place).ids is None and "id 0 appears twice" in read(place).no_ids_reason
    assert read(place).with_row_ids().ids is not None, "a set that all nodes have needs none"
    with pytest.raises(DataError, match="id 0 appears twice"):
        read(place, LoadOptions(id="id"))


def test_npz_files_take_their_ids_from_an_id_array(tmp_path: Path):
    dataset = read(arrays(tmp_path, id=np.arange(40) + 5))
    assert dataset.ids is not None and np.array_equal(dataset.ids, dataset.train_x[:, 0] / 2 + 5)
    words = np.array([f"scan-{row}" for row in range(40)])
    assert np.isin(read(arrays(tmp_path, scan=words), LoadOptions(id="scan")).ids, parse_ids("", words)).all()
    parts = {
        "x_train": X,
        "y_train": Y,
        "x_test": X[:5],
        "y_test": Y[:5],
        "id_train": np.arange(40),
        "id_test": np.arange(50, 55),
    }
    np.savez(tmp_path / "data.npz", **parts)
    divided = read(tmp_path)
    assert np.array_equal(divided.ids, np.arange(40)) and np.array_equal(divided.test_ids, np.arange(50, 55))


@pytest.mark.parametrize(
    ("more", "message"),
    [
        ({}, r"has no array id beside x; name it with data.id \(found: x, y\)"),
        ({"id": np.arange(7)}, "x has 40 rows and id 7; they need the same number of rows"),
        ({"id": np.array([{}] * 40)}, "array id holds Python objects"),
        ({"id": np.zeros(40, int)}, "array id: id 0 appears twice"),
    ],
)
def test_an_unusable_id_array_is_an_error_only_if_ids_are_required(tmp_path: Path, more: dict[str, Any], message: str):
    place = arrays(tmp_path, **more)
    dataset = read(place)
    assert dataset.ids is None and len(dataset.train_y) == 32
    with pytest.raises(DataError, match=message):
        read(place, LoadOptions(id="id"))


def test_the_name_of_an_image_is_its_id(tmp_path: Path):
    for number in range(20):
        place = tmp_path / "cameras" / "ab"[number % 2] / f"{number:04}.png"
        place.parent.mkdir(parents=True, exist_ok=True)
        Image.new("L", (6, 4), number).save(place)
    dataset = read(tmp_path / "cameras")
    assert np.array_equal(dataset.ids, dataset.train_x[:, 0, 0, 0]) and np.array_equal(
        dataset.test_ids, dataset.test_x[:, 0, 0, 0]
    )
    Image.new("L", (6, 4)).save(tmp_path / "cameras" / "b" / "0.png")
    again = read(tmp_path / "cameras")
    assert again.ids is None and "names of the images: id 0000 appears twice, once as 0" in again.no_ids_reason
    with pytest.raises(DataError, match=r"no named columns; remove data\.id"):
        read(tmp_path / "cameras", LoadOptions(id="name"))


def test_rows_of_a_set_that_all_nodes_have_are_numbered():
    digits = load_dataset("digits", {}, {})
    assert np.array_equal(digits.ids, np.arange(len(digits.train_y))) and not np.isin(digits.test_ids, digits.ids).any()


def test_nodes_with_the_same_examples_hold_the_same_ones_out(tmp_path: Path) -> None:
    ids, held = np.arange(300) * 7, []
    for node in range(2):
        order = np.random.RandomState(node).permutation(300)
        np.savez(tmp_path / f"{node}.npz", x=np.zeros((300, 4), np.uint8), y=(ids % 3)[order], id=ids[order])
        dataset = load_dataset("mine", {"mine": str(tmp_path / f"{node}.npz")}, {})
        assert dataset.test_ids is not None
        held.append(sorted(dataset.test_ids.tolist()))
    assert len(held[0]) == 60
    assert held[0] == held[1]

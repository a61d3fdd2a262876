"""A validation part beside the training part is the test part if there is no other."""

from __future__ import annotations

import numpy as np
import pytest
from PIL import Image

from fog_learning.data import DataError
from fog_learning.data.loading import load_dataset


def write(folder, rows_by_name):
    """Write a table, an npz file or a folder of photos, as each name's suffix says."""
    for name, rows in rows_by_name.items():
        path = folder / name
        path.parent.mkdir(exist_ok=True)
        if path.suffix == ".csv":
            path.write_text("heat,label\n" + "".join(f"{row * row / 7},{row % 2}\n" for row in range(rows)))
        elif path.suffix == ".npz":
            np.savez(path, **arrays("", rows))
        else:
            for row in range(rows):
                (path / "ab"[row % 2]).mkdir(parents=True, exist_ok=True)
                Image.new("L", (4, 4), 10 * rows + row).save(path / "ab"[row % 2] / f"{row}.png")


def arrays(suffix, rows):
    return {f"x{suffix}": np.arange(2.0 * rows).reshape(rows, 2), f"y{suffix}": np.arange(rows) % 2}


def read(folder):
    dataset = load_dataset("plant", {"plant": str(folder)}, {})
    return (len(dataset.train_y), len(dataset.test_y)), [note for note in dataset.notes if "is not used" in note]


@pytest.mark.parametrize("word", ["val", "valid", "Validation", "dev"])
@pytest.mark.parametrize("layout", ["{}.csv", "plant_{}.csv", "{}/rows.csv", "{}.npz", "{}"])
def test_a_validation_part_is_the_test_part_unless_there_is_one(tmp_path, layout, word):
    write(tmp_path, {layout.format("train"): 20, layout.format(word): 6})
    assert read(tmp_path) == ((20, 6), [])
    write(tmp_path, {layout.format("test"): 8})
    sizes, (note,) = read(tmp_path)
    assert sizes == (20, 8)
    assert word in note


@pytest.mark.parametrize("names", [("train.csv", "val/rows.csv"), ("train/rows.csv", "val.csv")])
def test_one_part_may_be_a_file_and_the_other_a_folder(tmp_path, names):
    write(tmp_path, dict(zip(names, (20, 6), strict=True)))
    assert read(tmp_path) == ((20, 6), [])


def test_validation_arrays_are_the_test_part_unless_there_is_one(tmp_path):
    np.savez(tmp_path / "plant.npz", **arrays("_train", 20), **arrays("_val", 6))
    assert read(tmp_path) == ((20, 6), [])
    np.savez(tmp_path / "plant.npz", **arrays("_train", 20), **arrays("_val", 6), **arrays("_test", 8))
    sizes, (note,) = read(tmp_path)
    assert sizes == (20, 8)
    assert "x_val" in note


def test_a_validation_file_may_name_its_arrays_after_its_part(tmp_path):
    np.savez(tmp_path / "train.npz", **arrays("_train", 20))
    np.savez(tmp_path / "val.npz", **arrays("_val", 6))
    assert read(tmp_path) == ((20, 6), [])


def test_without_a_training_file_such_a_name_means_nothing(tmp_path):
    write(tmp_path, {"dev_1.csv": 10, "pump.csv": 10})
    assert read(tmp_path) == ((16, 4), [])


@pytest.mark.parametrize("suffix", [".csv", ".npz"])
def test_a_valve_is_no_validation_part(tmp_path, suffix):
    write(tmp_path, {f"train{suffix}": 20, f"valve{suffix}": 6})
    with pytest.raises(DataError, match="valve"):
        read(tmp_path)

"""Public rows, and the partition by labels."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from fog_common.errors import ConfigError
from fog_learning.data import DataError, Dataset, partition
from fog_learning.data.splits.public import public_digest, set_aside_public_rows, with_public_dataset
from fog_learning.job.sections import Partition, job_spec
from fog_learning.validation.job_reader import job_from

X, Y = np.arange(200.0).reshape(100, 2), np.arange(100) % 10
ROWS = Dataset("rows", X, Y, X[:0], Y[:0], 10, features=("a", "b"))


@pytest.mark.parametrize(("limit", "left"), [(None, 70), (50, 50), (90, 70)])
def test_public_rows_are_removed_from_training_and_chosen_independently_of_labels(limit: int | None, left: int) -> None:
    dataset = set_aside_public_rows(ROWS, 30, limit, seed=1)
    assert dataset.public_x is not None and len({*dataset.public_x[:, 0], *dataset.train_x[:, 0]}) == 30 + left
    assert np.array_equal(dataset.train_x, ROWS.limit_rows(left, None, seed=1).train_x)
    assert np.array_equal(
        set_aside_public_rows(replace(ROWS, train_y=Y[::-1]), 30, limit, seed=1).public_x, dataset.public_x
    )


def test_files_without_labels_give_the_same_rows_in_any_format(tmp_path: Path) -> None:
    (tmp_path / "table").mkdir()
    (tmp_path / "table" / "rows.csv").write_text("b,a\n" + "".join(f"{b},{a}\n" for a, b in X))
    np.save(tmp_path / "array.npy", X.astype(np.float32))
    np.save(tmp_path / "other.npy", X[::-1])
    sets = [
        with_public_dataset(ROWS, "open", 20, {"open": str(tmp_path / place)}, {}, seed=1)
        for place in ("table", "array.npy", "other.npy")
    ]
    table, array, other = (public_digest(dataset.public_x) for dataset in sets)
    assert table == array != other and sets[0].train_x is X


def test_public_rows_that_do_not_fit_are_refused(tmp_path: Path) -> None:
    np.save(tmp_path / "few.npy", X[:5])
    with pytest.raises(DataError, match="has 5 rows on this node, not 20"):
        with_public_dataset(ROWS, "open", 20, {"open": str(tmp_path / "few.npy")}, {}, seed=1)
    with pytest.raises(DataError, match=r"data\.public\.name: data set open not found"):
        with_public_dataset(ROWS, "open", 20, {}, {}, seed=1)
    with pytest.raises(DataError, match=r"digits have shape \(1, 8, 8\), those of rows \(2,\)"):
        with_public_dataset(ROWS, "digits", 20, {}, {}, seed=1)
    with pytest.raises(DataError, match="100 leave none"):
        set_aside_public_rows(ROWS, 100, None, seed=1)


@pytest.mark.parametrize(("slots", "each"), [(10, 6), (10, 2), (4, 3), (1, 10), (7, 10)])
def test_the_labels_partition_gives_each_slot_its_label_count_and_each_row_one_slot(slots: int, each: int) -> None:
    parts = partition(Y, slots, Partition("labels", labels_per_node=each), seed=3)
    assert [len(set(Y[part])) for part in parts] == [each] * slots
    assert sorted(np.concatenate(parts)) == list(range(100))
    assert np.ptp(np.bincount(np.concatenate([np.unique(Y[part]) for part in parts]))) <= 1


def test_too_few_labels_for_each_slot_are_refused() -> None:
    with pytest.raises(ConfigError, match="4 nodes share 10 labels; expected 3 to 10, got 2"):
        partition(Y, 4, Partition("labels", labels_per_node=2), seed=3)


def test_a_spec_omits_public_and_labels_per_node_unless_they_are_set() -> None:
    data = job_spec(job_from({"name": "old", "method": {"name": "fedavg"}, "model": {"name": "mlp"}}))["data"]
    assert "public" not in data and "labels_per_node" not in data["partition"]

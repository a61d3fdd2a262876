"""A regression on a log is tested on stretches of rows, and not on rows between those that it trains on."""

from pathlib import Path

import numpy as np
import pytest

from fog_learning.data.base import Dataset, LoadOptions
from fog_learning.data.loading import load_dataset
from fog_learning.data.train_test import split_for_evaluation

NOISE = np.random.default_rng(0).normal(size=1000)


def load(folder: Path, targets: np.ndarray, machines: int = 1, **options: bool) -> Dataset:
    lines = (f"{row},m{row * machines // len(targets)},{target}\n" for row, target in enumerate(targets))
    (folder / "log.csv").write_text("a,machine,target\n" + "".join(lines))
    return load_dataset("log", {"log": str(folder / "log.csv")}, {}, LoadOptions(regression=True, **options))


@pytest.mark.parametrize(("targets", "in_stretches"), [(NOISE.cumsum(), True), (NOISE, False), (np.sort(NOISE), False)])
def test_stretches_are_held_out_only_if_the_targets_drift(tmp_path: Path, targets: np.ndarray, in_stretches: bool):
    on_a_node = split_for_evaluation(load(tmp_path, targets, hold_out_test=False), 0.2)[1]
    for rows in (np.sort(load(tmp_path, targets).test_x[:, 0]), on_a_node):
        assert len(rows) == 200 and ((np.diff(rows) > 1).sum() <= 1) == in_stretches


def test_a_table_that_is_sorted_by_machine_trains_on_every_machine(tmp_path: Path):
    dataset = load(tmp_path, NOISE.cumsum(), machines=25)
    assert np.bincount(dataset.train_x[:, 1].astype(int)).tolist() == [32] * 25

"""A regression on a log is tested on stretches of rows, and not on rows between those that it trains on."""

from pathlib import Path

import numpy as np
import pytest

from fog_learning.data.base import Dataset, LoadOptions
from fog_learning.data.loading import load_dataset
from fog_learning.data.train_test import split_for_evaluation
from fog_learning.training.backends.torch import TorchBackend
from fog_learning.validation.job_reader import job_from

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


def test_a_log_with_ids_is_held_out_in_stretches_unless_views_must_agree(tmp_path: Path):
    lines = (f"{row},{row},{target}\n" for row, target in enumerate(NOISE.cumsum()))
    (tmp_path / "log.csv").write_text("id,a,target\n" + "".join(lines))
    for by_id in (False, True):
        options = LoadOptions(regression=True, splits_by_id=by_id)
        ids = load_dataset("log", {"log": str(tmp_path)}, {}, options).test_ids
        assert len(ids) == 200 and ((np.diff(ids) > 1).sum() > 1) == by_id


def test_all_slots_of_a_partitioned_log_hold_out_the_same_stretch(tmp_path: Path):
    load(tmp_path, NOISE.cumsum())
    job = {"name": "j", "method": {"name": "fedavg"}, "model": {"name": "mlp"}, "loss": "mse"}
    job |= {"data": {"name": "log", "features": ["a"]}, "evaluation": {"where": "federated"}}
    slots = {f"trainer-{slot}": slot for slot in range(3)}
    rows = TorchBackend(job_from(job), slots, 3, env={}, paths={"log": str(tmp_path)}).rows
    for slot in range(3):
        train, held_out = (set(np.asarray(part(slot).stored()[0])[:, 0] // 100) for part in (rows.train, rows.held_out))
        assert len(train) == 7 and len(held_out) == 1 and not train & held_out
        assert held_out == set(np.asarray(rows.held_out(0).stored()[0])[:, 0] // 100)

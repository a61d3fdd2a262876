"""The example projects in the simulator. tests/e2e runs them live."""

from __future__ import annotations

import importlib
import itertools
import runpy
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

import foglearn
from fog_learning.training.seeding import round_seed, seed_all
from support.example_projects import EXAMPLES, fogctl, set_options

SEED = 7
"""Of the examples' job files."""


@pytest.fixture
def photos(monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    """The plain script as a module."""
    monkeypatch.syspath_prepend(EXAMPLES / "photos")
    yield importlib.import_module("plain")
    for name in ("plain", "sample"):
        sys.modules.pop(name, None)


@pytest.mark.slow
def test_one_node_with_kept_state_equals_the_plain_script(
    photos: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: Any
):
    def seeded_train(*arguments: Any) -> float:
        seed_all(round_seed(SEED, 0, next(epochs)))
        return train(*arguments)

    folder, epochs, train = tmp_path / "mine" / "slot-0", itertools.count(1), photos.train
    sys.modules["sample"].write_photos(folder, slot=5, train=100, test=32)
    monkeypatch.setenv("FOGLEARN_DATA", str(tmp_path))
    changes = set_options("learner.arguments.data=mine")
    data = fogctl(capsys, "sim", EXAMPLES / "photos" / "job.yaml", "--nodes", 1, "--out", tmp_path, *changes)

    monkeypatch.setattr(photos, "train", seeded_train)
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    seed_all(SEED)
    model = photos.main(folder)
    weights = foglearn.load(data["result"]["weights"])
    assert weights.keys() == model.state_dict().keys()
    for name, tensor in model.state_dict().items():
        np.testing.assert_allclose(weights[name], tensor.numpy(), rtol=0, atol=1e-5, err_msg=name)
    assert data["macro_f1"] == pytest.approx(photos.evaluate(model, photos.load(folder, "test")))


def test_segmentation_reports_both_losses_and_the_iou_of_all_pixels(tmp_path: Path, capsys: pytest.CaptureFixture[str]):
    file = EXAMPLES / "segmentation" / "job.yaml"
    result = fogctl(capsys, "sim", file, "--nodes", 2, "--out", tmp_path, *set_options("train.rounds=4"))["result"]
    numbers = result["numbers"]
    assert numbers["loss"] == pytest.approx(numbers["train_mask_loss"] + 0.5 * numbers["train_radius_loss"])

    model, discs = (
        foglearn.load(result["weights"], project=file.parent),
        runpy.run_path(str(file.parent / "discs.py"))["discs"],
    )
    held_out = [discs(32, seed=2 * slot + 1).datasets for slot in (0, 1)]
    found = torch.cat([model(each["image"])["mask"] for each in held_out]) > 0
    true = torch.cat([each["mask"] for each in held_out]) > 0
    assert (
        numbers["iou"] == pytest.approx(((found & true).sum() / (found | true).sum()).item()) and numbers["iou"] > 0.7
    )


@pytest.mark.parametrize(
    ("lines", "problem"),
    [
        ("a,kind\n1,x\n", "has no column b"),
        ("a,b,kind\n1,2,x\n1,secret,x\n", "line 3: b is not a number"),
        ("a,b,kind\n1,nan,x\n", "line 2: b is not a number"),
        ("a,b,kind\n1,2,secret\n", "line 2: kind is none of x, 1"),
        ("a,b,kind\n1,2\n", "line 2: kind is none of x, 1"),
        ("\ufeffa,b,kind\n1,2,x\n3,4,1\n", "has 2 rows, and needs at least 3"),
        ("a;b;kind\r\n1,5;2;x\r\n;;\r\n3;4;1\r\n", "has 2 rows, and needs at least 3"),
        ("A ; B;kind\n1,5;1.457;x\n", "line 2: b has a point"),
        ("a,b,kind\n1,5,2,x\n", "line 2 has more fields"),
    ],
)
def test_the_table_names_the_place_of_a_bad_value_and_not_the_value(lines: str, problem: str, tmp_path: Path):
    (tmp_path / "mine.csv").write_text(lines)
    factory = runpy.run_path(str(EXAMPLES / "table" / "table.py"))["learner"]
    with pytest.raises(ValueError, match=problem) as error:
        factory(
            foglearn.Context(data_folder=str(tmp_path)), ["a", "b"], "kind", ["x", 1], data="mine.csv"
        ).num_examples()
    assert "secret" not in str(error.value)


class Noise(torch.utils.data.Dataset):
    def __len__(self) -> int:
        return 4

    def __getitem__(self, index: int) -> torch.Tensor:
        return torch.rand(1)


@pytest.mark.slow
def test_a_round_is_reproducible_with_persistent_data_loader_workers():
    def draws(number: int) -> float:
        seed_all(number)
        return learner.train(learner.initial_weights(), foglearn.Round(number))[1]["loss"]

    loader = torch.utils.data.DataLoader(Noise(), num_workers=1, persistent_workers=True)
    learner = foglearn.TorchLearner(
        foglearn.Context(), torch.nn.Linear(1, 1), loader, train=lambda model, loader: sum(loader)
    )
    assert draws(1) != draws(2) == draws(2)


@pytest.mark.slow
@pytest.mark.parametrize(
    "changes",
    [
        ("method.name=fog", "evaluation={by: data_node}"),
        ("method.name=gossip", "evaluation={by: data_node}"),
        ("compression={up: {quantize: 8}}", "aggregation=median", "evaluation={where: central}"),
    ],
    ids=["fog", "gossip", "compressed"],
)
def test_running_statistics_pass_through_other_protocols(changes: tuple[str, ...], capsys: pytest.CaptureFixture[str]):
    assert fogctl(capsys, "sim", EXAMPLES / "table" / "job.yaml", *set_options(*changes))["macro_f1"] > 0.8

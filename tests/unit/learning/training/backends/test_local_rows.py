"""With `data.local`, every row of a node's files either trains or evaluates."""

from __future__ import annotations

import numpy as np
import pytest
from PIL import Image

from fog_learning.training.backends.torch import TorchBackend
from fog_learning.training.learner import Context
from fog_learning.training.local_loop import SupervisedLearner
from fog_learning.validation.job_reader import job_from

MODEL = {"name": "mlp", "input_shape": [1], "classes": 3}
DATA = {"name": "plant", "local": True, "scale": "none"}
VALUES = np.random.default_rng(0).permutation(256)
"""Each row holds one of these, by which a test recognises it."""


def write_table(folder, name="plant.csv", values=VALUES[:200]):
    (folder / name).write_text("heat,label\n" + "".join(f"{value},{value % 3}\n" for value in values))


def write_arrays(folder, **more):
    np.savez(folder / "plant.npz", x=VALUES[:200, None].astype("float32"), y=VALUES[:200] % 3, **more)


def write_photos(folder):
    for value in VALUES[:200].tolist():
        (folder / "abc"[value % 3]).mkdir(exist_ok=True)
        Image.new("L", (4, 4), value).save(folder / "abc"[value % 3] / f"{value}.png")


def local_job(**sections):
    spec = {"name": "job", "method": {"name": "fedavg"}, "model": MODEL, "data": DATA}
    return job_from(spec | {"evaluation": {"where": "federated"}} | sections)


def node_rows(folder, job):
    return TorchBackend(job, {"trainer-0": 0}, 1, {"plant": str(folder)}, device="cpu").rows


def values_of(examples):
    return set(examples.unscaled_inputs(slice(None)).flatten().tolist())


def split(folder, job):
    rows = node_rows(folder, job)
    return values_of(rows.train(0)), values_of(rows.held_out(0))


@pytest.mark.parametrize("write", [write_table, write_arrays, write_photos])
def test_of_200_rows_160_train_and_40_evaluate(tmp_path, write):
    write(tmp_path)
    model = MODEL | {"input_shape": [1, 4, 4]} if write is write_photos else MODEL
    train, held_out = split(tmp_path, local_job(model=model))
    assert (len(train), len(held_out)) == (160, 40)
    assert train | held_out == set(VALUES[:200])


def test_the_latest_fifth_of_the_windows_evaluates(tmp_path):
    (tmp_path / "log.csv").write_text("heat,label\n" + "".join(f"{row**2},0\n" for row in range(800)))
    job = local_job(data=DATA | {"windows": {"length": 4, "step": 4}}, model=MODEL | {"input_shape": [1, 4]})
    train, held_out = split(tmp_path, job)
    assert train == {row**2 for row in range(640)}
    assert held_out == {row**2 for row in range(640, 800)}


@pytest.mark.parametrize(("rows", "holdout", "sizes"), [(200, 0.1, [180, 20]), (3, 0.1, [2, 1]), (3, 0.9, [1, 2])])
def test_holdout_is_a_share_of_all_rows_and_leaves_no_part_empty(tmp_path, rows, holdout, sizes):
    write_table(tmp_path, values=VALUES[:rows])
    assert [*map(len, split(tmp_path, local_job(evaluation={"where": "federated", "holdout": holdout})))] == sizes


def test_the_rows_on_which_an_export_is_tested_are_not_trained_on(tmp_path):
    write_table(tmp_path, values=VALUES[VALUES < 150])
    _, held_out = split(tmp_path, local_job())
    assert held_out == values_of(node_rows(tmp_path, local_job(evaluation={"where": "central"})).test())


def test_a_person_is_held_out_with_all_rows(tmp_path):
    write_arrays(tmp_path, subject=np.arange(200) // 20)
    _, held_out = split(tmp_path, local_job())
    assert len(held_out) == 40
    assert len({row // 20 for row in range(200) if VALUES[row] in held_out}) == 2


@pytest.mark.parametrize("name", ["test.csv", "val.csv"])
def test_a_node_evaluates_on_the_test_part_of_its_files(tmp_path, name):
    write_table(tmp_path, "train.csv")
    write_table(tmp_path, name, VALUES[200:])
    assert split(tmp_path, local_job()) == (set(VALUES[:200]), set(VALUES[200:]))


def test_the_threshold_for_anomalies_is_not_set_on_a_test_part(tmp_path):
    write_table(tmp_path, "train.csv")
    write_table(tmp_path, "test.csv", VALUES[200:])
    model = {"name": "autoencoder", "input_shape": [1]}
    job = local_job(model=model, loss="reconstruction", data=DATA | {"features": ["heat"]})
    train, held_out = split(tmp_path, job)
    assert (len(held_out), train | held_out) == (40, set(VALUES[:200]))
    assert "the test part of plant is not used" in " ".join(node_rows(tmp_path, job).main.dataset().notes)


def test_without_evaluation_all_rows_train(tmp_path):
    write_table(tmp_path)
    assert split(tmp_path, local_job(evaluation={"where": "none"})) == (set(VALUES[:200]), set())


def test_a_supervised_learner_holds_out_once(tmp_path):
    write_table(tmp_path, values=VALUES[VALUES < 150])
    context = Context(datasets={"plant": str(tmp_path)})
    learner = SupervisedLearner(context, model=MODEL, data=DATA, evaluation={"where": "federated"})
    examples, _ = learner.evaluate(learner.initial_weights())
    assert examples == 30

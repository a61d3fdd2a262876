"""Regression jobs: every method trains them, and their metrics equal scikit-learn's on the raw rows."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import pytest
import torch
from msgspec.structs import replace
from sklearn.metrics import r2_score, root_mean_squared_error

import fog_learning
from fog_common.errors import ConfigError
from fog_common.wire import tensors
from fog_common.wire.api.jobs import MODEL_CARD_KEY
from fog_coordinator.registry.model_card import build_model_card
from fog_learning.core.evaluation.evaluation_sums import evaluation_metrics, pool_partial_results
from fog_learning.data import LoadOptions
from fog_learning.data.loading import load_dataset
from fog_learning.job.sections import Evaluation, JobFile, job_spec
from fog_learning.training.backends.torch import TorchBackend
from fog_learning.validation.job_reader import job_from, load_job
from fog_sim.costs import torch_backend
from fog_sim.links import PRESETS
from fog_sim.world import Simulation

EXAMPLE = Path(__file__).parents[4] / "examples" / "regression.yaml"


@pytest.mark.parametrize(
    "changes",
    [
        {},
        {"evaluation": {"where": "federated"}},
        {"method": {"name": "fog", "local_steps": 10}, "topology": {"layers": []}},
        {"method": {"name": "gossip", "local_steps": 10}},
        {"method": {"name": "fcddt", "cut": 1, "round_steps": 10}},
        {
            "method": {"name": "fcddt", "cut": 1, "round_steps": 10, "u_shaped": True},
            "model": {"name": "mlp", "hidden": [16, 8]},
        },
        {"method": {"name": "centralized", "round_steps": 10}, "privacy": {"share_samples": True}},
    ],
    ids=["fedavg", "federated", "fog", "gossip", "fcddt", "u-shaped", "centralized"],
)
def test_every_method_trains_a_regression_model(changes: dict[str, Any]):
    world = Simulation(2, PRESETS["lan"], torch_backend, seed=1)
    job = load_job(EXAMPLE, fit=True)
    spec = job_spec(replace(job, train=replace(job.train, rounds=6, lr=0.05)))
    status = world.run(world.submit({**spec, **changes}), 3600.0)
    assert status["state"] == "finished", status["line"]
    assert [figure["name"] for figure in status["headline"]] == ["rmse", "r2", "loss"]
    assert status["metrics"]["r2"] > 0.3 and 50 < status["metrics"]["rmse"] < 65


def test_the_result_answers_in_the_unit_of_the_target(tmp_path: Path):
    world = Simulation(2, PRESETS["lan"], torch_backend, seed=1)
    name = world.submit(job_spec(load_job(EXAMPLE)))
    status = world.run(name, 3600.0)
    text = msgspec.json.encode(build_model_card(world.coordinator.core.job_table[name])).decode()
    (tmp_path / "r.safetensors").write_bytes(
        b"".join(tensors.replace_metadata(world.coordinator.results[name], {MODEL_CARD_KEY: text}))
    )
    rows = load_dataset("diabetes", {}, {}, LoadOptions(regression=True))
    with torch.no_grad():
        predicted = fog_learning.load(tmp_path / "r.safetensors")(torch.from_numpy(rows.test_x)).numpy()[:, 0]
    assert status["metrics"]["rmse"] == pytest.approx(root_mean_squared_error(rows.test_y, predicted), rel=1e-5)
    assert status["metrics"]["r2"] == pytest.approx(r2_score(rows.test_y, predicted), rel=1e-5)


def backend_for(job: JobFile, slots: int = 3, **more: Any) -> TorchBackend:
    return TorchBackend(
        job, {f"t{slot}": slot for slot in range(slots)}, slots, env={}, device="cpu", threads=1, evaluates=True, **more
    )


def answers(backend: TorchBackend, weights: Any, *parts: Any) -> tuple[Any, Any]:
    """Return the model's predictions for these rows and their targets, both in the unit of the files."""
    module = backend.models.module().eval()
    backend.models.load(module, weights)
    found = []
    with torch.no_grad():
        for rows in parts:
            shift, divide = (each.numpy() for each in rows.target_scale)
            found.append(module(rows.take(slice(None))[0]).double().numpy().reshape(rows.y.shape) * divide + shift)
    return np.concatenate(found), np.concatenate([rows.y.numpy() for rows in parts])


def test_the_metrics_equal_those_of_scikit_learn_on_one_node_and_on_several():
    job = replace(load_job(EXAMPLE), evaluation=Evaluation(where="federated"))
    backend = backend_for(
        replace(job, data=replace(job.data, partition=replace(job.data.partition, kind="shards")))
    )  # each node has targets of its own
    weights = backend.run("train", "t0", {"weights": backend.models.initial_weights()}, {"steps": 50, "slot": 0})[0][
        "weights"
    ]
    parts = [backend.run("evaluate_local", f"t{slot}", {"weights": weights}, {"slot": slot})[1] for slot in range(3)]
    for numbers, rows in (
        (evaluation_metrics(pool_partial_results(parts)), [backend.rows.held_out(slot) for slot in range(3)]),
        (evaluation_metrics(backend.run("evaluate", "s", {"weights": weights}, {})[1]), [backend.rows.test()]),
    ):
        predicted, true = answers(backend, weights, *rows)
        assert numbers["rmse"] == pytest.approx(root_mean_squared_error(true, predicted), rel=1e-9)
        assert numbers["r2"] == pytest.approx(r2_score(true, predicted), rel=1e-9)


def with_two_targets(folder: Path, dtype: str, **changes: Any) -> TorchBackend:
    """Rows whose targets lie far from zero and have different units."""
    rng = np.random.RandomState(0)
    x = rng.normal(size=(300, 4))
    y = np.column_stack([1e6 + x[:, 0], 1e-3 * (x[:, 1] - x[:, 2])])
    np.savez(folder / "two.npz", x_train=x[:240], y_train=y[:240], x_test=x[240:], y_test=y[240:])
    spec = {
        "name": "two",
        "method": {"name": "fedavg"},
        "model": {"name": "mlp", "hidden": [], "classes": 2},
        "data": {"name": "two"},
        "loss": "mse",
    }
    return backend_for(
        job_from({**spec, "train": {"lr": 0.1, "dtype": dtype}, **changes}), paths={"two": str(folder / "two.npz")}
    )


@pytest.mark.parametrize("dtype", ["float32", "float64"])
def test_several_targets_with_different_units_are_learned(tmp_path: Path, dtype: str):
    backend = with_two_targets(tmp_path, dtype)
    assert backend.preflight() == []
    assert backend.batches.batch_at(0, 0)[1].dtype == getattr(torch, dtype)
    weights = backend.run("train", "t0", {"weights": backend.models.initial_weights()}, {"steps": 300, "slot": 0})[0][
        "weights"
    ]
    assert evaluation_metrics(backend.run("evaluate", "s", {"weights": weights}, {})[1])["r2"] > 0.99


def test_a_model_needs_as_many_outputs_as_there_are_targets(tmp_path: Path):
    backend = with_two_targets(tmp_path, "float32", model={"name": "mlp", "classes": 1})
    assert backend.preflight() == [
        "data set two has 2 numbers to learn per row, the model gives 1; set model.classes: 2"
    ]


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"loss": "cross_entropy"}, "loss: diabetes has numeric targets, not classes; set `loss: mse`"),
        ({"loss": "cross_entropy", "model": {"name": "mlp", "classes": 1}}, "model.classes: expected at least 2"),
    ],
)
def test_a_classification_loss_on_numeric_targets_is_refused(tmp_path: Path, changes: dict[str, Any], message: str):
    (tmp_path / "job.json").write_text(msgspec.json.encode({**job_spec(load_job(EXAMPLE)), **changes}).decode())
    with pytest.raises(ConfigError, match=message):
        load_job(tmp_path / "job.json", fit=True)


def test_a_dirichlet_partition_of_numeric_targets_is_refused():
    job = load_job(EXAMPLE)
    (problem,) = backend_for(
        replace(job, data=replace(job.data, partition=replace(job.data.partition, kind="dirichlet")))
    ).preflight()
    assert "dirichlet needs classes" in problem

"""The built-in loop as a Learner."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor

from fog_common.errors import ConfigError
from fog_learning.data.loading import load_dataset
from fog_learning.training.metrics import to_op_metrics
from fog_learning.validation.job_reader import job_from
from fog_sim.local import LocalRun, run_local
from foglearn import Context, Round, SupervisedLearner

MLP = {"name": "mlp", "hidden": [16]}
DATA = {"name": "digits", "partition": {"kind": "dirichlet"}}
RECIPE = {
    "optimizer": "adamw",
    "lr": 0.01,
    "weight_decay": 0.1,
    "schedule": "cosine",
    "local_epochs": 1,
    "class_weights": "balanced",
}


def run(**sections: Any) -> LocalRun:
    return run_local(
        job_from({"name": "a", "method": {"name": "fedavg"}, "train": {"rounds": 3}, "seed": 5, **sections}), 3
    )


@pytest.mark.parametrize(
    ("method", "train", "where"),
    [
        ({"local_steps": 7, "prox_mu": 0.1}, {"momentum": 0.9}, "central"),
        pytest.param({}, RECIPE, "federated", marks=pytest.mark.slow),
    ],
)
def test_a_job_with_supervised_learner_gives_the_same_bits_as_a_job_with_a_model(
    method: dict[str, Any], train: dict[str, Any], where: str
):
    shared = {"model": MLP, "data": DATA, "evaluation": {"where": where}}
    default = run(method={"name": "fedavg", **method}, train={"rounds": 3, **train}, **shared)
    learned = run(
        learner={"import": "foglearn:SupervisedLearner", "arguments": {**shared, **method, "train": train}},
        evaluation={"where": where},
    )
    assert {name: array.tobytes() for name, array in learned.weights.items()} == {
        name: each.numpy().tobytes() for name, each in default.weights.items()
    }
    for name in ("loss", "rated_loss", "accuracy"):
        assert [record.numbers[name] for record in learned.history] == pytest.approx(
            [record.numbers[name] for record in default.history], rel=1e-12
        )


class Doubled(SupervisedLearner):
    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return 2 * super().loss(outputs, targets)

    def metrics(self, outputs: Tensor, targets: Tensor) -> dict[str, float]:
        return {"top2": float((outputs.topk(2).indices == targets[:, None]).any(1).float().mean())}


@pytest.mark.parametrize("keys", [{}, {"label_smoothing": 0.1}])
def test_a_subclass_replaces_the_loss(keys: dict[str, Any]):
    doubled, default = (
        Doubled(Context(), MLP, train={"lr": 0.05, **keys}),
        SupervisedLearner(Context(), MLP, train={"lr": 0.1, **keys}),
    )
    (ours, metrics), (theirs, half) = (
        learner.train(learner.initial_weights(), Round()) for learner in (doubled, default)
    )
    assert all(np.array_equal(ours[name], theirs[name]) for name in theirs)
    assert metrics["loss"] == 2 * half["loss"]


def test_a_subclass_replaces_the_metrics():
    learners = [kind(Context(central=True), MLP) for kind in (Doubled, SupervisedLearner)]
    (count, ours), (_, theirs) = (learner.evaluate(learner.initial_weights()) for learner in learners)
    assert count == 359 and set(ours) == {"loss", "top2"}
    assert ours["loss"] == theirs["loss"] and ours["top2"] > theirs["accuracy"]


@pytest.mark.parametrize(("data", "loss"), [("digits", "cross_entropy"), ("diabetes", "mse")])
def test_the_learners_module_takes_raw_rows_and_reproduces_the_evaluation(data: str, loss: str):
    node, server = (
        SupervisedLearner(Context(central=central), MLP, {"name": data}, loss=loss) for central in (False, True)
    )
    weights = node.train(node.initial_weights(), Round())[0]
    metrics, rows = to_op_metrics(server.evaluate(weights)[1], training=False), server._reference_rows
    with torch.no_grad():
        outputs = node.module(weights)(rows.x.float())
    assert node.module(weights)(node.example_input()).shape == outputs[:2].shape
    if loss == "mse":
        assert float((outputs.flatten() - rows.y.flatten()).square().mean()) == pytest.approx(metrics["mse"], rel=1e-5)
        assert metrics["rmse"] ** 2 == metrics["mse"]
    else:
        assert float((outputs.argmax(1) == rows.y).double().mean()) == metrics["accuracy"]


def test_a_dry_run_takes_few_steps_and_reports_their_fraction_of_a_round():
    learner, trial = SupervisedLearner(Context(), MLP, local_steps=1000), Round(trial=True)
    learner.train(learner.initial_weights(), trial)
    assert trial.fraction == 0.01


def test_supervised_learner_reads_the_nodes_local_files(tmp_path: Path):
    digits = load_dataset("digits", {}, {})
    np.savez(tmp_path / "own.npz", x=digits.train_x[:50], y=digits.train_y[:50])
    context, data = (
        Context(datasets={"own": str(tmp_path / "own.npz")}),
        {"name": "own", "local": True, "scale": "per_node"},
    )
    learner = SupervisedLearner(
        context, {**MLP, "input_shape": [1, 8, 8], "classes": 10}, data, evaluation={"where": "federated"}
    )
    assert 0 < learner.evaluate(learner.initial_weights())[0] < learner.num_examples() <= 40
    with pytest.raises(ConfigError, match="the model expects"):
        SupervisedLearner(context, {**MLP, "input_shape": [7], "classes": 10}, data).num_examples()


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        ({"train": {"rounds": 3}}, "train.rounds: the job's own section"),
        ({"train": {"optimiser": "adam"}}, "train.optimiser"),
        ({"model": {"import": "support.own_models:Gait"}}, "model.import: arguments cannot name code"),
        ({"data": {"name": "gait", "local": True}}, "set data.scale: per_node"),
        ({"evaluation": {"every": 2}}, "evaluation.every: only the job itself"),
        ({}, "this node holds no rows out"),
    ],
)
def test_arguments_that_cannot_work_are_refused(arguments: dict[str, Any], error: str):
    with pytest.raises(ConfigError, match=f"learner.arguments.*{error}"):
        SupervisedLearner(Context(), **{"model": MLP, **arguments}).evaluate({})

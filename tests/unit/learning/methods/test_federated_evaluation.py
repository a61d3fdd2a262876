"""Tests of `evaluation.where: federated` outside the star: the metrics are those of the result on all nodes' held-out
rows.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from msgspec.structs import replace

from fog_common.runtime.machine import Metrics
from fog_learning.data.moments import compute_moments
from fog_learning.job.sections import JobFile
from fog_learning.methods.vertical.ops.training import vertical_model_of
from fog_learning.models.build import build_module
from fog_learning.models.joint import build_joint_network
from fog_learning.training.backends.torch import TorchBackend
from fog_learning.validation.job_reader import job_from, resolve_method
from fog_sim.local import run_local
from support import uncut
from support.inline import InlineRun

NODES = 3
pytestmark = pytest.mark.thorough


def job_of(method: dict[str, Any], **sections: Any) -> JobFile:
    return job_from(
        {
            "name": "held-out",
            "method": method,
            "model": {"name": "mlp", "hidden": [12, 8], "input_shape": [1, 12, 12], "classes": 4},
            "data": {"name": "toy", "partition": {"kind": "dirichlet", "alpha": 1.0}},
            "train": {"rounds": 2, "batch_size": 8, "lr": 0.02, "dtype": "float64"},
            "evaluation": {"where": "federated", "holdout": 0.3, "batch_size": 5},
            **sections,
        }
    )


def finished(job: JobFile, path: Path) -> tuple[Metrics, InlineRun, TorchBackend]:
    role = {"fcddt": "front", "gossip": "peer"}.get(job.method["name"], "source")
    slots = {f"{role}-{slot}": slot for slot in range(NODES)}
    backend = TorchBackend(job, slots, NODES, {"toy": str(path)}, env={}, allow_models=["support.modules"])
    inline = InlineRun(job, backend, NODES)
    return inline.run().numbers, inline, backend


def outputs_of(weights: Any, x: torch.Tensor) -> Any:
    """Compute the outputs of the perceptron with numpy."""
    value = x.flatten(1).numpy()
    for block in ("fc1", "fc2", "head"):
        value = value @ np.asarray(weights[f"{block}.linear.weight"]).T + np.asarray(weights[f"{block}.linear.bias"])
        value = value if block == "head" else np.maximum(value, 0)
    return value


def check_classifier(numbers: Metrics, backend: TorchBackend, predict: Any) -> None:
    held_out = [backend.rows.held_out(slot).take(slice(None)) for slot in range(NODES)]
    assert len({len(y) for _, y in held_out}) > 1, "equal parts would hide a mean that ignores their sizes"
    outputs, y = np.concatenate([predict(x) for x, _ in held_out]), np.concatenate([y for _, y in held_out])
    assert numbers["accuracy"] == pytest.approx(np.mean(outputs.argmax(1) == y), abs=1e-12)
    assert numbers["rated_loss"] == pytest.approx(
        np.mean(np.log(np.exp(outputs).sum(1)) - outputs[np.arange(len(y)), y]), abs=1e-12
    )
    for slot, (x, labels) in enumerate(held_out):
        assert numbers[f"own/{slot}"] == pytest.approx(np.mean(predict(x).argmax(1) == labels.numpy()), abs=1e-12)


@pytest.mark.parametrize(
    "keys", [{}, {"u_shaped": True}, {"wire": "int8", "sync_every": 2}, {"backward": "frozen_front"}], ids=str
)
def test_federated_evaluation_by_fronts_equals_that_of_the_joined_model(tmp_path: Path, keys: dict[str, Any]) -> None:
    numbers, inline, backend = finished(
        job_of({"name": "fcddt", "round_steps": 2, **keys}), uncut.write_toy_data(tmp_path)
    )
    check_classifier(numbers, backend, lambda x: outputs_of(inline.weights(), x))
    assert all("accuracy" in inline.closed_rounds[number].numbers for number in (1, 2))


def test_a_simulated_fleet_evaluates_on_its_fronts_in_several_batches() -> None:
    keys = {"model": {"name": "mlp", "hidden": [8, 8]}, "data": {"name": "digits", "train_limit": 90}}
    run = run_local(job_of({"name": "fcddt", "round_steps": 2, "u_shaped": True}, **keys), NODES)
    assert [sorted(name for name in record.numbers if name.startswith("own/")) for record in run.history] == [
        ["own/0", "own/1", "own/2"]
    ] * 2


def test_no_label_leaves_a_u_shaped_front_and_no_weight_of_the_trunk_reaches_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    sent: dict[str, set[str]] = {}
    post = InlineRun._send

    def recording_send(inline: InlineRun, name: str, targets: list[str], message: Any) -> None:
        for key in ("front_weights", "gradient_or_weights", "activations", "features"):
            if hasattr(message, key):
                sent.setdefault(type(message).__name__, set()).update(inline._value(name, getattr(message, key)))
        post(inline, name, targets, message)

    monkeypatch.setattr(InlineRun, "_send", recording_send)
    finished(job_of({"name": "fcddt", "round_steps": 1, "u_shaped": True}), uncut.write_toy_data(tmp_path))
    assert sent["HeldOutActivations"] == sent["HeldOutOutputs"] == {"z"}
    assert {name.partition(".")[0] for name in sent["FrontEvaluationRequest"]} == {"fc1", "head"}


def test_the_best_round_is_kept_with_the_weights_that_were_evaluated(tmp_path: Path) -> None:
    job = job_of({"name": "fcddt", "round_steps": 2})
    _, inline, backend = finished(
        replace(job, evaluation=replace(job.evaluation, keep_every=1)), uncut.write_toy_data(tmp_path)
    )
    kept = inline._value("trunk", inline.machines["trunk"].round_log.kept[1])  # type: ignore[attr-defined]
    check_classifier(inline.closed_rounds[1].numbers, backend, lambda x: outputs_of(kept, x))


def test_the_fronts_evaluate_a_regression_in_the_unit_of_its_targets(tmp_path: Path) -> None:
    x = np.random.RandomState(0).normal(size=(70, 4))
    y = 50 + 20 * x[:, :1]
    np.savez(tmp_path / "toy.npz", x_train=x[:61], y_train=y[:61], x_test=x[61:], y_test=y[61:])
    model = {"name": "mlp", "hidden": [12, 8], "input_shape": [4], "classes": 1}
    job = job_of({"name": "fcddt", "round_steps": 2}, loss="mse", model=model, data={"name": "toy"})
    numbers, inline, backend = finished(job, tmp_path / "toy.npz")
    errors = []
    for rows in map(backend.rows.held_out, range(NODES)):
        assert rows.target_scale is not None
        outputs = outputs_of(inline.weights(), rows.take(slice(None))[0]) * float(rows.target_scale[1]) + float(
            rows.target_scale[0]
        )
        errors += list(outputs.flatten() - rows.y.numpy().flatten())
    assert numbers["rmse"] == pytest.approx(np.sqrt(np.mean(np.square(errors))), rel=1e-9)


@pytest.mark.slow
def test_a_custom_module_is_evaluated_without_its_dropout(tmp_path: Path) -> None:
    model = {"import": "support.modules:Dropping", "input_shape": [1, 12, 12], "classes": 4}
    numbers, inline, backend = finished(
        job_of({"name": "fcddt", "round_steps": 2}, model=model), uncut.write_toy_data(tmp_path)
    )
    module = build_module(backend.models.spec, dtype=torch.float64).eval().requires_grad_(False)
    module.load_state_dict(inline.weights())
    check_classifier(numbers, backend, lambda x: module(x).numpy())


@pytest.mark.parametrize("sections", [{}, {"compression": {"up": {"topk": 0.2}}}], ids=str)
def test_federated_evaluation_by_gossip_peers_equals_that_of_the_result(
    tmp_path: Path, sections: dict[str, Any]
) -> None:
    numbers, inline, backend = finished(
        job_of({"name": "gossip", "local_steps": 2}, **sections), uncut.write_toy_data(tmp_path)
    )
    check_classifier(numbers, backend, lambda x: outputs_of(inline.weights(), x))
    assert "accuracy" in inline.closed_rounds[1].numbers


def test_the_sources_of_centralized_keep_their_held_out_rows_and_evaluate_on_them(tmp_path: Path) -> None:
    job = job_of({"name": "centralized", "round_steps": 2}, privacy={"share_samples": True})
    numbers, inline, backend = finished(job, uncut.write_toy_data(tmp_path))
    check_classifier(numbers, backend, lambda x: outputs_of(inline.weights(), x))
    assert numbers["samples"] == 140 - sum(len(backend.rows.held_out(slot)) for slot in range(NODES))
    method, plan = resolve_method(job)
    count = method.traffic(job, plan, backend.models.spec, list(inline.closed_rounds.values()), 1)  # type: ignore[misc]
    assert count is not None and count.formula_bytes == pytest.approx(sum(inline.sent_bytes.values()), rel=0.06)


@pytest.mark.parametrize("name", ["fpl", "split"])
def test_a_regression_over_several_sources_is_evaluated_in_the_unit_of_its_targets(tmp_path: Path, name: str) -> None:
    x = np.random.RandomState(0).normal(size=(40, 4))
    y = 50 + 20 * x[:, :2]
    np.savez(tmp_path / "toy.npz", x_train=x, y_train=y, id_train=np.arange(40), x_test=x[:4], y_test=y[:4])
    model = {"name": "mlp", "hidden": [6], "input_shape": [4], "classes": 2}
    job = job_of({"name": name, "round_steps": 2}, loss="mse", model=model, data={"name": "toy", "local": True})
    numbers, inline, backend = finished(job, tmp_path / "toy.npz")
    ids = inline._value("junction", inline.machines["junction"].held_out_ids)["ids"]  # type: ignore[attr-defined]
    module = build_joint_network(vertical_model_of(backend).spec, torch.float64).requires_grad_(False)
    module.load_state_dict(inline.weights())
    outputs = module(
        {
            slot: backend.rows.train(slot).take(torch.from_numpy(backend.rows.find_by_ids(slot, ids.numpy())[0]))[0]
            for slot in range(NODES)
        }
    )
    assert len(ids) == 12
    moments = compute_moments(None, y)
    answers = outputs.numpy() * np.sqrt(np.divide(moments.target_m2, len(y))) + moments.target_mean
    assert numbers["rmse"] == pytest.approx(np.sqrt(np.mean((answers - y[ids]) ** 2)), rel=1e-9)

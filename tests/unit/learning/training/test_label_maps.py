"""A custom module trains on a label for each token or pixel, and only the labels that count enter its figures."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

import foglearn
from fog_common.errors import OpError
from fog_learning.core.evaluation.evaluation_sums import federated_metrics
from fog_learning.data import DataError, LoadOptions
from fog_learning.data.loading import load_dataset
from fog_learning.serving.export.files import build_export_files
from fog_learning.serving.export.module import write_module
from fog_learning.serving.export.result import build_result_model
from fog_learning.training.backends.row_sources import from_wire_targets, to_wire_targets
from fog_learning.training.backends.torch import TorchBackend
from fog_learning.training.losses import LOSSES
from fog_learning.validation.job_reader import job_from
from support.exported import run_export
from support.inline import InlineRun
from support.label_maps import masks, texts
from support.predicting import predict

ALLOWED = ("support.label_maps",)
TOKENS = {"import": "support.label_maps:Tokens"}
NETWORKS = {
    "classes last": (TOKENS, texts()),
    "classes first": (TOKENS | {"arguments": {"layout": "first"}}, texts()),
    "pixels": ({"import": "support.label_maps:pixels"}, masks()),
}
STEPS, LR = 4, 0.3


def job_keys(**changes: Any) -> dict[str, Any]:
    keys = {"name": "maps", "method": {"name": "fedavg"}, "model": TOKENS, "data": {"name": "maps", "scale": "none"}}
    return keys | {"train": {"rounds": 1, "batch_size": 4, "lr": LR, "momentum": 0, "dtype": "float64"}} | changes


def backend_for(folder: Path, arrays: dict[str, Any], role: str = "trainer", **changes: Any) -> TorchBackend:
    np.savez(folder / "rows.npz", **arrays)
    job, slots = job_from(job_keys(**changes)), {f"{role}-{slot}": slot for slot in range(2)}
    return TorchBackend(job, slots, 2, {"maps": str(folder)}, env={}, evaluates=True, allow_models=ALLOWED)


def classes_second(module: nn.Module, x: Tensor) -> Tensor:
    return module(x).transpose(1, 2) if getattr(module, "layout", "") == "last" else module(x)


def plain_figures(module: nn.Module, x: Tensor, y: Tensor) -> dict[str, float]:
    with torch.no_grad():
        scores = classes_second(module, x)
    accuracy = (scores.argmax(1) == y)[y != -100].double().mean()
    return {"accuracy": float(accuracy), "rated_loss": float(cross_entropy(scores, y))}


def test_the_loss_of_a_batch_in_which_nothing_counts_is_zero():
    loss, scores, y = LOSSES["cross_entropy"], torch.ones(2, 3, 7, requires_grad=True), torch.full((2, 3), -100)
    loss.mean(scores, y).backward()
    assert (loss.count(y), loss.mean(scores, y).item(), scores.grad.abs().sum().item()) == (0, 0, 0)


@pytest.mark.parametrize("classes", [2, 128, 129, 256, 50257])
def test_labels_that_do_not_count_cross_the_wire(classes: int):
    y = torch.tensor([[0, -100], [classes - 1, 1]])
    assert from_wire_targets(to_wire_targets(y, classes), 2, classes, "slot 1").tolist() == y.tolist()
    with pytest.raises(OpError, match=f"slot 1 sent label {classes - 1}, the model has"):
        from_wire_targets(to_wire_targets(y, classes), 2, classes - 1, "slot 1")


@pytest.mark.parametrize(
    ("y", "expected"),
    [
        (np.array([[50256, -1], [-100, 3]]), [[50256, -100], [-100, 3]]),
        (np.array([[255, 2], [0, 3]], "uint8"), [[255, 2], [0, 3]]),
        (np.array([[128, -1], [0, 3]], ">f4", order="F"), [[128, -100], [0, 3]]),
        (np.ones((2, 1, 1, 2), bool), [[[1, 1]], [[1, 1]]]),
        (np.ones((2, 2, 2, 1), "uint16"), [[[1, 1], [1, 1]]] * 2),
        (np.array([[0, 1], [1, 0]]), [1, 0]),
        (np.array([[[0, 255]], [[1, 0]]], "uint8"), "255, which in a mask may mean the object or no label"),
        (np.array([[0, 0.5], [1, 2]]), "holds 0.5, which is no class number"),
        (np.array([[0, np.nan], [1, 2]]), "holds nan, which is no class number"),
        (np.array([[0, -2], [1, 2]]), "holds -2, which is no class number"),
        (np.array([[0, -100], [1, 2]]).astype("uint32"), "holds 4294967196, which is no class number"),
        (np.full((2, 2), -100), "has no label that counts"),
    ],
)
def test_labels_are_read_as_class_numbers_or_refused(tmp_path: Path, y: Any, expected: Any):
    np.savez(tmp_path / "rows.npz", x=np.eye(2), y=y)
    load = partial(load_dataset, "maps", {"maps": str(tmp_path)}, {}, LoadOptions(label_maps=True, hold_out_test=False))
    if isinstance(expected, str):
        with pytest.raises(DataError, match=expected):
            load()
    else:
        assert (load().train_y.tolist(), load().classes) == (expected, np.max(expected) + 1)


ONE_PER_ROW = texts() | {"y": texts()["x"][:, 0]}
SHORTER_TEST = texts() | {"x_test": texts()["x"], "y_test": texts()["y"][:, :4]}


@pytest.mark.parametrize(
    ("arrays", "changes", "problem"),
    [
        (texts(), {"model": {"name": "mlp"}}, "a class for each token or pixel needs a module of your own"),
        (texts(), {"model": TOKENS | {"arguments": {"layout": "row"}}}, "which need (5, 7) or (7, 5)"),
        (ONE_PER_ROW, {}, "gives (5, 7) per example, but data set maps has one label per row"),
        (SHORTER_TEST, {}, "the test labels have another shape than the training labels"),
        (texts() | {"y": texts()["x"] % 5}, {}, "either end could hold the classes; set model.classes: 6"),
        (texts(), {"model": TOKENS | {"classes": 6}}, "has labels up to 6, the model has 6 outputs"),
        (texts(), {"data": {"name": "maps", "partition": {"kind": "shards"}}}, "shards needs one label per row"),
        (texts(), {"privacy": {"dp": {"epsilon": 5}}}, "privacy.dp needs one label per row"),
        (texts(), {"method": {"name": "distill"}}, "method distill needs one label per row"),
    ],
)
def test_what_cannot_work_is_refused_before_training(
    tmp_path: Path, arrays: dict[str, Any], changes: dict[str, Any], problem: str
):
    assert problem in " ".join(backend_for(tmp_path, arrays, **changes).preflight())


@pytest.mark.parametrize("network", NETWORKS)
def test_evaluations_in_batches_and_on_several_nodes_pool_to_the_plain_figures(tmp_path: Path, network: str):
    model, arrays = NETWORKS[network]
    evaluation = {"where": "federated", "batch_size": 1, "holdout": 0.5}
    backend = backend_for(tmp_path, arrays, model=model, evaluation=evaluation)
    assert backend.preflight() == []
    weights = {"weights": backend.models.initial_weights()}
    results = {slot: backend.run("evaluate_local", f"trainer-{slot}", weights, {})[1] for slot in range(2)}
    x, y = map(torch.cat, zip(*(backend.rows.held_out(slot).take(slice(None)) for slot in range(2)), strict=True))
    assert results[0]["examples"] != results[1]["examples"]
    expected = plain_figures(backend.models.build_module(), x, y) | {"report/examples": int((y != -100).sum())}
    assert {name: federated_metrics(results)[name] for name in expected} == pytest.approx(expected, abs=1e-12)


@pytest.mark.parametrize(
    ("network", "method"),
    [
        ("classes first", {"name": "centralized"}),
        ("classes first", {"name": "fcddt", "cut": 1, "micro_batches": 4}),
        ("classes last", {"name": "fcddt", "cut": [1, 2, 3], "micro_batches": 4}),
        ("classes last", {"name": "fcddt", "cut": [1, 2], "micro_batches": 3, "u_shaped": True}),
        ("pixels", {"name": "fcddt", "cut": 1, "micro_batches": 2}),
    ],
)
def test_training_equals_plain_torch_on_the_batches_of_all_nodes(tmp_path: Path, network: str, method: dict[str, Any]):
    model, arrays = NETWORKS[network]
    is_cut = method["name"] == "fcddt"
    changes = (
        {"evaluation": {"where": "federated", "batch_size": 3}} if is_cut else {"privacy": {"share_samples": True}}
    )
    method = method | {"round_steps": STEPS}
    backend = backend_for(tmp_path, arrays, "front" if is_cut else "source", model=model, method=method, **changes)
    assert backend.preflight() == []
    run = InlineRun(backend.job, backend, 2)
    metrics = run.run().numbers

    module = backend.models.build_module()
    optimizer = torch.optim.SGD(module.parameters(), LR)
    for step in range(STEPS):
        x, y = map(torch.cat, zip(*(backend.batches.batch_at(slot, step) for slot in range(2)), strict=True))
        optimizer.zero_grad()
        cross_entropy(classes_second(module, x), y).backward()
        optimizer.step()
    torch.testing.assert_close(dict(run.weights()), dict(module.state_dict()), rtol=0, atol=1e-12)
    parts = [backend.rows.held_out(slot) for slot in range(2)] if is_cut else [backend.rows.test()]
    expected = plain_figures(module, *map(torch.cat, zip(*(rows.take(slice(None)) for rows in parts), strict=True)))
    assert {name: metrics[name] for name in expected} == pytest.approx(expected, abs=1e-12)


@pytest.mark.parametrize(
    "method", [{"name": "fedavg", "local_steps": 2}, {"name": "fcddt", "cut": [1, 2], "round_steps": 2}]
)
def test_steps_and_nodes_in_which_nothing_counts_change_nothing(tmp_path: Path, method: dict[str, Any]):
    arrays = texts()
    arrays["y"][1:] = -100
    arrays["y"][0] = 6
    role, train = "front" if "cut" in method else "trainer", {"rounds": 1, "batch_size": 1}
    backend = backend_for(tmp_path, arrays, role, method=method, train=train, evaluation={"where": "federated"})
    assert backend.preflight() == []
    run = InlineRun(backend.job, backend, 2)
    run.run()
    assert run.closed_rounds[1].numbers["loss"] == 0
    torch.testing.assert_close(dict(run.weights()), dict(backend.models.initial_weights()))


def test_a_front_evaluates_a_large_vocabulary_in_few_rows_and_keeps_only_sums(tmp_path: Path):
    method, model = {"name": "fcddt", "cut": [1]}, TOKENS | {"classes": 50257}
    backend = backend_for(tmp_path, texts(), "front", method=method, model=model)
    assert backend.preflight() == []
    inputs = backend.run("split_init", "trunk", {}, {"part": 1})[0]
    for batch in range(3):
        inputs |= backend.run("front_evaluate", "front-0", inputs, {"batch": batch})[0]
        inputs |= backend.run("trunk_evaluate", "trunk", inputs, {"part": 1})[0]
        assert inputs["features"]["z"].shape == (1, 5, 50257)
    assert inputs["outputs"].size_bytes == 3 * 8


def test_the_report_predict_and_an_export_agree_with_the_module(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
):
    model, arrays = NETWORKS["pixels"]
    (tmp_path / "maps").mkdir()
    np.savez(file := tmp_path / "maps" / "rows.npz", **arrays, x_test=arrays["x"], y_test=arrays["y"])
    monkeypatch.setenv("FOGLEARN_DATA", str(tmp_path))
    result = foglearn.simulate(job_keys(model=model, train={"rounds": 1}), 2, allow_models=ALLOWED).result()
    loaded, path = result.load(allow_models=ALLOWED), result.save(tmp_path)
    scores = loaded(torch.from_numpy(arrays["x"])).detach().numpy()
    hits = (scores.argmax(1) == arrays["y"])[arrays["y"] >= 0]

    assert result.report.summary == f"{100 * hits.mean():.0f} % of {hits.size} test labels right."
    answers = predict(capsys, path, file, "--allow-model", *ALLOWED)
    assert [answer["answer"] for answer in answers["answers"]] == scores.argmax(1).tolist()
    assert (answers["label_accuracy"], answers["labelled"]) == (hits.mean(), hits.size)
    exported = build_result_model(path.read_bytes(), None, partial(write_module, loaded.card, ALLOWED, {}))
    np.testing.assert_allclose(run_export(build_export_files(exported), input=arrays["x"]), scores, atol=1e-5)
    (onnx_file := tmp_path / "maps.onnx").write_bytes(build_export_files(exported).full_model_bytes)
    np.testing.assert_allclose(predict(capsys, onnx_file, file)["outputs"]["output"], scores, atol=1e-5)

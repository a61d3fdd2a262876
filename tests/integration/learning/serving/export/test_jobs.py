"""`fogctl model export` on a simulated fleet with real ops."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import onnx
import pytest
import torch
from msgspec.structs import replace

import fog_learning
from fog_common.wire.api.jobs import ModelCard
from fog_common.wire.data.inputs import Inputs, Scale
from fog_coordinator.security.operators import Operators
from fog_learning.data.loading import load_dataset
from fog_learning.data.scaling import derive_model_inputs, local_scale
from fog_learning.models import resolve_model
from fog_learning.models.build import build_module
from fog_learning.serving.export.evaluation import RawRows, evaluate_metrics
from fog_learning.serving.export.probe import ProbeSession
from fog_learning.serving.export.source import export_source
from fog_learning.training.backends.torch import TorchBackend
from fog_learning.validation.job_reader import job_from
from fog_sim import worker
from support.exported import run_export, small_result, with_card
from support.exporting import JOB, ExportFleet


@pytest.fixture
def fleet(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> ExportFleet:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("FOGLEARN_DATA", str(tmp_path))
    return ExportFleet(monkeypatch)


def table(folder: Path, offset: float = 0.0, spread: float = 1.0) -> None:
    """Column a tells the label; b is noise."""
    a, b = np.random.default_rng(0).normal(size=(2, 500))
    folder.mkdir()
    np.savetxt(
        folder / "data.csv",
        np.c_[a + offset, b * spread, a > 0],
        ("%.6f", "%.6f", "%d"),
        ",",
        header="a,b,label",
        comments="",
    )


def sign_of_a(**card: Any) -> bytes:
    weights = {"head.linear.weight": np.array([[-1, 0], [1, 0]], "f4"), "head.linear.bias": np.zeros(2, "f4")}
    inputs = Inputs((2,), (0.0,), (1.0,), features=("a", "b"))
    return with_card(weights, ModelCard(job="j", model={"name": "mlp", "hidden": []}, outputs=2, inputs=inputs, **card))


def test_each_precision_records_its_accuracy_loss_and_can_be_served(fleet: ExportFleet):
    fleet.train()
    fleet.run_command("serve m --precision int8")
    assert "int8" in fleet.version.exports
    fleet.run_command("job rm m --yes")
    fleet.run_command("model export m")
    digits, trained = load_dataset("digits", {}, {}), fleet.version.metrics["accuracy"]
    for precision in ("float32", "float16", "int8"):
        files = fleet.files(precision)
        accuracy = (run_export(files, input=digits.test_x).argmax(1) == digits.test_y).mean()
        assert trained - accuracy == pytest.approx(
            0 if precision == "float32" else files.export.lost["accuracy"], abs=1e-6
        )


@pytest.mark.parametrize(
    ("sections", "lost"),
    [
        ({"data": {"name": "diabetes"}, "loss": "mse", "train": {"rounds": 1, "lr": 0.02}}, {"rmse", "r2"}),
        ({"data": {"views": {"a": "none", "b": "horizontal_flip"}}}, {"accuracy"}),
        (
            {
                "data": {"views": {"a": "none", "b": "horizontal_flip"}},
                "method": {"name": "fpl", "junction": {"before": "head"}},
            },
            {"accuracy"},
        ),
    ],
    ids=["regression", "views", "sources"],
)
def test_an_export_is_evaluated_on_the_data_of_the_training_job(
    fleet: ExportFleet, sections: dict[str, Any], lost: set[str]
):
    fleet.train(**sections)
    fleet.run_command("job rm m --yes")
    fleet.run_command("model export m --precision float16")
    assert fleet.version.exports["float16"].lost.keys() == lost


def test_int8_that_loses_more_than_a_point_is_refused_with_the_measured_loss(fleet: ExportFleet):
    table(Path("rows"), spread=1e4)  # a is rounded to 0 beside b
    fleet.push(sign_of_a())
    lost = 100 * load_dataset("rows", {"rows": "rows"}, {}).test_y.mean()
    assert f"int8 loses {lost:.2f} points of accuracy on 100 held-out examples of node-1" in fleet.run_command(
        "model export m --set data.name=rows", 1
    )
    assert fleet.version.exports.keys() == {"float32", "float16"}


def test_a_version_keeps_the_data_keys_of_its_removed_job(fleet: ExportFleet):
    table(Path("rows"))
    fleet.train(
        data={"name": "rows", "local": True, "min_rows": 300, "test_limit": 70},
        model={"name": "mlp", "input_shape": [2], "classes": 2},
        seed=7,
    )
    fleet.run_command("job rm m --yes")
    assert "points on 70 samples" in fleet.run_command("model export m --precision float16")
    spec = fleet.world.status("m-v1-float16")["spec"]
    assert (spec["data"]["local"], spec["data"]["min_rows"], spec["seed"]) == (True, 300, 7)
    assert "at least 100 held-out examples, but node-1 has used 70" in fleet.run_command("model export m", 1)


def test_int8_calibration_ranges_do_not_reveal_values_of_rows(fleet: ExportFleet):
    table(Path("rows"))
    fleet.push(sign_of_a())
    fleet.run_command("model export m --precision int8 --set data.name=rows")
    numbers = {
        each.name: onnx.numpy_helper.to_array(each)
        for each in onnx.load_from_string(fleet.files("int8").full_model_bytes).graph.initializer
    }
    assert 255 * numbers["input.scaled_scale"] == pytest.approx(8)  # from -4 to 4


def test_an_operator_exports_only_its_own_versions(fleet: ExportFleet):
    fleet.push(sign_of_a())
    core = fleet.world.coordinator.core
    core.operators = Operators({fleet.version.user: "submit"})
    core.models.add(replace(fleet.version, user="ada"))
    assert "m:2 belongs to ada" in fleet.run_command("model export m --set data.name=rows", 4)
    assert not core.job_table.jobs


def test_a_node_that_withholds_evaluations_reports_no_export_metrics(
    fleet: ExportFleet, monkeypatch: pytest.MonkeyPatch
):
    table(Path("rows"))
    fleet.push(sign_of_a())
    monkeypatch.setattr(worker, "WorkerSetup", partial(worker.WorkerSetup, withhold=("rating",)))
    assert "node-1 withholds evaluation results" in fleet.run_command("model export m --set data.name=rows", 1)
    assert fleet.version.exports["float16"].lost == fleet.world.status("m-v1-float16")["metrics"] == {}


def test_a_node_calibrates_with_its_local_scale_and_receives_no_other_nodes_scale(fleet: ExportFleet):
    table(Path("rows"), offset=500.0)
    fleet.push(
        sign_of_a(
            scale="per_node", scales={"node-2": Scale((500.0, 0.0), (1.0,)), "far": Scale((1234567.0, 0.0), (1.0,))}
        )
    )
    fleet.run_command("model export m --precision int8 --set data.name=rows")
    assert fleet.version.exports["int8"].signature == fleet.version.exports["float32"].signature
    assert "1234567" not in str(fleet.world.status("m-v1-int8")["spec"])
    assert "name one that has trained" in fleet.run_command("model export m --set data.name=rows --on node=node-1", 1)


def test_wrong_options_and_wrong_data_change_nothing(fleet: ExportFleet):
    table(Path("rows"))
    fleet.push(small_result(shape=(2,)))
    for options, code, message in (
        ("", 2, "--set data.name=NAME"),
        ("--precision int4", 2, "int8"),
        ("--set data.name=rows --set nodes.count=2", 2, "one node exports"),
        ("--set data.name=rows --on site=moon", 4, "of site moon"),
        ("--set data.name=nothing", 1, "data set nothing not found"),
        ("--set data.name=digits", 1, "has examples of shape (1, 8, 8), the model (2,)"),
        ("--set data.name=rows", 1, "has the columns ('a', 'b')"),
        ("--set data.name=rows --set data.local=true --set data.min_rows=999 --precision int8", 1, "data.min_rows"),
        ("--set data.name=rows --set method.calibration_rows=99 --precision int8", 2, "calibration_rows"),
        ("--set data.name=rows --set data.train_limit=99 --precision int8", 1, "fewer than 100 training examples"),
    ):
        assert message in fleet.run_command(f"model export m {options}", code)
    assert fleet.version.exports.keys() == {"float32"}


def test_a_worker_that_is_killed_after_each_op_delivers_the_same_files(
    fleet: ExportFleet, monkeypatch: pytest.MonkeyPatch
):
    table(Path("rows"))
    fleet.push(sign_of_a())
    fleet.run_command(command := "model export m --precision int8 --set data.name=rows")
    undisturbed, run, ops = fleet.version.exports, worker.hosting.run_op, []
    fleet.push(sign_of_a(label="label"))

    def run_and_die(host: Any, job: Any, backend: Any, compute: Any, *more: Any) -> Any:
        if compute.op not in ops:
            fleet.world.kernel.after(0.0, fleet.world.nodes["node-1"].kill_worker)
        ops.append(compute.op)
        return run(host, job, backend, compute, *more)

    monkeypatch.setattr(worker.hosting, "run_op", run_and_die)
    fleet.run_command(command)
    assert (fleet.version.number, fleet.version.exports) == (2, undisturbed) and ops.count("convert_model") > 1
    assert fleet.world.status("m-v2-int8")["line"] == "finished"


def custom_model_result(factory: str, shape: tuple[int, ...]) -> bytes:
    card = ModelCard(job="j", model={"import": factory}, outputs=10, inputs=Inputs(shape, (4.0,), (6.0,)))
    return with_card(
        {
            name: tensor.numpy()
            for name, tensor in build_module(resolve_model(card.model, shape, 10)).state_dict().items()
        },
        card,
    )


@pytest.mark.slow
def test_a_custom_module_is_exported_on_a_node_and_cut_only_at_exact_cut_points(fleet: ExportFleet):
    fleet.push(custom_model_result("support.own_models:Skipping", (1, 8, 8)))
    fleet.run_command("serve m")
    files, rows = fleet.files("float32"), load_dataset("digits", {}, {}).test_x
    expected = (
        fog_learning.load("m.safetensors", allow_models=["support.own_models"])(torch.from_numpy(rows)).detach().numpy()
    )
    assert np.abs(run_export(files, input=rows) - expected).max() <= 1e-4
    assert list(files.export.blocks)[-3:] == ["first", "outer", "head"] and b"own_models" not in files.full_model_bytes
    assert (
        list(files.export.borders) == list(files.export.blocks)
        and sum(each.flops for each in files.export.borders.values()) == files.export.flops
    )
    fleet.push(custom_model_result("support.own_models:TwoFaced", (2,)))
    assert "differs from torch by 0.5" in fleet.run_command("model export m --precision float32", 1)


def test_a_module_that_the_node_does_not_allow_does_not_run(fleet: ExportFleet):
    fleet.push(
        with_card({}, ModelCard(job="j", model={"import": "os:abort"}, outputs=2, inputs=Inputs((2,), (0.0,), (1.0,))))
    )
    assert "os:abort may not be imported on this node" in fleet.run_command("model export m --precision float32", 1)


@pytest.mark.parametrize(
    ("scale", "offsets"), [("shared", (100.0, 101.0)), ("per_node", (-3.0, 5000.0)), ("per_node", (0.0, 1.7e9))]
)
def test_accuracy_on_raw_rows_of_nodes_with_other_offsets_is_that_of_training(
    tmp_path: Path, scale: str, offsets: tuple[float, float]
):
    model = {"name": "mlp", "input_shape": [2], "classes": 2}
    job, nodes = job_from(JOB | {"model": model, "data": {"name": "rows", "local": True, "scale": scale}}), {}
    for node, offset in zip("ab", offsets, strict=True):
        table(tmp_path / node, offset)
        nodes[node] = TorchBackend(
            job, {"t": 0}, 1, paths={"rows": str(tmp_path / node)}, env={}, device="cpu", threads=1, evaluates=True
        )
        assert nodes[node].preflight() == []
    card = ModelCard(
        job="j",
        model=model,
        inputs=derive_model_inputs(job.data, [each.examples for each in nodes.values()]),
        scale=scale,
    )
    if scale == "per_node":
        card = replace(card, scales={node: local_scale(each.examples) for node, each in nodes.items()})
    values = nodes["a"].run("init", "t", {}, {})[0]
    for backend in nodes.values():
        backend.assign({"t": 0}, 1, card.inputs)
        values = {"weights": backend.run("train", "t", values, {"round": 1, "steps": 20, "slot": 0})[0]["weights"]}
    session = ProbeSession(export_source(bytes(backend.encode(values["weights"])), card).full_model_bytes)
    for node, backend in nodes.items():
        rows, accuracy_in_training = (
            load_dataset("rows", {"rows": str(tmp_path / node)}, {}),
            backend.run("evaluate", "t", values, {"round": 1})[1]["accuracy"],
        )
        assert evaluate_metrics(session, RawRows({"input": rows.test_x}, rows.test_y, card.scales.get(node))) == {
            "accuracy": pytest.approx(accuracy_in_training)
        }
        assert accuracy_in_training > 0.6

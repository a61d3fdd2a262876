"""The problems that a node's preflight reports before a job starts."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import msgspec
import pytest
import torch

from fog_common.wire.tensors import layout_of
from fog_learning.job.sections import Data, FixedScale, Nodes
from fog_learning.training.backends.torch import TorchBackend
from support.backends import JOB, backend_for, initial_weights_of


def test_preflight_is_silent_when_all_is_well():
    assert backend_for().preflight() == []


def test_the_preflight_reports_the_row_counts_that_updates_later_claim():
    backend = backend_for()
    backend.preflight()
    assert backend.examples is not None
    trained = [
        backend.run("train", f"t{slot}", {"weights": initial_weights_of(backend)}, {"round": 1, "steps": 1})[1][
            "examples"
        ]
        for slot in range(4)
    ]
    assert list(backend.examples.rows.values()) == trained


@pytest.mark.parametrize(
    ("change", "slots", "message"),
    [
        (
            {"data": Data(name="maps"), "model": {"name": "mlp", "classes": 3, "input_shape": [4]}},
            2,
            "data set maps not found",
        ),
        ({"data": Data(name="maps")}, 2, r"data set maps not found.*\(digits, diabetes\)$"),
        (
            {"model": {"name": "mlp", "classes": 5}},
            2,
            r"labels up to 9, the model has 5 outputs; set model\.classes: 10 or more",
        ),
        (
            {"model": {"name": "mlp", "input_shape": [1, 28, 28]}},
            2,
            r"examples of shape \(1, 8, 8\), the model expects \(1, 28, 28\)",
        ),
        ({"data": Data(train_limit=3)}, 4, "4 nodes share 3 training examples"),
        (
            {"method": {"name": "fedavg", "layers": ["fc1", "conv9"]}},
            2,
            "method.layers names conv9; model mlp has fc1, head",
        ),
        ({"data": Data(name="ours", local=True)}, 1, r"set model\.input_shape and model\.classes"),
        ({"model": {"import": "pkg.mod:Factory"}}, 2, "may not be imported on this node"),
    ],
)
def test_preflight_names_the_problem_on_this_node(change: dict[str, Any], slots: int, message: str):

    problems = backend_for(msgspec.structs.replace(JOB, **change), slots).preflight()
    assert len(problems) == 1
    assert re.search(message, problems[0])


@pytest.mark.skipif(torch.cuda.is_available(), reason="this machine has a GPU")
def test_preflight_needs_the_device_that_the_job_names():
    (problem,) = backend_for(msgspec.structs.replace(JOB, nodes=Nodes(device="cuda"))).preflight()
    assert problem.startswith("nodes.device is cuda")


def test_a_users_module_whose_output_does_not_fit_is_found(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    (tmp_path / "narrow.py").write_text(
        "import torch\ndef Net(input_shape, classes):\n"
        "    return torch.nn.Sequential(torch.nn.Flatten(), torch.nn.Dropout(0.5), torch.nn.Linear(64, 7))\n"
    )
    monkeypatch.syspath_prepend(str(tmp_path))
    job = msgspec.structs.replace(JOB, model={"import": "narrow:Net"})
    assert backend_for(job, allow_models=["narrow"]).preflight() == [
        r"model narrow:Net gives (7,) per example, the data has 10 classes"
    ]
    job = msgspec.structs.replace(JOB, model={"import": "narrow:Net", "input_shape": [3]})
    (problem,) = backend_for(job, allow_models=["narrow"]).preflight()[:1]
    assert problem.startswith("model narrow:Net does not take examples of shape (3,)")


def test_a_node_without_data_tasks_needs_no_data_unless_it_evaluates():
    job = msgspec.structs.replace(JOB, data=Data(name="maps"), model={"name": "mlp", "classes": 3, "input_shape": [4]})
    idle = TorchBackend(job, {}, 2, env={}, evaluates=False)
    assert idle.preflight() == []
    assert initial_weights_of(idle)["fc1.linear.weight"].shape == (64, 4)
    assert TorchBackend(job, {}, 2, env={}).preflight()[0].startswith("data set maps not found")
    without_shape = msgspec.structs.replace(job, model={"name": "mlp"})
    suggests_shape = {
        evaluates: "or set model.input_shape"
        in TorchBackend(without_shape, {}, 2, env={}, evaluates=evaluates).preflight()[0]
        for evaluates in (False, True)
    }
    assert suggests_shape == {False: True, True: False}, (
        "it helps only a node that does not need the data for anything else"
    )


@pytest.mark.parametrize(
    ("scale", "notes", "problems"),
    [
        ("shared", [], []),
        ("none", ["float32 has one value for all rows of column ms after data.scale"], []),
        (FixedScale([1.7e12, 0.0], [10.0, 1.0]), [], []),
        (FixedScale([0.0], [1e-30]), [], ["column ms is beyond float32 after data.scale"]),
    ],
)
def test_preflight_reports_precision_loss_and_overflow_from_data_scale(
    scale: Any, notes: list[str], problems: list[str], tmp_path: Path
):
    rows = "".join(f"{1_700_000_000_000 + row * 7 % 11},{row * 5 % 13},{row % 2}\n" for row in range(40))
    (tmp_path / "log.csv").write_text("ms,number,label\n" + rows)
    job = msgspec.structs.replace(
        JOB, data=Data(name="log", local=True, scale=scale), model={"name": "mlp", "classes": 2, "input_shape": [2]}
    )
    backend = TorchBackend(job, {"trainer-0": 0}, 1, {"log": str(tmp_path)}, env={})
    found = backend.preflight()
    assert backend.classes is not None
    for texts, expected in ((backend.notes[0], notes), (found, problems)):
        assert len(texts) == len(expected) and all(part in text for part, text in zip(expected, texts, strict=True)), (
            texts
        )


def test_a_table_with_other_columns_than_the_model_takes_is_refused_with_their_names(tmp_path: Path):
    (tmp_path / "log.csv").write_text(
        "a,b,nr,label\n" + "".join(f"{row % 7},{row % 3},{row % 5},{row % 2}\n" for row in range(20))
    )
    job = msgspec.structs.replace(
        JOB, data=Data(name="log", local=True), model={"name": "mlp", "classes": 2, "input_shape": [2]}
    )
    (problem,) = TorchBackend(job, {"trainer-0": 0}, 1, {"log": str(tmp_path)}, env={}).preflight()
    assert "shape (3,) (columns a, b, nr; data.features and data.ignore choose), the model expects (2,)" in problem


@pytest.mark.parametrize(
    "model",
    [
        {"name": "mlp"},
        *({"import": f"support.odd_modules:{name}"} for name in ("BatchNormed", "Buffered", "HalfFrozen")),
    ],
)
def test_the_layout_is_that_of_the_weights_before_and_after_a_round(model: dict[str, Any]):
    backend = backend_for(msgspec.structs.replace(JOB, model=model), slots=2, allow_models=["support.odd_modules"])
    assert backend.layout == ""
    assert backend.preflight() == []
    first = initial_weights_of(backend)
    trained, numbers = backend.run("train", "t0", {"weights": first}, {"round": 1, "steps": 1})
    total, _ = backend.run("accumulate", "server", {"add": trained["weights"]}, {"n": numbers["examples"]})
    mean, _ = backend.run("mean", "server", total, {})
    assert {layout_of(backend.encode(weights)) for weights in (first, trained["weights"], mean["weights"])} == {
        backend.layout
    }

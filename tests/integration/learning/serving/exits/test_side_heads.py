"""Side heads from the job file over training to an export with its table."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from msgspec.structs import replace
from torch.nn.functional import cross_entropy, linear

import fog_learning
from fog_common.errors import ConfigError
from fog_common.files.store import MemoryFileStore
from fog_common.wire.serving.deployment import ExitHead
from fog_learning.data.loading import load_dataset
from fog_learning.data.splits.exit_holdout import is_held_out
from fog_learning.models import resolve_model
from fog_learning.serving.exits.choice import choose_exits
from fog_learning.serving.exits.table import exit_table
from fog_learning.serving.export.evaluation import RawRows, exit_scores
from fog_learning.serving.export.files import build_export_files
from fog_learning.serving.export.precision import with_float16, with_int8
from fog_learning.serving.export.result import build_result_model
from fog_learning.serving.export.source import verify_node_export
from fog_learning.serving.inference.scores import confidence
from fog_learning.training.backends.torch import TorchBackend
from fog_learning.validation.job_reader import job_from
from fog_learning.validation.startable import check_startable
from fog_sim import worker
from support.exported import run_export, small_result
from support.exporting import ExportFleet

MLP = {"name": "mlp", "hidden": [32, 16], "exits": ["fc2", "fc1"]}
CNN = {"name": "cnn", "channels": [4, 4], "hidden": 8, "exits": ["c1", "f1"]}
JOB = {"name": "m", "method": {"name": "fedavg"}, "model": MLP}


@pytest.fixture
def fleet(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> ExportFleet:
    monkeypatch.chdir(tmp_path)
    return ExportFleet(monkeypatch)


@pytest.mark.parametrize(
    ("sections", "message"),
    [
        ({"model": MLP | {"exits": ["head"]}}, "'head' is not a block of model mlp before its last; allowed: fc1, fc2"),
        ({"model": MLP | {"exits": ["fc1", "fc1"]}}, "listed twice"),
        ({"model": MLP | {"exits": "fc1"}}, "model.exits"),
        ({"model": MLP | {"exit_weights": [1]}}, "one number for each of the 2 exits"),
        ({"model": MLP | {"exit_holdout": 0}}, "model.exit_holdout"),
        ({"model": {"name": "mlp", "exit_weights": [1]}}, "has no side heads"),
        ({"model": {"import": "a.b:C", "exits": ["a"]}}, "only built-in models can have"),
        ({"method": {"name": "fcddt"}}, "method fcddt trains no side heads"),
        (
            {"method": {"name": "fedavg", "layers": ["fc1"]}, "evaluation": {"where": "none"}},
            "keeps some blocks to itself",
        ),
        ({"loss": "mse", "data": {"name": "diabetes"}}, "is for regression"),
    ],
)
def test_a_job_that_cannot_train_side_heads_is_refused(sections: dict[str, Any], message: str):
    with pytest.raises(ConfigError, match=message):
        check_startable(job_from(JOB | sections))


def test_a_step_follows_the_weighted_sum_of_the_losses_on_rows_that_are_not_held_out():
    backend = TorchBackend(
        job_from(JOB | {"model": MLP | {"exit_weights": [0.25, 2]}}), {"t": 0}, 1, env={}, device="cpu", threads=1
    )
    first = backend.run("init", "t", {}, {})[0]["weights"]
    trained, numbers = backend.run("train", "t", {"weights": first}, {"steps": 1, "slot": 0})
    (x, y), parameters = (
        backend.batches.batch_at(0, 0),
        {name: each.clone().requires_grad_() for name, each in first.items()},
    )

    def block(name: str, value: torch.Tensor) -> torch.Tensor:
        return linear(value, parameters[f"{name}.linear.weight"], parameters[f"{name}.linear.bias"])

    two = block("fc2", one := block("fc1", x.flatten(1)).relu()).relu()
    loss = (
        cross_entropy(block("head", two), y)
        + 2 * cross_entropy(block("exit_fc1", one), y)
        + 0.25 * cross_entropy(block("exit_fc2", two), y)
    )
    loss.backward()
    assert all(
        torch.allclose(trained["weights"][name], each - 0.1 * each.grad, atol=1e-6) for name, each in parameters.items()
    )
    assert backend.models.spec.parameters == sum(each.numel() for each in first.values())
    rows = backend.rows.train(0).x.numpy()
    assert (
        not is_held_out(rows, 0.1).any()
        and len(rows) == numbers["examples"] == (~is_held_out(load_dataset("digits", {}, {}).train_x, 0.1)).sum()
    )


@pytest.mark.parametrize(
    "sections",
    [
        {"method": {"name": "fog", "local_steps": 40}},
        {"method": {"name": "gossip", "local_steps": 40}},
        {"method": {"name": "centralized", "round_steps": 40}, "privacy": {"share_samples": True}},
    ],
    ids=lambda sections: sections["method"]["name"],
)
def test_other_methods_train_the_heads_too(fleet: ExportFleet, sections: dict[str, Any]):
    fleet.train(model=MLP, **sections)
    fleet.run_command("model pull m --onnx")
    digits = load_dataset("digits", {}, {})
    heads, _ = exit_scores(fleet.files("float32"), RawRows({"input": digits.test_x}, digits.test_y))
    assert (heads["fc1"].argmax(1) == digits.test_y).mean() > 0.7


def test_export_gives_each_precision_an_exit_table_from_the_held_out_rows(fleet: ExportFleet):
    fleet.train(model=MLP, data={"train_limit": 1000}, seed=3)
    fleet.run_command("model pull m --blocks")
    assert Path(
        "m.v1.exit-fc2.onnx"
    ).exists() and "`fogctl model export m:1 --precision float32` measures them" in fleet.run_command("model show m")
    fleet.run_command("model export m")
    digits = load_dataset("digits", {}, {})
    held_out = is_held_out(digits.train_x, 0.1)
    for precision in ("float32", "float16", "int8"):
        files = fleet.files(precision)
        heads, final_scores = exit_scores(files, RawRows({"input": digits.train_x[held_out]}, digits.train_y[held_out]))
        assert files.export.exit_table == exit_table(heads, final_scores, digits.train_y[held_out]) and list(heads) == [
            "fc1",
            "fc2",
        ]
        first, _ = choose_exits(files.export, None, 0.05)
        assert 0.2 < first.share == (confidence(heads["fc1"]) >= first.threshold).mean()
        assert {head.file for head in files.export.exits.values()} <= set(fleet.version.files)
    fleet.run_command("model pull m")
    loaded = fog_learning.load("m.v1.safetensors")(torch.from_numpy(digits.test_x)).detach().numpy()
    assert np.abs(loaded - run_export(fleet.files("float32"), input=digits.test_x)).max() <= 1e-4
    assert (loaded.argmax(1) == digits.test_y).mean() == pytest.approx(fleet.version.metrics["accuracy"])


def test_no_exit_table_is_made_from_few_rows_or_if_the_node_withholds_evaluations(
    fleet: ExportFleet, monkeypatch: pytest.MonkeyPatch
):
    fleet.train(model=MLP | {"exit_holdout": 0.02})
    assert "larger model.exit_holdout" in fleet.run_command("model export m", 1)
    fleet.train(model=MLP)
    assert "data.min_rows" in fleet.run_command("model export m --set data.local=true --set data.min_rows=500", 1)
    monkeypatch.setattr(worker, "WorkerSetup", partial(worker.WorkerSetup, withhold=("rating",)))
    assert "node-1 withholds evaluation results" in fleet.run_command("model export m", 1)
    fleet.run_command("model export m --precision float16")
    assert [(len(each.exits), each.exit_table) for each in fleet.version.exports.values()] == [(2, None)] * 2


def test_side_heads_work_in_each_precision_and_leave_the_other_files_unchanged():
    model, plain = (
        build_result_model(small_result(shape=(1, 28, 28), model=CNN | {"exits": exits}))
        for exits in (CNN["exits"], [])
    )
    rows, full = (
        RawRows({"input": np.random.default_rng(0).random((8, 1, 28, 28), "f4")}, np.zeros(8)),
        build_export_files(model),
    )
    assert replace(full.export, exits={}) == build_export_files(plain).export
    assert [head.flops for head in full.export.exits.values()] == [2 * 4 * 7 * 7 * 3, 2 * 8 * 3]
    assert resolve_model(CNN, (1, 28, 28), 3).flops == full.export.flops + sum(
        head.flops for head in full.export.exits.values()
    )
    expected = exit_scores(full, rows)[0]
    for smaller, error in ((with_float16(model), 1e-3), (with_int8(model, [rows.inputs]), 1e-2)):
        heads = exit_scores(build_export_files(smaller), rows)[0]
        assert all(0 < np.abs(heads[name] - expected[name]).max() < error for name in CNN["exits"])


def test_side_heads_and_exit_tables_from_a_node_are_verified():
    source, store = small_result(model=MLP), MemoryFileStore()
    model = build_result_model(source)
    exports = [
        build_export_files(model),
        build_export_files(with_float16(model), "float16"),
        build_export_files(build_result_model(small_result(1, model=MLP))),
    ]
    for content in (content for files in exports for content in files.contents.values()):
        store.put(content)
    (full, half, other), scores = (files.export for files in exports), np.zeros((100, 3))
    table = exit_table({"fc1": scores, "fc2": scores}, scores, np.zeros(100))
    for honest in (replace(full, exit_table=table), replace(half, exit_table=table)):
        assert verify_node_export(replace(honest, exits=dict(reversed(honest.exits.items()))), store, source) == honest
        with pytest.raises(ConfigError, match="table of the export's side heads is refused"):
            verify_node_export(replace(honest, exit_table=replace(table, rows=0)), store, source)
    for claimed, message in (
        (replace(full, exits=other.exits), "not those of the coordinator"),
        (replace(half, exits={"head": half.exits["fc2"]}), "where the version's model has none"),
        (replace(half, borders={}), "where the version's model has none"),
        (replace(half, exits={"fc1": half.exits["fc2"]}), "does not take that block's output"),
        (replace(half, exits={"fc1": ExitHead(half.blocks["fc2"])}), "does not give the model's scores"),
    ):
        with pytest.raises(ConfigError, match=message):
            verify_node_export(claimed, store, source)

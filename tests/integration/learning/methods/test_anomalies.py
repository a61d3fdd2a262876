"""A job without labels finds anomalies: from the file to the answers of `load`, `predict` and the export."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch

import foglearn
from fog_common.errors import ConfigError
from fog_common.files.folder import FolderFileStore
from fog_common.wire.data.anomalies import Threshold
from fog_learning.core.model_card import read_card
from fog_learning.data import LoadOptions
from fog_learning.data.loading import load_dataset
from fog_learning.serving.export.ops import convert_model
from fog_learning.serving.export.probe import ProbeSession
from fog_learning.serving.export.source import export_source
from support.anomalies import JOB, pump_readings, write_pumps
from support.cli import data_of, run
from support.exported import small_result
from support.paths import ROOT
from support.real_data import real_data


@pytest.fixture(scope="module")
def data(tmp_path_factory: pytest.TempPathFactory):
    folder = tmp_path_factory.mktemp("data")
    write_pumps(folder / "pumps" / "normal.csv", pump_readings(1000, seed=0))
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("FOGLEARN_DATA", str(folder))
        yield folder


@pytest.fixture(scope="module")
def trained(data: Path) -> foglearn.Run:
    return foglearn.simulate(JOB, 2, changes={"evaluation.keep_every": 2}, local=True)


def flagged(model: Any, rows: Any) -> float:
    with torch.no_grad():
        return float(model.is_anomaly(model(torch.from_numpy(rows))).double().mean())


def test_normal_rows_give_the_chosen_false_alarm_rate_and_broken_rows_are_flagged(trained: foglearn.Run):
    model = trained.result().load()
    assert model.threshold == trained.metrics["threshold"] and model.features == ("current", "flow", "x", "y")
    assert 0.05 < flagged(model, pump_readings(2000, seed=1)) < 0.13
    assert flagged(model, pump_readings(200, seed=2, broken=True)) > 0.95


def test_a_kept_round_has_its_own_threshold(trained: foglearn.Run):
    assert trained.result(2).load().threshold == trained.history[1]["threshold"] != trained.metrics["threshold"]


def test_predict_and_the_export_answer_as_the_loaded_model(
    trained: foglearn.Run, tmp_path: Path, capsys: pytest.CaptureFixture[str]
):
    file, rows = (
        trained.result().save(tmp_path),
        np.concatenate([pump_readings(20, seed=1), pump_readings(5, seed=2, broken=True)]),
    )
    write_pumps(tmp_path / "new.csv", rows)
    model = foglearn.load(file)
    scores = model(torch.from_numpy(rows)).detach()
    found = data_of(run(capsys, "predict", str(file), str(tmp_path / "new.csv"), "--json")[1])
    exported = ProbeSession(export_source(file.read_bytes()).full_model_bytes).run({"input": rows})
    assert [each["score"] for each in found["answers"]] == pytest.approx(scores.tolist(), rel=1e-4)
    assert exported[0] == pytest.approx(scores.numpy(), rel=1e-3)
    assert [each["anomaly"] for each in found["answers"]] == model.is_anomaly(scores).tolist() == exported[1].tolist()
    assert 5 <= found["anomalies"] == exported[1].sum() < 12
    lines = run(capsys, "predict", str(file), str(tmp_path / "new.csv"))[1].splitlines()
    assert lines[0].split() == ["row", "answer", "score"] and lines[25].split()[:2] == ["25", "anomaly"]
    assert lines[26] == f"{found['anomalies']} of 25 samples are anomalies"


@pytest.mark.parametrize("shape", [(5,), (3, 4), (2, 3, 4)])
def test_the_score_is_the_error_of_the_worst_column_of_any_example(tmp_path: Path, shape: tuple[int, ...]):

    content = small_result(
        shape=shape, classes=(), model={"name": "autoencoder"}, loss="reconstruction", threshold=Threshold(0.5, 0.01, 1)
    )
    (tmp_path / "r").write_bytes(content)
    model, rows = foglearn.load(tmp_path / "r"), np.random.default_rng(0).normal(size=(6, *shape)).astype("f4")
    with torch.no_grad():
        x = model.scaling(torch.from_numpy(rows))
        expected = np.square((model.model(x) - x.flatten(1)).numpy()).reshape(6, shape[0], -1).mean(2).max(1)
        assert model(torch.from_numpy(rows)).numpy() == pytest.approx(expected, rel=1e-5)
    scores, anomalies = ProbeSession(export_source(content).full_model_bytes).run({"input": rows})
    assert scores == pytest.approx(expected, rel=1e-4) and anomalies.tolist() == (expected > 0.5).tolist()


def test_a_result_without_a_threshold_gives_no_answers(tmp_path: Path):
    (tmp_path / "r").write_bytes(
        content := small_result(classes=(), model={"name": "autoencoder"}, loss="reconstruction")
    )
    for use in (lambda: foglearn.load(tmp_path / "r"), lambda: export_source(content)):
        with pytest.raises(ConfigError, match="has no threshold"):
            use()


@pytest.mark.parametrize("precision", ["float16", "int8"])
def test_float16_and_int8_exports_of_an_anomaly_model_are_refused(
    trained: foglearn.Run, tmp_path: Path, precision: str
):
    content, files = trained.result().save(tmp_path).read_bytes(), FolderFileStore(tmp_path / "files")
    backend: Any = SimpleNamespace(
        card=read_card("", content)[0], precision=precision, job=None, source=files.put(content)
    )
    with pytest.raises(ConfigError, match="use float32"):
        convert_model(backend, "", {"files": files}, {})


def test_an_unlabelled_job_ignores_the_labels_in_its_files(tmp_path: Path):
    (tmp_path / "t.csv").write_text("a,b,Label\n" + "".join(f"{row},{-row},\n" for row in range(10)))
    np.savez(tmp_path / "bare.npz", x=np.ones((10, 2, 3)))
    np.savez(tmp_path / "parts.npz", x_train=np.ones((8, 2)), y_train=np.full(8, np.nan), x_test=np.ones((2, 2)))
    paths = {file.stem: str(file) for file in tmp_path.iterdir()}
    sets = {name: load_dataset(name, paths, {}, LoadOptions(labelled=False)) for name in (*paths, "digits", "diabetes")}
    assert all(each.classes == 1 and not each.train_y.any() and len(each.test_y) for each in sets.values())
    assert sets["t"].features == ("a", "b") and "column Label is left out" in " ".join(sets["t"].notes)


def test_a_category_that_contradicts_the_numeric_columns_is_an_anomaly(
    data: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
):
    rows = pump_readings(400, seed=0)
    (data / "modes").mkdir()
    lines = [
        f"{current},{flow},{'high' if flow > 100 else 'low'}" for current, flow, *_ in rows if abs(flow - 100) > 15
    ]
    (data / "modes" / "t.csv").write_text("\n".join(["current,flow,mode", *lines]))
    file = (
        foglearn.simulate(JOB, 2, changes={"data.name": "modes", "model.bottleneck": 1}, local=True)
        .result()
        .save(tmp_path)
    )
    (tmp_path / "new.csv").write_text(
        "mode,flow,current,label\nhigh,122.5,11.5,?\nlow,122.5,11.5,\nunheard,122.5,11.5,fine\n"
    )
    found = data_of(run(capsys, "predict", str(file), str(tmp_path / "new.csv"), "--json")[1])
    assert [each["answer"] for each in found["answers"]] == ["normal", "anomaly", "anomaly"]
    columns = {"input": [[11.5, 122.5]] * 3, "words": [["high"], ["low"], ["unheard"]]}
    scores, _ = ProbeSession(export_source(file.read_bytes()).full_model_bytes).run(columns)
    assert scores == pytest.approx([each["score"] for each in found["answers"]], rel=1e-3)


def test_a_window_with_an_unusual_pattern_is_an_anomaly(data: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]):
    def write(file: Path, values: Any) -> None:
        file.parent.mkdir(exist_ok=True)
        file.write_text("t,level,class\n" + "".join(f"{at},{value:.3f},fine\n" for at, value in enumerate(values)))

    wave = np.sin(np.arange(1200) / 2)
    write(data / "waves" / "t.csv", wave + np.random.default_rng(0).normal(0, 0.1, len(wave)))
    write(tmp_path / "new.csv", [*wave[:8], *[0.8, -0.8] * 4])
    changes = {"data": {"name": "waves", "windows": {"length": 8, "time": "t"}}}
    file = foglearn.simulate(JOB, 2, changes=changes, local=True).result().save(tmp_path)
    found = data_of(run(capsys, "predict", str(file), str(tmp_path / "new.csv"), "--json")[1])
    assert [each["answer"] for each in found["answers"]] == ["normal", "anomaly"]


@pytest.mark.slow
def test_the_example_finds_unknown_activities_at_least_as_well_as_an_isolation_forest():
    command, env = (
        [sys.executable, ROOT / "examples/anomalies/activities.py"],
        {"FOGLEARN_DATA": str(real_data("uci-har").parent)},
    )
    *each, mean = (
        line.split() for line in subprocess.check_output(command, env=os.environ | env, text=True).splitlines()[1:]
    )
    assert len(each) == 6 and float(mean[1]) >= float(mean[2]) > 0.5


@pytest.mark.slow
@pytest.mark.parametrize(
    "changes",
    [
        {"evaluation.where": "central"},
        {"evaluation.where": "central", "evaluation.by": "data_node"},
        {"data.local": True, "model.input_shape": [4]},
        {"data.local": True, "model.input_shape": [4], "evaluation.keep_best": True, "compression": {"up": "float16"}},
        {"evaluation.where": "central", "rounds": {"mode": "async", "buffer": 2}},
        {"evaluation.where": "central", "method.name": "fog", "topology": {"layers": []}},
        {"method.name": "gossip"},
        {
            "evaluation": {"false_alarms": 0.1},
            "method": {"name": "centralized", "round_steps": 30},
            "privacy.share_samples": True,
        },
    ],
    ids=["central", "data-node", "local", "compressed", "asynchronous", "fog", "gossip", "centralized"],
)
def test_every_method_that_trains_one_model_gives_a_usable_threshold(data: Path, changes: dict[str, Any]):
    model = foglearn.simulate(JOB, 2, changes=changes, links="lan").result().load()
    assert 0.03 < flagged(model, pump_readings(2000, seed=1)) < 0.17
    assert flagged(model, pump_readings(200, seed=2, broken=True)) > 0.9

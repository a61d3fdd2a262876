"""The result of a Learner: in the registry, loaded, and exported."""

from __future__ import annotations

import random
import shutil
import subprocess
import sys
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from msgspec.structs import replace
from torch import nn

import foglearn
from fog_common.errors import ConfigError, Refused
from fog_common.files.store import MemoryFileStore
from fog_common.wire.api.jobs import ModelCard
from fog_learning.core.model_card import job_card, short_digest
from fog_learning.serving.export.files import check_onnx_file
from fog_learning.serving.export.learner import write_and_check_export
from fog_learning.serving.export.source import export_source, verify_node_export
from fog_learning.serving.export.writing import write
from fog_learning.validation.job_reader import job_from
from support import exported_learners
from support.exported import run_export, small_result, with_card
from support.exporting import ExportFleet

MODULE = exported_learners.__name__
ARRAYS = {"b": np.array([3], "f4"), "w": np.array([1, 2], "f4")}
BASE = np.random.RandomState(7).random()
"""What `Offset` draws under the seed 7."""


def job(reference: str, **learner: Any) -> dict[str, Any]:
    sections = {"method": {"name": "fedavg"}, "model": {}, "train": {"rounds": 2}, "evaluation": {"where": "none"}}
    return {"name": "m", "learner": {"import": reference, **learner}, "seed": 7, **sections}


def card(reference: str, base: float = BASE, **learner: Any) -> ModelCard:
    return job_card("m", job_from(job(reference, **learner)), None, None, base_digest=short_digest(repr(base)))


def result(reference: str, base: float = BASE, **learner: Any) -> Path:
    Path("m.safetensors").write_bytes(with_card(ARRAYS, card(reference, base, **learner)))
    return Path("m.safetensors")


@pytest.fixture(autouse=True)
def project(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[Path]:
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("FOGLEARN_DATA", raising=False)
    Path("code").mkdir()
    Path("code/my_learners.py").write_text(
        Path(exported_learners.__file__).read_text() + "\nfrom shutil import copyfile\n"
    )
    yield tmp_path / "code"
    sys.modules.pop("my_learners", None)


@pytest.fixture
def fleet(monkeypatch: pytest.MonkeyPatch) -> ExportFleet:
    monkeypatch.setenv("PYTHONPATH", str(Path(exported_learners.__file__).parents[1]))
    return ExportFleet(monkeypatch, allow_models=(MODULE,))


def test_loading_the_arrays_needs_neither_torch_nor_the_learners_code(project: Path):
    path = result("my_learners:Offset", project=str(project))
    assert str(project).encode() not in path.read_bytes()
    code = (
        "import foglearn, sys; print(foglearn.load('m.safetensors')['w'], 'torch' in sys.modules, "
        "'my_learners' in sys.modules)"
    )
    assert (
        subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stdout
        == "[1. 2.] False False\n"
    )


def test_loading_with_the_project_adds_the_base_and_keeps_the_callers_random_state(project: Path):
    before = (random.getstate(), np.random.get_state()[1].tolist(), torch.get_rng_state().tolist(), list(sys.path))
    assert foglearn.load(result("my_learners:Offset"), project=project) == [BASE, 1, 2, 3]
    assert before == (random.getstate(), np.random.get_state()[1].tolist(), torch.get_rng_state().tolist(), sys.path)
    assert foglearn.load(result(f"{MODULE}:Offset"), allow_models=[MODULE]) == [BASE, 1, 2, 3]
    assert foglearn.load(result("my_learners:Mean"), project=project).keys() == {"w", "b"}


def test_load_accepts_paths_for_missing_data_sets_and_base_weights(project: Path):
    path = result("my_learners:Offset", BASE + 5, arguments={"data": "rows", "pretrained": "base"})
    Path("five").write_text("5"), Path("six").write_text("6")
    with pytest.raises(ConfigError, match=r"pass weights=\{'base': PATH\}"):
        foglearn.load(path, project=project)
    with pytest.raises(ConfigError, match=r"pass datasets=\{'rows': PATH\}"):
        foglearn.load(path, project=project, weights={"base": "five"})
    with pytest.raises(ConfigError, match="was trained on the frozen base"):
        foglearn.load(path, project=project, weights={"base": "six"}, datasets={"rows": "."})
    assert foglearn.load(path, project=project, weights={"base": "five"}, datasets={"rows": "."})[0] == BASE + 5


@pytest.mark.parametrize(
    ("reference", "options", "error", "text"),
    [
        ("shutil:copyfile", {"project": "code"}, Refused, "has no module shutil"),
        ("my_learners:copyfile", {"project": "code"}, ConfigError, "has no Learner copyfile"),
        ("my_learners:Offset", {"allow_models": ["other"]}, Refused, "allow_models does not name"),
        ("my_learners:Offset", {"project": "nowhere"}, ConfigError, "is not a folder"),
        ("my_learners:Offset", {"node": "pi-1"}, ConfigError, "the same for all nodes"),
        ("my_learners:Offset", {"scale": "none"}, ConfigError, "leave out"),
    ],
)
def test_a_result_runs_only_code_that_the_caller_named(
    reference: str, options: dict[str, Any], error: type[Exception], text: str
):
    with pytest.raises(error, match=text):
        foglearn.load(result(reference), **options)


def test_load_refuses_code_that_does_not_match_the_job(project: Path):
    path = result("my_learners:Offset")
    path.write_bytes(with_card({"w": ARRAYS["w"]}, card("my_learners:Offset")))
    with pytest.raises(ConfigError, match=r"b is missing in the result, and \(1,\) in initial_weights"):
        foglearn.load(path, project=project)
    with pytest.raises(ConfigError, match="has another module named my_learners"):
        foglearn.load(path, project=shutil.copytree(project, "copy"))


def test_a_result_without_a_module_is_listed_pulled_and_pushed_but_not_exported(fleet: ExportFleet):
    fleet.train(**job(f"{MODULE}:Mean"))
    shown = fleet.run_command("model show m")
    assert f"{MODULE}:Mean" in shown and "the 3 values that the nodes shared" in shown and "digits" not in shown
    fleet.run_command("model pull m"), fleet.run_command("job result m")
    assert [foglearn.load(file)["w"].tolist() for file in ("m.v1.safetensors", "m.safetensors")] == [[2, 2]] * 2
    assert "foglearn.load('m.safetensors', project=FOLDER)" in fleet.run_command("predict m.safetensors rows.csv", 2)
    assert "has no method module(weights)" in fleet.run_command("serve m", 1)
    assert "has no project" in fleet.run_command("model pull m --with-project", 2)
    assert "use float16" in fleet.run_command("model export m --precision int8", 2)
    assert "has no method module(weights)" in fleet.run_command("model export m", 1)
    assert "copy:1" in fleet.run_command("model push m.safetensors --name copy")


def test_a_node_with_another_base_exports_nothing(fleet: ExportFleet):
    fleet.push(result(f"{MODULE}:Offset", base=0.5).read_bytes())
    assert "was trained on the frozen base" in fleet.run_command("model export m", 1)


def test_the_coordinator_trusts_only_the_parts_of_an_export_that_it_has_verified():
    files, store, source = export_source(small_result()), MemoryFileStore(), result("my_learners:Offset").read_bytes()
    store.put(files.full_model_bytes)
    tried = check_onnx_file(files.full_model_bytes).export
    assert verify_node_export(replace(tried, memory_bytes=1, lost={"accuracy": 0.0}), store, source).lost == {}
    for claimed in (files.export, replace(tried, precision="int8")):
        with pytest.raises(ConfigError, match="one file in float32 or float16"):
            verify_node_export(claimed, store, source)


class Two(nn.Module):
    def forward(self, left: Any, right: Any) -> Any:
        return left + right, left * 2


@pytest.mark.slow
@pytest.mark.parametrize(
    ("module", "example", "names"),
    [
        (nn.Linear(2, 3), np.ones((1, 2), "f4"), ["input", "output"]),
        (Two(), (torch.ones(4, 2), torch.ones(4, 2)), ["left", "right", "output_0", "output_1"]),
    ],
    ids=["one-row", "tuples"],
)
def test_exported_inputs_and_outputs_get_their_serving_names(module: nn.Module, example: Any, names: list[str]):
    signature = write_and_check_export(
        partial(write, exported_learners.Given(module, example), ARRAYS)
    ).export.signature
    assert [spec.name for spec in (*signature.inputs, *signature.outputs)] == names and signature.batches


@pytest.mark.parametrize(
    ("option", "tolerances"),
    [
        ("--precision float32", {"float32": 1e-5}),
        pytest.param("", {"float32": 1e-5, "float16": 2e-2}, marks=pytest.mark.slow),
    ],
    ids=["float32", "all"],
)
def test_the_export_answers_as_the_module(fleet: ExportFleet, option: str, tolerances: dict[str, float]):
    fleet.train(**job(f"{MODULE}:tokens"))
    fleet.run_command(f"model export m {option}"), fleet.run_command("job result m")
    assert fleet.version.exports.keys() == tolerances.keys()
    inputs = {"input_ids": np.arange(18).reshape(3, 6), "attention_mask": np.tri(3, 6, 2, dtype=np.int64)}
    module = foglearn.load("m.safetensors", allow_models=[MODULE])
    expected = module(**{name: torch.tensor(rows) for name, rows in inputs.items()})["logits"].detach().numpy()
    for precision, tolerance in tolerances.items():
        np.testing.assert_allclose(run_export(fleet.files(precision), **inputs), expected, atol=tolerance)
    assert b"exported_learners" not in fleet.files("float32").full_model_bytes


@pytest.mark.slow
def test_a_module_that_draws_random_numbers_is_not_exported(fleet: ExportFleet):
    fleet.train(**job(f"{MODULE}:Noisy"))
    assert "'output' of the module of Noisy differs from call to call" in fleet.run_command("model export m", 1)
    assert not fleet.version.exports

"""The examples of docs/how-to/data.md do what the page says."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
import yaml

from fog_learning.data.contents import describe_dataset
from fog_learning.job.sections import JobFile
from fog_learning.training.backends.torch import TorchBackend
from fog_learning.validation.job_reader import job_from
from support.paths import ROOT

PAGE = (ROOT / "docs/how-to/data.md").read_text(encoding="utf-8")


def block(kind: str, word: str) -> str:
    """The only block of this kind that has this word."""
    (found,) = (text for text in re.findall(rf"```{kind}\n(.*?)```", PAGE, re.DOTALL) if word in text)
    return str(found)


def backend(job: JobFile, **more: object) -> TorchBackend:
    return TorchBackend(job, {"trainer-0": 0}, 1, env={}, **more)  # type: ignore[arg-type]


def test_the_documented_table_is_read_as_the_documented_job_specifies(tmp_path: Path):
    table = tmp_path / "machines.csv"
    table.write_text(block("text", "t10") + "1700000002000,9.5,21,busy\n")
    assert "has no label column; set data.label" in describe_dataset("machines", str(table)).text
    trains = backend(job_from(yaml.safe_load(block("yaml", "machines"))), paths={"plant": str(table)})
    assert trains.preflight() == []
    dataset = trains.rows.main.dataset()
    assert (dataset.features, dataset.class_names) == (("t2", "t10"), ("busy", "idle"))


def test_the_documented_npz_example_is_read(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.chdir(tmp_path)
    exec(compile(block("python", "savez"), "docs/how-to/data.md", "exec"), {})
    text = describe_dataset("machines", str(tmp_path / "machines.npz")).text
    assert text == "machines: 32 training and 8 test samples, shape [9, 128], 2 classes (busy: 20, idle: 20)"


def test_the_documented_views_need_one_node_each():
    job = job_from(yaml.safe_load(block("yaml", "views:")))
    assert job.nodes.count == 3


def test_the_documented_custom_module_passes_the_preflight_once_allowed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    source = block("python", "our_models.py")
    (tmp_path / "our_models.py").write_text(source)
    monkeypatch.syspath_prepend(str(tmp_path))
    job = job_from(yaml.safe_load(block("yaml", "our_models:Small")))
    assert "may not be imported" in backend(job).preflight()[0]
    for allowed in ("our_models", "our_models:Small"):
        assert f"[{allowed}]" in PAGE or f'["{allowed}"]' in PAGE
        trains = backend(job, allow_models=[allowed], evaluates=True)
        assert trains.preflight() == []
        assert trains.models.build_module().layers[1].out_features == 32

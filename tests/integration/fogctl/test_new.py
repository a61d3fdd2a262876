"""`fogctl new` writes projects that run as they are, and replaces nothing."""

from __future__ import annotations

import shlex
from pathlib import Path

import pytest

from support.cli import run
from support.example_projects import fogctl


@pytest.fixture(autouse=True)
def in_an_empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize(
    "template", ["sklearn", *(pytest.param(name, marks=pytest.mark.slow) for name in ("table", "torch"))]
)
def test_the_command_that_new_suggests_runs_the_project(template: str, capsys: pytest.CaptureFixture[str]):
    code, out, _ = run(capsys, "new", "My Project", "--template", template)
    (suggested,) = [shlex.split(line.partition("fogctl ")[2]) for line in out.splitlines() if "fogctl sim" in line]
    data = fogctl(capsys, *suggested)
    assert code == 0 and data["job"] == "my-project" and data["macro_f1"] > 0.8


@pytest.mark.parametrize(
    ("template", "folder", "name"),
    [
        ("torch", "a/b/007", "007"),
        ("lora", "no", "no"),
        ("sklearn", "日本", "sklearn"),
        ("table", "_X" * 20, "x-" * 16),
    ],
)
def test_any_folder_gives_a_valid_job(template: str, folder: str, name: str, capsys: pytest.CaptureFixture[str]):
    files = fogctl(capsys, "new", folder, "--template", template)["files"]
    assert sorted(files) == sorted(file.name for file in Path(folder).iterdir())
    job = fogctl(capsys, "validate", f"{folder}/job.yaml")["job"]
    assert job["name"] == name and job["learner"]["project"] == str(Path(folder).resolve())


def test_new_writes_only_into_a_new_or_empty_folder(capsys: pytest.CaptureFixture[str]):
    Path("mine").mkdir()
    fogctl(capsys, "new", "mine")
    Path("mine/job.yaml").write_text("edited")
    for place, problem in (
        ("mine", "not an empty folder"),
        ("mine/job.yaml", "not an empty folder"),
        ("mine/job.yaml/x", "cannot write"),
    ):
        code, _, err = run(capsys, "new", place, "--template", "table")
        assert code == 2 and problem in err
    assert Path("mine/job.yaml").read_text() == "edited" and not Path("mine/table.py").exists()
    assert run(capsys, "new", "other", "--template", "jax")[0] == 2 and not Path("other").exists()

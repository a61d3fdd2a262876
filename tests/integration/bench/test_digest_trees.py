"""Each side of `make digests` runs the code of its own tree and no other."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest
from bench.digests.report import main
from bench.digests.trees import ROOT, run

PYPROJECT = """
project.scripts.fogctl = "program:main"
tool.hatch.build.dev-mode-dirs = ["source"]
"""


def tree_with(folder: Path, body: str) -> Path:
    """A tree whose fogctl is this one line."""
    (folder / "source/program").mkdir(parents=True)
    (folder / "source/program/__init__.py").write_text(f"def main():\n    {body}\n")
    (folder / "pyproject.toml").write_text(PYPROJECT)
    return folder


def test_a_module_that_a_tree_lacks_is_not_taken_from_the_installed_one(tmp_path: Path) -> None:
    outcomes = run(tree_with(tmp_path, "import msgspec, fog_common"), ["fedavg", "gossip"])
    assert [outcome.error for outcome in outcomes.values()] == [
        "fogctl ended with 1: ModuleNotFoundError: No module named 'fog_common'"
    ] * 2


def test_a_job_without_a_model_is_an_error(tmp_path: Path) -> None:
    assert run(tree_with(tmp_path, "pass"), ["fedavg"])["fedavg"].error == "the result has no model"


@pytest.mark.slow
def test_a_job_gives_its_shared_and_personalised_models() -> None:
    outcome = run(ROOT, ["ditto"])["ditto"]
    assert outcome.error == "" and outcome.shared and len(set(outcome.digests)) == 4


@pytest.mark.skipif(shutil.which("git") is None, reason="git is not installed")
def test_an_unknown_commit_is_bad_input(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit, match="2"):
        main(["--base", "no-such-commit"])
    assert "--base no-such-commit: " in capsys.readouterr().err

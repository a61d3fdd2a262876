"""`fogctl paper run` when it is stopped, and run again."""

from __future__ import annotations

import json
from functools import partial
from pathlib import Path

import numpy as np
import pytest

from fog_lab.papers import EXPERIMENTS, Experiment, ExperimentOutcome
from fog_lab.papers.base import Animation
from fog_learning.environments.animation.flight import record_flight
from fog_learning.environments.settings import UavSettings
from support.cli import data_of, run
from support.runs import stopped_once

COMMAND = ("paper", "run", "naware-theorems")


@pytest.fixture
def run_log(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr("fog_lab.papers.network_aware.theorems.run", partial(stopped_once, tmp_path / "diary"))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    return tmp_path / "diary"


def test_an_interrupted_command_writes_its_finished_runs_and_resumes(
    run_log: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
):
    out = tmp_path / "out"
    code, _, notes = run(capsys, *COMMAND, "--out", str(out))
    file = out / "naware-theorems.partial.json"
    assert code == 130
    assert notes.splitlines()[-1].startswith(f"interrupted: the finished runs (2) are in {file}")
    assert [(each["run"], each["result"]) for each in json.loads(file.read_text())["runs"]] == [
        ("thirds, seed 0", 0),
        ("thirds, seed 1", 1 / 3),
    ]
    code, output, notes = run(capsys, *COMMAND, "--out", str(out), "--json")
    assert (code, run_log.read_text(), data_of(output)["resumed_runs"]) == (0, "012" + "23", 2)
    assert [row["ours"] for row in data_of(output)["rows"]] == [0, 1 / 3, 2 / 3, 1]
    assert notes.startswith("naware-theorems: 2 of 4 runs, 2 from before")
    assert sorted(path.name for path in out.iterdir()) == ["naware-theorems.json", "naware-theorems.md"]


@pytest.mark.parametrize(("flags", "again"), [((), "23"), (("--fresh",), "0123"), (("--seeds", "3"), "2")])
def test_without_a_folder_the_cache_keeps_the_runs(
    run_log: Path, capsys: pytest.CaptureFixture[str], flags: tuple[str, ...], again: str
):
    assert [run(capsys, *COMMAND)[0], run(capsys, *COMMAND, *flags)[0]] == [130, 0]
    assert run_log.read_text() == "012" + again


@pytest.mark.parametrize("wrong", [("fcddt-table2",), ("--gif",), ("--out", f"{__file__}/out")])
def test_missing_data_or_a_bad_folder_is_reported_before_the_first_run(
    run_log: Path, capsys: pytest.CaptureFixture[str], wrong: tuple[str, ...]
):
    assert run(capsys, *COMMAND, *wrong)[0] == 2
    assert not run_log.exists()


def test_gif_writes_both_animations(run_log: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]):
    flight = record_flight(UavSettings(steps=1), 1, lambda seen: np.array([[1]]), 0)
    monkeypatch.chdir(run_log.parent)
    monkeypatch.setitem(EXPERIMENTS, "long-name", Experiment("long-name", "", "", "", has_animations=True))
    monkeypatch.setattr(
        Experiment, "run", lambda *_: ExperimentOutcome(animations=[Animation("flight", "they fly", flight)])
    )
    assert (
        run(capsys, "paper", "run", "long-name", "--gif")[0]
        == run(capsys, "paper", "run", "long-name", "--out", "plain")[0]
        == 0
    )
    assert [sorted(file.suffix for file in Path(folder).glob("*-flight.*")) for folder in ("long-name", "plain")] == [
        [".gif", ".svg"],
        [".svg"],
    ]
    assert "![they fly](long-name-flight.svg)" in Path("plain/long-name.md").read_text()

"""`fogctl sim`: a job in virtual time."""

from __future__ import annotations

from pathlib import Path

import pytest

from support.cli import data_of, error_of, run

JOB = """
name: own
method: {name: fedavg, local_steps: 1}
model: {import: "models_for_sim:small", input_shape: [1, 8, 8], classes: 10}
data: {name: digits}
train: {rounds: 1}
"""
MODULE = """
from torch import nn


def small(input_shape, classes):
    return nn.Sequential(nn.Flatten(), nn.Linear(64, classes))
"""


def test_a_custom_module_runs_only_if_it_is_allowed(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
):
    (tmp_path / "models_for_sim.py").write_text(MODULE)
    monkeypatch.syspath_prepend(str(tmp_path))
    job = tmp_path / "job.yaml"
    job.write_text(JOB)
    code, output, _ = run(capsys, "sim", str(job), "--nodes", "2", "--json")
    assert code == 4
    assert error_of(output)["message"] == (
        "model.import: models_for_sim:small is code that would run here; if you trust it, allow it: "
        "--allow-model models_for_sim"
    )
    code, output, _ = run(capsys, "sim", str(job), "--nodes", "2", "--json", "--allow-model", "models_for_sim")
    assert code == 0, output
    assert data_of(output)["rounds"] == 1


def test_the_fleet_has_as_many_nodes_as_the_job_names(tmp_path: Path, capsys: pytest.CaptureFixture[str]):
    job = tmp_path / "job.yaml"
    job.write_text(
        "{name: six, nodes: {count: 6}, method: {name: fedavg, local_steps: 1}, model: {name: mlp}, train: {rounds: 1}}"
    )
    code, output, _ = run(capsys, "sim", str(job), "--json")
    assert code == 0, output
    assert data_of(output)["nodes"] == 6


def test_progress_is_reported_each_round_and_does_not_change_the_run(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
):
    job = tmp_path / "job.yaml"
    job.write_text(
        "{name: short, method: {name: fedavg, local_steps: 1}, model: {name: mlp}, data: {name: "
        "digits}, train: {rounds: 4}}"
    )
    _, output, notes = run(capsys, "sim", str(job), "--nodes", "2", "--json")
    assert notes.startswith("short: the nodes start") and notes.splitlines()[-1].startswith(
        "short: round 4 of 4, took "
    )
    fractions: list[float] = []
    monkeypatch.setattr("fog_sim.world.EVENTS_PER_PROGRESS", 1)
    monkeypatch.setattr(
        "fogctl.show.progress.ProgressView.show", lambda view, title, fraction, *texts: fractions.append(fraction)
    )
    _, again, _ = run(capsys, "sim", str(job), "--nodes", "2", "--json")
    assert {0, 0.25, 0.5, 0.75, 1} <= set(fractions) and fractions == sorted(fractions)
    assert data_of(again)["log_digest"] == data_of(output)["log_digest"]


@pytest.mark.parametrize("parallel", ["1", pytest.param("2", marks=pytest.mark.slow)])
def test_each_run_of_several_seeds_equals_a_single_run_with_the_seeds_of_its_row(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], parallel: str
):
    job = tmp_path / "job.yaml"
    job.write_text(
        "{name: short, seed: 7, method: {name: fedavg, local_steps: 1}, model: {name: mlp}, train: {rounds: 1}}"
    )
    command = ("sim", str(job), "--nodes", "2", "--level", "message")
    first, second = data_of(run(capsys, *command, "--seeds", "2", "--parallel", parallel, "--json")[1])["runs"]
    assert (second["seed"], second["job_seed"], second["links"], second["level"]) == (1, 8, "wifi", "message")
    assert first["loss"] != second["loss"]
    _, alone, _ = run(capsys, *command, "--seed", "1", "--set", "seed=8", "--details")
    assert alone.startswith("simulated, with links wifi at level message:") and second["log_digest"] in alone


@pytest.mark.parametrize("options", [("--parallel", "2"), ("--seeds", "2", "--trace", "log.jsonl")])
def test_options_that_do_not_fit_the_number_of_seeds_are_refused(
    capsys: pytest.CaptureFixture[str], options: tuple[str, ...]
):
    code, output, _ = run(capsys, "sim", "job.yaml", *options, "--json")
    assert code == 2 and "--seeds" in output


def test_a_cell_with_a_scheduler_adds_its_four_metrics(tmp_path: Path, capsys: pytest.CaptureFixture[str]):
    job = tmp_path / "job.yaml"
    job.write_text(
        "{name: short, method: {name: fedavg, local_steps: 1}, model: {name: mlp, hidden: [8]}, train: {rounds: 2}}"
    )
    command = ("sim", str(job), "--links", str(Path(__file__).parents[3] / "examples" / "links" / "cell.yaml"))
    radio = data_of(run(capsys, *command, "--json")[1])["radio"]
    assert [each["granted"] for each in radio["rounds"]] == [3, 3] and min(
        radio[name] for name in ("loss", "seconds", "joules", "reliability")
    ) > 0
    lines = run(capsys, *command)[1].partition("on the cell's uplink:\n")[2].splitlines()
    assert [line.split("  ")[0] for line in lines[:4]] == ["loss", "convergence time", "energy", "reliability"]

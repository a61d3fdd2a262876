"""Every command reads a job file the same way: with --name and --set, and checked before anything starts."""

from __future__ import annotations

from pathlib import Path

import pytest

from support.cli import JOB, data_of, run


@pytest.fixture
def file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, closed_port: int) -> Path:
    monkeypatch.setenv("FOGLEARN_BROKER", f"127.0.0.1:{closed_port}")
    path = tmp_path / "job.yaml"
    path.write_text(JOB)
    return path


@pytest.mark.thorough
@pytest.mark.parametrize("command", ["submit", "plan", "sim", "demo --job"])
def test_a_command_refuses_what_validate_refuses_before_it_connects(
    capsys: pytest.CaptureFixture[str], file: Path, command: str
):
    file.write_text(JOB.replace("mlp", "mlp, classes: 3"))
    for options, place in (
        ([], f"{file}:3: model.classes"),
        (["--set", "seed=x"], "--set: seed"),
        (["--name", "A"], "--name: name"),
    ):
        code, _, error = refusal = run(capsys, "validate", str(file), *options)
        assert code == 2 and error.startswith(f"error: {place}")
        assert run(capsys, *command.split(), str(file), *options) == refusal


def test_options_change_the_job_in_their_order(capsys: pytest.CaptureFixture[str], file: Path):
    sets = [
        "train.lr=1e-3",
        "model.hidden=[8, 8]",
        "model.hidden[1]=4",
        "data.partition={kind: dirichlet, alpha: 2}",
        "name=other",
    ]
    job = data_of(run(capsys, "validate", str(file), "--json", "--name", "12", *(f"--set={text}" for text in sets))[1])[
        "job"
    ]
    assert (job["name"], job["train"]["lr"], job["model"]["hidden"], job["data"]["partition"]["alpha"]) == (
        "12",
        0.001,
        [8, 4],
        2,
    )
    assert file.read_text() == JOB


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ("train.lr", "expected KEY=VALUE"),
        ("=1", "expected KEY=VALUE"),
        ("seed=1\nname: x", "expected KEY=VALUE"),
        ("train.lr=-1", "train.lr: expected a number > 0, got -1"),
        ("train.lr=.nan", "train.lr: expected a finite number"),
        ("trian.lr=1", "trian: unknown key, did you mean 'train'?"),
        ("method.local_steps=0", "method.local_steps: expected an integer"),
        ("model.hidden=[3", "model.hidden: not YAML"),
        ("model.hidden[4]=1", "model.hidden[4]: the file has no such place"),
        ("name.first=a", "name.first: the file has no such place"),
    ],
)
def test_a_wrong_change_names_the_option_and_no_line_of_the_file(
    capsys: pytest.CaptureFixture[str], file: Path, text: str, error: str
):
    code, _, printed = run(capsys, "validate", str(file), "--set", text)
    assert code == 2 and printed.startswith(f"error: --set: {error}")

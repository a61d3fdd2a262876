"""`fogctl train` and `foglearn.train` on files of this machine, and on a live fleet."""

from __future__ import annotations

import json
import os
import shlex
import wave
from contextlib import nullcontext
from pathlib import Path

import numpy as np
import pytest
import yaml

import foglearn
from fogctl import app
from fogctl.session import Session
from support.data_fleet import DataFleet


@pytest.fixture(autouse=True)
def no_fleet(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    for name in [name for name in os.environ if name.startswith("FOGLEARN_")]:
        monkeypatch.delenv(name)


def write_parts(file: str, seed: int = 0, rows: int = 800) -> Path:
    """Write parts that are good within a tolerance band, which no line can separate from the others."""
    width, weight = np.random.default_rng(seed).normal(size=(2, rows))
    verdicts = np.where(np.abs(width) < 1, "good", "bad")
    lines = (f"SN{seed}-{row},{width[row]:.3f},{weight[row]:.3f},{verdicts[row]}\n" for row in range(rows))
    Path(file).parent.mkdir(exist_ok=True)
    Path(file).write_text("serial,width,weight,verdict\n" + "".join(lines))
    return Path(file).resolve()


def run_json(capsys: pytest.CaptureFixture[str], *arguments: str) -> dict:
    capsys.readouterr()
    code = app.run([*arguments, "--json"])
    out, err = capsys.readouterr()
    assert code == 0 and all(line.startswith(("warning: ", " ")) for line in err.splitlines()), (out, err)
    return json.loads(out)["data"]


def test_a_table_gives_a_model_and_a_next_command_that_works(capsys):
    write_parts("My Parts.csv")
    Path("my-parts.json").write_text("mine")
    assert app.run(["train", "My Parts.csv", "--label", "verdict"]) == 0
    out, err = capsys.readouterr()
    assert "serial" in err and "node-1" not in out + err and "warning" not in err
    assert Path("my-parts.json").read_text() == "mine"
    command = shlex.split(out.splitlines()[-1].split("`")[1])
    assert command == ["fogctl", "predict", "my-parts.safetensors", "My Parts.csv"] and app.run(command[1:]) == 0


def test_a_short_series_is_warned_about_once_and_its_period_has_a_unit(capsys):
    flows = np.random.default_rng(0).normal(90, 1, 500)
    lines = (f"2026-03-01T08:{row // 60:02}:{row % 60:02},{flow:.2f}\n" for row, flow in enumerate(flows))
    Path("pump.csv").write_text("time,flow\n" + "".join(lines))
    train = ["train", "pump.csv", "--task", "anomalies"]
    assert app.run(train) == 0
    assert "".join(capsys.readouterr()).count("The recording is short") == 1
    train += ["--set", "model.name=kmeans"]
    assert app.run(train) == 0
    err = " ".join(capsys.readouterr().err.split())
    assert err.count("warning: ") == 1 and "times as much data" in err and "at a period of 1 s" in err
    assert app.run([*train, "--out", "job.yaml"]) == 0
    assert "warning: a threshold from 100 windows is rough" in capsys.readouterr().err


def test_the_written_job_can_be_edited_and_run(capsys):
    write_parts("parts.csv")
    run_json(capsys, "train", "parts.csv", "--label", "verdict", "--out", "job.yaml")
    assert not Path("parts.safetensors").exists()
    assert run_json(capsys, "train", "parts.csv", "--job", "job.yaml")["metrics"]["accuracy"] > 0.9
    job = yaml.safe_load(Path("job.yaml").read_text())
    del job["model"]["random_features"]
    Path("job.yaml").write_text(yaml.safe_dump(job))
    assert run_json(capsys, "train", "parts.csv", "--job", "job.yaml")["metrics"]["accuracy"] < 0.8
    assert app.run(["train", "parts.csv", "--label", "verdict", "--out", "job.yaml"]) == 2


def test_the_label_is_asked_for_on_a_terminal_and_is_an_error_elsewhere(capsys, monkeypatch):
    write_parts("parts.csv")
    assert app.run(["train", "parts.csv"]) == 2
    assert "--label verdict" in " ".join(capsys.readouterr().err.split())
    replies = iter(["99", "1"])
    monkeypatch.setattr("sys.stdin.isatty", lambda: True)
    monkeypatch.setattr("sys.stderr.isatty", lambda: True)
    monkeypatch.setattr("typer.prompt", lambda *_, **__: next(replies))
    assert app.run(["train", "parts.csv", "--out", "job.yaml"]) == 0
    assert yaml.safe_load(Path("job.yaml").read_text())["data"]["label"] == "verdict"


def test_a_name_means_the_fleets_data_set_and_a_path_the_folder(capsys, monkeypatch):
    file = write_parts("parts/all.csv")
    fleet = DataFleet().add("pi-1", file.parent)
    monkeypatch.setattr(Session, "client", lambda *_: nullcontext(fleet))
    files = (f"{number}.yaml" for number in range(9))

    def nodes(data: str, *options: str) -> list[str]:
        return run_json(capsys, "train", data, "--label", "verdict", "--out", next(files), *options)["nodes"]

    assert nodes("parts") == [] and not fleet.requests
    assert nodes("parts", "--fleet", "main") == ["pi-1"]
    assert nodes("./parts", "--fleet", "main") == []
    fleet.add("pi-1", None)
    assert nodes("parts", "--fleet", "main") == []


def test_digits_are_learnt_better_than_by_a_linear_model():
    assert foglearn.train("digits").metrics["accuracy"] > 0.96


def test_python_trains_on_sounds_and_names_its_own_arguments():
    rng = np.random.default_rng(0)
    for name, pitch in (("hum", 0.2), ("whine", 1.2)):
        Path("sounds", name).mkdir(parents=True)
        for number in range(10):
            with wave.open(f"sounds/{name}/{number}.wav", "wb") as file:
                file.setparams((1, 2, 8000, 0, "NONE", ""))
                file.writeframes((3000 * np.sin(pitch * np.arange(8000)) + rng.normal(0, 300, 8000)).astype("<i2"))
    assert foglearn.train(Path("sounds")).metrics["accuracy"] == 1
    with pytest.raises(foglearn.ConfigError, match="label='verdict'"):
        foglearn.train(write_parts("parts.csv"))


@pytest.mark.slow
def test_training_again_on_a_fleet_gives_the_next_version_which_can_be_served(tmp_path, capsys, monkeypatch):
    from foglearn.fleet.local_fleet import CLOUD_NODE, LocalFleet

    with LocalFleet(tmp_path / "fleet", 3, start_agents=False, metrics=False) as processes:
        for node in (CLOUD_NODE, "agent-3"):
            processes.start_agent(node)
        for seed in (1, 2):
            processes.start_agent(f"agent-{seed}", datasets={"parts": str(write_parts(f"{seed}/parts.csv", seed))})
        with processes.client(60.0) as client:
            processes.wait_for_nodes(client, 4)
            monkeypatch.setattr(Session, "client", lambda *_, **__: nullcontext(client))
            status = run_json(capsys, "train", "parts", "--label", "verdict")
            assert status["version"] == "parts:1" and status["metrics"]["accuracy"] > 0.9
            assert status["spec"]["data"]["local"] and status["nodes"] == 2
            fleet = foglearn.Fleet(client, None)
            assert fleet.train("parts", label="verdict").status().version == "parts:2"
            fleet.serve("parts", nodes="agent-3")
            answers = fleet.infer("parts", {"width": [-2.0, 0.0, 2.0], "weight": [0.0] * 3})
            assert [answers.classes[number] for number in answers.output.argmax(1)] == ["bad", "good", "bad"]

"""fogctl against a whole fleet of processes: every command, its envelope and its exit code."""

from __future__ import annotations

import io
import json
import re
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import blake3
import pytest

from fogctl import app as fogctl
from foglearn.fleet.local_fleet import LocalFleet
from support.cli import completions

Run = Callable[..., tuple[int, dict[str, Any]]]


@pytest.fixture(scope="module")
def fleet(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalFleet]:
    """Two agents and a cloud agent, with ops that need no torch."""
    with (
        LocalFleet(tmp_path_factory.mktemp("fleet"), 2, backend="standin", log_level="INFO") as fleet,
        fleet.client() as client,
    ):
        fleet.wait_for_nodes(client, 3)
        yield fleet


@pytest.fixture
def run(fleet: LocalFleet, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Run:
    """A command with --json: (exit code, data or error)."""
    assert fleet.broker is not None
    monkeypatch.setenv("FOGLEARN_BROKER", f"{fleet.broker.host}:{fleet.broker.port}")
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))

    def run(*arguments: str) -> tuple[int, dict[str, Any]]:
        code = fogctl.run([*arguments, "--json"])
        envelope = json.loads(capsys.readouterr().out)
        assert envelope["status"] == ("ok" if code == 0 else "error")
        return code, envelope["data" if code == 0 else "error"]

    return run


def job_file(folder: Path, name: str, rounds: int = 3) -> str:
    path = folder / f"{name}.yaml"
    path.write_text(
        f"name: {name}\nmethod: {{name: fedavg, local_steps: 2}}\nmodel: {{name: mlp, hidden: [8]}}\n"
        f"train: {{rounds: {rounds}}}\n"
    )
    return str(path)


def test_a_job_is_submitted_once_watched_and_its_result_downloaded(run: Run, tmp_path: Path) -> None:
    file = job_file(tmp_path, "first")
    code, end = run("submit", file, "--wait", "--token", "once", "--at-most", "60")
    assert code == 0
    assert (end["state"], [entry["round"] for entry in end["history"]]) == ("finished", [1, 2, 3])
    assert end["bytes"]["total"] >= end["bytes"]["ideal"] > 0
    assert run("submit", file, "--token", "once") == (
        0,
        {"job": "first", "state": "finished", "repeated": True, "replaced": False},
    )
    assert run("job", "watch", "first")[1]["history"] == end["history"]

    code, written = run("job", "result", "first", "--out", str(tmp_path / "out"))
    assert code == 0
    weights = Path(written["weights"]).read_bytes()
    assert blake3.blake3(weights).hexdigest() == written["digest"] == end["digest"]
    assert json.loads(Path(written["metrics"]).read_text())["status"]["state"] == "finished"
    again = run("job", "result", "first", "--out", str(tmp_path / "again"))[1]
    assert Path(again["weights"]).read_bytes() == weights

    code, refused = run("job", "cancel", "first")
    assert (code, refused["kind"]) == (4, "Refused")
    assert "first" in [job["job"] for job in run("job", "list")[1]["jobs"]]
    assert run("job", "list", "--active")[1]["jobs"] == []
    assert [event["text"] for event in run("job", "logs", "first")[1]["events"]][-1] == "finished"


def test_a_sampled_job_is_logged_while_it_runs_and_reports_each_nodes_rounds(run: Run, tmp_path: Path) -> None:
    assert (
        run(
            "submit",
            job_file(tmp_path, "half", 6),
            "--set",
            "participation.count=1",
            "--set",
            "evaluation.where=federated",
        )[0]
        == 0
    )
    code, logged = run("job", "history", "half", "--tensorboard", str(tmp_path), "--follow")
    assert (code, logged["state"], logged["runs"][0]["rounds"]) == (0, "finished", 6)
    slots = run("job", "nodes", "half")[1]["slots"]
    assert [sum(slot["rounds"][kind] for slot in slots) for kind in ("counted", "unchosen", "missed")] == [6, 6, 0]
    assert [slot["rated_round"] for slot in slots] == [6, 6]


def test_logs_are_followed_over_the_bus_to_the_end(
    run: Run, fleet: LocalFleet, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run("submit", job_file(tmp_path, "logged"))[0] == 0
    assert fogctl.run(["job", "logs", "logged", "--node", "agent-1", "--follow"]) == 0
    lines = capsys.readouterr().out.splitlines()
    assert lines == fleet.worker_log("agent-1", "logged").splitlines()
    assert lines[-1].endswith("INFO agent agent-1: the worker stopped as asked")
    assert run("job", "logs", "logged", "--node", "agent-1", "--lines", "2")[1]["lines"] == lines[-2:]
    assert fogctl.run(["job", "logs", "logged", "--follow"]) == 0
    events = capsys.readouterr().out.splitlines()
    assert events[-1].endswith("  finished")
    assert all(
        re.match(r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d", line) and not re.search("incarnation|view", line)
        for line in (*lines, *events)
    )
    assert run("job", "logs", "logged", "--follow")[0] == 2


def test_waiting_times_out_at_the_given_limit_and_the_job_continues(run: Run, tmp_path: Path) -> None:
    code, error = run("submit", job_file(tmp_path, "endless", rounds=100_000), "--wait", "--at-most", "0.5")
    assert (code, error["kind"]) == (5, "TimedOut")
    assert run("job", "status", "endless")[1]["state"] in ("preparing", "running")
    assert run("job", "cancel", "endless")[0] == 0
    code, error = run("job", "watch", "endless", "--at-most", "60")
    assert (code, error["kind"]) == (1, "JobFailed")
    assert "was cancelled" in error["message"]


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


@pytest.mark.slow
def test_a_stopped_or_cancelled_job_keeps_its_model_unless_discarded(
    run: Run, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    def start_job(name: str) -> None:
        assert run("submit", job_file(tmp_path, name, rounds=100_000))[0] == 0
        while run("job", "status", name)[1]["round"] < 3:
            pass

    def model(name: str) -> int:
        written = run("job", "result", name, "--out", str(tmp_path))[1]
        return int(written["weights_bytes"])

    start_job("stopped")
    code, end = run("job", "stop", "stopped", "--at-most", "60")
    assert (code, end["state"], end["why"]) == (0, "finished", "stopped by its user")
    assert model("stopped") > 0
    start_job("kept")
    monkeypatch.setattr("sys.stdin", Terminal("n\n"))
    assert fogctl.run(["job", "cancel", "kept"]) == 130
    assert run("job", "status", "kept")[1]["state"] == "running"
    monkeypatch.setattr("sys.stdin", Terminal("y\n"))
    assert fogctl.run(["job", "cancel", "kept"]) == 0
    assert ", by its user; its model is kept as kept:1: `fogctl job result kept`" in capsys.readouterr().out
    assert run("job", "status", "kept")[1]["state"] == "cancelled"
    assert model("kept") > 0
    start_job("lost")
    code, end = run("job", "cancel", "lost", "--discard")
    assert (code, end["state"], end["digest"]) == (0, "cancelled", "")
    assert run("job", "result", "lost")[0] == 4


@pytest.mark.slow
def test_a_job_is_paused_for_another_resumed_and_removed(
    run: Run, fleet: LocalFleet, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    file = job_file(tmp_path, "urgent")
    assert run("submit", file, "--name", "long", "--set", "train.rounds=100000")[0] == 0
    while len(run("job", "status", "long")[1]["history"]) < 5:
        pass
    assert run("job", "pause", "long") == (0, {"job": "long", "state": "paused"})
    fresh = run("submit", file, "--wait", "--at-most", "60")[1]
    assert (completions(capsys, "job resume lon"), completions(capsys, "node rm cl")) == (["long"], ["cloud-1"])
    assert run("job", "rm", "long", "--yes")[0] == run("node", "rm", "agent-1")[0] == 4
    assert run("job", "resume", "long")[0] == 0
    code, end = run("job", "stop", "long", "--at-most", "60")
    assert code == 0 and end["round"] >= 5 and end["paused_s"] > 0

    assert run("job", "rm", "long")[0] == 4, "nobody can be asked"
    for answer, code in (("n", 130), ("y", 0)):
        assert list(fleet.folder.glob("*/results/long.*"))
        monkeypatch.setattr("sys.stdin", Terminal(f"{answer}\n"))
        assert fogctl.run(["job", "rm", "long"]) == code
    capsys.readouterr()
    assert not list(fleet.folder.glob("*/results/long.*"))
    again = run("submit", file, "--name", "long", "--wait", "--at-most", "60")[1]
    assert (again["job"], again["round"], again["digest"]) == ("long", 3, fresh["digest"])


def test_an_unknown_job_or_node_gives_a_config_error_and_exit_code_2(run: Run) -> None:
    for arguments in (
        ["job", "status", "nosuch"],
        ["job", "result", "nosuch"],
        ["node", "show", "nosuch"],
        ["node", "drain", "nosuch"],
    ):
        code, error = run(*arguments)
        assert (code, error["kind"]) == (2, "ConfigError"), arguments
        assert "nosuch" in error["message"]


def test_nodes_are_shown_and_drained(run: Run) -> None:
    nodes = {node["node"]: node for node in run("node", "list")[1]["nodes"]}
    assert {name: node["state"] for name, node in nodes.items()} == {
        "agent-1": "online",
        "agent-2": "online",
        "cloud-1": "online",
    }
    assert run("node", "show", "agent-1")[1]["profile"]["tier"] == "edge"
    assert run("node", "drain", "agent-2")[0] == 0
    assert run("node", "show", "agent-2")[1]["draining"]
    assert run("node", "drain", "agent-2", "--undo")[0] == 0
    assert not run("node", "show", "agent-2")[1]["draining"]


def test_commands_without_json_print_tables(run: Run, capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    assert run("submit", job_file(tmp_path, "shown"), "--wait")[0] == 0
    for arguments, part in (
        (["job", "list"], "nodes"),
        (["node", "list"], "cloud-1"),
        (["node", "show", "agent-1"], "agent-1: online"),
        (["doctor"], "3 of 3 nodes online"),
    ):
        code = fogctl.run(list(arguments))
        captured = capsys.readouterr()
        assert (code, captured.err) == (0, "")
        assert part in captured.out


def test_plan_shows_the_placement_and_status_compares_it_with_the_measured_time(
    run: Run, capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    file = job_file(tmp_path, "planned", rounds=5)
    code, body = run("plan", file)
    assert code == 0
    assert body["choice"]["places"] == {"server": "cloud-1"} and body["choice"]["source"] == "modelled"
    assert body["runner_up"] is None, "the job leaves nothing to choose"
    assert [task["node"] for task in body["tasks"] if task["role"] == "trainer"] == ["agent-1", "agent-2"]
    assert fogctl.run(["plan", file]) == 0
    text = capsys.readouterr().out
    assert "server on cloud-1" in text and "not measured yet, guessed by tier" in text
    code, end = run("submit", file, "--wait", "--at-most", "60")
    assert end["plan"]["measured"]["step_s"] > 0 and end["plan"]["error"] == pytest.approx(
        (end["plan"]["predicted"]["step_s"] - end["plan"]["measured"]["step_s"]) / end["plan"]["measured"]["step_s"]
    )
    assert fogctl.run(["job", "status", "planned", "--details"]) == 0
    assert "ms measured, " in capsys.readouterr().out

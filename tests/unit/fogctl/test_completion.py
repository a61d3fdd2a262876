"""What a shell asks of the programs: their version, and words to complete."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from fog_agent.app import main as agent
from fog_common.compat.version import VERSION
from fog_coordinator.shell.app import main as coordinator
from fogctl.app import main as fogctl
from support.cli import completions, run


@pytest.mark.parametrize(("name", "main"), [("fogctl", fogctl), ("fog-agent", agent), ("fog-coordinator", coordinator)])
def test_each_program_prints_its_version(
    capsys: pytest.CaptureFixture[str], name: str, main: Callable[[list[str]], object]
):
    with pytest.raises(SystemExit) as end:
        main(["--version"])
    assert (end.value.code, capsys.readouterr().out) == (0, f"{name} {VERSION}\n")


def test_commands_and_options_are_completed(capsys: pytest.CaptureFixture[str]):
    assert "--install-completion" in run(capsys, "--help")[1]
    assert completions(capsys, "job st") == ["status", "stop"]
    assert completions(capsys, "submit --na") == ["--name"]


def test_without_a_fleet_no_name_is_offered_and_no_error_is_printed(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, closed_port: int
):
    monkeypatch.setattr("fogctl.completion.TIMEOUT_S", 0.1)
    assert completions(capsys, f"job status --broker 127.0.0.1:{closed_port} d") == []

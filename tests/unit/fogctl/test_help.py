"""The `--help` of every command of the three programs."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any

import pytest
import typer

from fog_agent import app as agent
from fog_coordinator.shell import app as coordinator
from fogctl import parser


def tree(command: Any, *path: str) -> Iterator[tuple[tuple[str, ...], Any]]:
    yield path, command
    for name, child in getattr(command, "commands", {}).items():
        yield from tree(child, *path, name)


@pytest.mark.parametrize("app", [parser.app, coordinator.app], ids=["fogctl", "fog-coordinator"])
def test_every_command_lists_its_options_and_no_flag_shows_a_type(
    app: typer.Typer, capsys: pytest.CaptureFixture[str]
) -> None:
    root = typer.main.get_command(app)
    for path, command in tree(root):
        assert root.main([*path, "--help"], standalone_mode=False) == 0
        printed = re.sub(r"\x1b\[[\d;]*m", "", capsys.readouterr().out)
        assert "Usage:" in printed and "--help" in printed and not re.search("<bool>|BOOLEAN", printed), printed
        for parameter in command.params:
            if getattr(parameter, "is_flag", False) and not parameter.hidden:
                assert parameter.opts[0] in printed, printed


@pytest.mark.parametrize("path", [[], ["run"], ["check"], ["join"], ["install"]], ids=" ".join)
def test_the_agent_has_help_for_every_command(path: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as ended:
        agent.main([*path, "--help"])
    printed = capsys.readouterr().out
    assert (
        ended.value.code == 0 and printed.startswith(" ".join(["usage: fog-agent", *path])) and "<bool>" not in printed
    )

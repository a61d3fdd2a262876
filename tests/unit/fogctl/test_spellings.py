"""fogctl's help, its suggestions, and that each idea has one spelling."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any

import pytest
import typer

from fogctl import parser
from fogctl.command_table import COMMANDS
from fogctl.help_pages import RARE_OPTIONS
from fogctl.session import Session, command
from support.cli import run

Capture = pytest.CaptureFixture[str]


def leaves(group: Any, *path: str) -> Iterator[tuple[str, Any]]:
    for name, child in group.commands.items():
        if hasattr(child, "commands"):
            yield from leaves(child, *path, name)
        else:
            yield " ".join([*path, name]), child


@pytest.fixture(scope="module")
def commands() -> dict[str, Any]:
    return dict(leaves(typer.main.get_command(parser.app)))


def test_the_help_begins_with_the_first_steps(capsys: Capture) -> None:
    _, printed, _ = run(capsys, "--help")
    first_steps = re.findall(r"^  (\w+)", printed.split("\n\n")[2], re.MULTILINE)
    assert {"demo", "watch", "train", "serve", "status", "alarms", "ui", "label", "docs"} == set(first_steps)
    assert first_steps[:3] == ["demo", "watch", "train"]
    assert run(capsys, "help")[1] == run(capsys)[1] == printed


def test_every_help_fits_80_columns(capsys: Capture, commands: dict[str, Any]) -> None:
    for name in ["", *COMMANDS, *commands]:
        code, printed, _ = run(capsys, *name.split(), "--help")
        assert code == 0 and max(map(len, printed.splitlines())) <= 80, printed


def test_everyday_options_come_first_and_the_connection_last(capsys: Capture, commands: dict[str, Any]) -> None:
    _, printed, _ = run(capsys, "serve", "--help")
    marks = ["\nOptions:", "\n  --source", "\nMore options:", "\n  --cut", "\nConnection:", "\n  --broker"]
    assert sorted(marks, key=printed.index) == marks
    for name, options in RARE_OPTIONS.items():
        assert set(options.split()) <= {option.opts[0] for option in commands[name].params}, name


def test_an_option_is_a_switch_everywhere_or_nowhere(commands: dict[str, Any]) -> None:
    options = [option for each in commands.values() for option in each.params if option.param_type_name == "option"]
    switches = {name for option in options if option.is_flag for name in (*option.opts, *option.secondary_opts)}
    others = {name for option in options if not option.is_flag for name in (*option.opts, *option.secondary_opts)}
    assert switches & others == set()


def test_a_command_that_selects_nodes_takes_their_names(capsys: Capture) -> None:
    program = typer.Typer()
    selections = []

    @command(program)
    def select(session: Session, on: list[str] | None = None) -> None:
        selections.append(on)

    for line in ("", "--node a,b --node c --node a", "--on site=hall --node a", "--on node=a"):
        program(line.split(), standalone_mode=False)
    assert selections == [None, ["node=a,b,c"], ["site=hall", "node=a"], ["node=a"]]
    assert program(["--node", "a,"], standalone_mode=False) == 2 and "--node" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("typed", "advice"),
    [
        ("trian", "did you mean `fogctl train`?"),
        ("nodes", "did you mean `fogctl node`?"),
        ("Status", "did you mean `fogctl status`?"),
        ("arch", "did you mean `fogctl architectures`?"),
        ("logs", "did you mean `fogctl node logs` or `fogctl job logs`?"),
        ("job delete", "did you mean `fogctl job rm`?"),
        ("data delete", "did you mean `fogctl data rm`?"),
        ("node status", "did you mean `fogctl node show`?"),
        ("node lsit", "did you mean `fogctl node list`?"),
        ("xyzzy", "see `fogctl --help`"),
    ],
)
def test_a_mistyped_verb_gets_a_suggestion(capsys: Capture, typed: str, advice: str) -> None:
    code, _, errors = run(capsys, *typed.split())
    assert code == 2 and errors.endswith(f"; {advice}\n")


@pytest.mark.parametrize("text", ["0", "soon", "5w", "nan", ""])
def test_a_time_that_is_none_is_refused(capsys: Capture, text: str) -> None:
    code, _, errors = run(capsys, "predict", "m.onnx", "video.mp4", "--for", text)
    assert code == 2 and "--for: expected a time such as 90s" in errors

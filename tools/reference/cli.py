"""reference/cli.md: the commands of fogctl, fog-agent and fog-coordinator, from their --help."""

from __future__ import annotations

import argparse
import inspect
from collections import Counter
from collections.abc import Iterator
from typing import Any, Final, NamedTuple

import typer

from fog_agent.app import _parser
from fog_coordinator.shell.app import app as coordinator
from fogctl.app import app as fogctl
from tools.reference import markdown

INTRODUCTION: Final = """# Command line

Every command of `fogctl`, `fog-agent` and `fog-coordinator`. `--help` prints the same for one command."""
SHARED_BY: Final = 20
"""An option that so many commands have is described once."""


class Parameter(NamedTuple):
    spelling: str
    help: str


class Command(NamedTuple):
    name: str
    help: str
    arguments: list[Parameter]
    options: list[Parameter]


def page() -> Iterator[str]:
    yield INTRODUCTION
    yield from _program(list(_of_typer("fogctl", typer.main.get_command(fogctl))))
    yield from _program(list(_of_argparse("fog-agent", _parser())))
    yield from _program(list(_of_typer("fog-coordinator", typer.main.get_command(coordinator))))


def _program(commands: list[Command]) -> Iterator[str]:
    program, *others = commands
    shared = [option for option, count in Counter(option for each in others for option in each.options).items() if count >= SHARED_BY]
    yield from (f"## {program.name}", *_paragraphs(program.help), _table(program.options))
    yield from ("Many commands share these options:", _table(shared)) if shared else ()
    for command in others:
        yield f"### {command.name}"
        yield from _paragraphs(command.help)
        usage = [command.name, *(argument.spelling for argument in command.arguments), *["[OPTIONS]"] * bool(command.options)]
        yield f"```text\n{' '.join(usage)}\n```"
        yield _table([*command.arguments, *(option for option in command.options if option not in shared)])
        common = ", ".join(f"`{option.spelling.split()[0]}`" for option in command.options if option in shared)
        yield f"Shared options: {common}." if common else ""


def _paragraphs(help: str) -> list[str]:
    return [markdown.text(paragraph) for paragraph in inspect.cleandoc(help).split("\n\n")]


def _table(parameters: list[Parameter]) -> str:
    return markdown.table(("Argument or option", "Description"), ((f"`{each.spelling}`", markdown.text(each.help)) for each in parameters))


def _of_typer(name: str, command: Any) -> Iterator[Command]:
    below = {word: each for word, each in getattr(command, "commands", {}).items() if not each.hidden}
    if not below or " " not in name:  # a group within a program has nothing of its own to show
        shown = [each for each in command.params if not each.hidden]
        arguments = [Parameter(each.metavar or each.name.upper(), each.help or "") for each in shown if each.param_type_name == "argument"]
        options = [_option(each) for each in shown if each.param_type_name == "option"]
        yield Command(name, f"{command.help or ''}\n\n{command.epilog or ''}", arguments, options)
    for word in sorted(below):
        yield from _of_typer(f"{name} {word}", below[word])


def _option(option: Any) -> Parameter:
    value = "" if option.is_flag else f" {option.metavar or 'VALUE'}"
    notes = [option.help or "", "Required." * option.required, f"Environment: `{option.envvar}`." * bool(option.envvar)]
    if option.default and not option.required and "default" not in notes[0].lower():
        notes.append(f"Default: `{getattr(option.default, 'value', option.default)}`.")
    return Parameter(", ".join((*option.opts, *option.secondary_opts)) + value, " ".join(notes))


def _of_argparse(name: str, parser: argparse.ArgumentParser) -> Iterator[Command]:
    arguments, options, below = [], [], {}
    for action in parser._actions:
        value = str(action.metavar or action.dest.upper())
        if isinstance(action, argparse._SubParsersAction):
            below = action.choices
        elif not action.option_strings:
            arguments.append(Parameter(value, action.help or ""))
        elif action.dest != "help":
            options.append(Parameter(", ".join(action.option_strings) + f" {value}" * (action.nargs != 0), action.help or ""))
    yield Command(name, parser.description or "", arguments, options)
    for word, each in below.items():
        yield from _of_argparse(f"{name} {word}", each)

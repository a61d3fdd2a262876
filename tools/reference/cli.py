"""Generates docs/reference/cli.md from the help texts of fogctl, fog-agent and fog-coordinator.

The commands, whether defined with typer or with argparse, are first read into the common form `Command`. `page` yields
its blocks of Markdown, of which the caller drops the empty ones.
"""

from __future__ import annotations

import argparse
import inspect
from collections import Counter
from collections.abc import Iterator
from typing import Any, Final, NamedTuple

import typer

from fog_agent.app import _build_parser
from fog_coordinator.shell.app import app as coordinator
from fogctl.parser import app as fogctl
from tools.reference import markdown

INTRODUCTION: Final = """# Command line

Every command of `fogctl`, `fog-agent` and `fog-coordinator`. `--help` prints the same for one command."""
MIN_COMMANDS_FOR_SHARED: Final = 20
"""An option that at least this many commands have is described only once."""


class Parameter(NamedTuple):
    usage: str
    help: str


class Command(NamedTuple):
    name: str
    help: str
    arguments: list[Parameter]
    options: list[Parameter]


def page() -> Iterator[str]:
    yield INTRODUCTION
    yield from _program_sections(list(_typer_commands("fogctl", typer.main.get_command(fogctl))))
    yield from _program_sections(list(_argparse_commands("fog-agent", _build_parser())))
    yield from _program_sections(list(_typer_commands("fog-coordinator", typer.main.get_command(coordinator))))


def _program_sections(commands: list[Command]) -> Iterator[str]:
    program, *subcommands = commands
    option_counts = Counter(option for command in subcommands for option in command.options)
    shared_options = [option for option, count in option_counts.items() if count >= MIN_COMMANDS_FOR_SHARED]
    yield from (f"## {program.name}", *_paragraphs(program.help), _parameter_table(program.options))
    if shared_options:
        yield from ("Many commands share these options:", _parameter_table(shared_options))
    for command in subcommands:
        yield f"### {command.name}"
        yield from _paragraphs(command.help)
        usage = [command.name, *(argument.usage for argument in command.arguments)]
        if command.options:
            usage.append("[OPTIONS]")
        yield f"```text\n{' '.join(usage)}\n```"
        yield _parameter_table(
            [*command.arguments, *(option for option in command.options if option not in shared_options)]
        )
        shared_names = ", ".join(
            f"`{option.usage.split()[0]}`" for option in command.options if option in shared_options
        )
        yield f"Shared options: {shared_names}." if shared_names else ""


def _paragraphs(help: str) -> list[str]:
    return [markdown.escape_text(paragraph) for paragraph in inspect.cleandoc(help).split("\n\n")]


def _parameter_table(parameters: list[Parameter]) -> str:
    return markdown.table(
        ("Argument or option", "Description"),
        ((f"`{parameter.usage}`", markdown.escape_text(parameter.help)) for parameter in parameters),
    )


def _typer_commands(name: str, command: Any) -> Iterator[Command]:
    """Yield a command and all visible commands below it. `name` is the full command, such as "fogctl job list"."""
    subcommands = {key: child for key, child in getattr(command, "commands", {}).items() if not child.hidden}
    is_program = " " not in name
    if not subcommands or is_program:  # a group of commands within a program has nothing of its own to show
        visible_params = [param for param in command.params if not param.hidden]
        arguments = [
            Parameter(param.metavar or param.name.upper(), param.help or "")
            for param in visible_params
            if param.param_type_name == "argument"
        ]
        options = [_describe_option(param) for param in visible_params if param.param_type_name == "option"]
        yield Command(name, f"{command.help or ''}\n\n{command.epilog or ''}", arguments, options)
    for subcommand_name in sorted(subcommands):
        yield from _typer_commands(f"{name} {subcommand_name}", subcommands[subcommand_name])


def _describe_option(option: Any) -> Parameter:
    value = "" if option.is_flag else f" {option.metavar or 'VALUE'}"
    help_text = option.help or ""
    notes = [
        help_text,
        "Required." if option.required else "",
        f"Environment: `{option.envvar}`." if option.envvar else "",
    ]
    if option.default and not option.required and "default" not in help_text.lower():
        notes.append(f"Default: `{getattr(option.default, 'value', option.default)}`.")
    return Parameter(", ".join([*option.opts, *option.secondary_opts]) + value, " ".join(notes))


def _argparse_commands(name: str, parser: argparse.ArgumentParser) -> Iterator[Command]:
    arguments = []
    options = []
    subcommands = {}
    for action in parser._actions:
        value = str(action.metavar or action.dest.upper())
        if isinstance(action, argparse._SubParsersAction):
            subcommands = action.choices
        elif not action.option_strings:
            arguments.append(Parameter(value, action.help or ""))
        elif action.dest != "help":
            usage = ", ".join(action.option_strings)
            if action.nargs != 0:
                usage += f" {value}"
            options.append(Parameter(usage, action.help or ""))
    yield Command(name, parser.description or "", arguments, options)
    for subcommand_name, subparser in subcommands.items():
        yield from _argparse_commands(f"{name} {subcommand_name}", subparser)

"""Builds typer's parser from the table of commands in app.py. A command's module is imported when it is looked up."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from copy import copy
from functools import cache
from importlib import import_module
from typing import Annotated, Any

import typer

from fog_common.cli.help_text import ProgramGroup
from fog_common.compat.version import version
from fogctl.app import COMMANDS, DESCRIPTION, EXIT_CODES, Command, overview


class _LazyCommands(Mapping[str, Any]):
    """The parser of each command by its name."""

    def __init__(self) -> None:
        self._built: dict[str, Any] = {}

    def __getitem__(self, name: str) -> Any:
        if name not in self._built:
            self._built[name] = _parser_of(COMMANDS[name])
        return self._built[name]

    def __iter__(self) -> Iterator[str]:
        return iter(COMMANDS)

    def __len__(self) -> int:
        return len(COMMANDS)


class _Program(ProgramGroup):
    """The top level of fogctl, which lists its commands without importing them."""

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        self.commands = _LazyCommands()  # type: ignore[assignment]

    def list_commands(self, ctx: Any) -> list[str]:
        return list(COMMANDS)

    def format_help(self, ctx: Any, formatter: Any) -> None:
        formatter.write(overview())


def _find(target: str) -> tuple[Any, Any]:
    """Import `module:name` of fogctl.commands, and return the module and the object."""
    module_name, _, name = target.partition(":")
    module = import_module(f"fogctl.commands.{module_name}")
    return module, getattr(module, name)


def _parser_of(entry: Command) -> Any:
    from fogctl.session import command

    module, target = _find(entry.target)
    holder = typer.Typer()
    if isinstance(target, typer.Typer):
        group = copy(target)
        group.registered_commands = list(target.registered_commands)
        for subcommand in entry.more_subcommands:
            command(group)(_find(subcommand)[1])
        holder.add_typer(group, name=entry.name)
    else:
        command(holder, entry.name, connects=entry.connects, epilog=getattr(module, "EPILOG", None))(target)
    return typer.main.get_group(holder).commands[entry.name]


app = typer.Typer(
    name="fogctl",
    cls=_Program,
    help=DESCRIPTION,
    epilog=EXIT_CODES,
    no_args_is_help=True,
    pretty_exceptions_enable=False,
    context_settings={"help_option_names": ["-h", "--help"]},
)


def _print_version(requested: bool) -> None:
    if requested:
        typer.echo(f"fogctl {version()}")
        raise typer.Exit


@app.callback()
def _options(
    _: Annotated[
        bool, typer.Option("--version", callback=_print_version, is_eager=True, help="Show the version and exit.")
    ] = False,
) -> None:
    """Options before the command."""


@cache
def _program() -> Any:
    return typer.main.get_command(app)


def parse_and_run(arguments: list[str]) -> int:
    """Run one command and return its exit code, which is 2 for a usage error such as an unknown option."""
    if arguments and arguments[0] in ("methods", "models"):  # `fogctl models` stands for `fogctl models list`
        lacks_subcommand = len(arguments) == 1 or arguments[1].startswith("-")
        asks_for_help = len(arguments) > 1 and arguments[1] in ("-h", "--help")
        if lacks_subcommand and not asks_for_help:
            arguments.insert(1, "list")
    try:
        exit_code = _program()(arguments, prog_name="fogctl", standalone_mode=False)
    except typer.Abort:
        return 130  # interrupted, as by Ctrl-C
    except typer.Exit as exit_signal:
        return exit_signal.exit_code
    except Exception as error:
        format_message = getattr(error, "format_message", None)  # a usage error of typer's parser
        if format_message is None:
            raise
        from fogctl.show.output import Output

        message = format_message()
        if type(error).__name__ == "NoArgsIsHelpError":  # its message is the help
            typer.echo(message)
            message = "no command given"
        context = getattr(error, "ctx", None)
        command_path = context.command_path if context is not None else "fogctl"
        separator = " " if message.endswith("?") else "; "
        out = Output(json="--json" in arguments)
        out.error(UsageError(f"{message.rstrip('.')}{separator}see `{command_path} --help`"), 2)
        return 2
    return exit_code if isinstance(exit_code, int) else 0


class UsageError(Exception):
    """The command line itself is wrong."""

"""Builds typer's parser from the table of commands. A command's module is imported when it is looked up."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from difflib import get_close_matches
from functools import cache, partial
from importlib import import_module
from typing import Annotated, Any, Final

import typer
from typer.core import TyperCommand, TyperGroup
from typer.models import CommandInfo

from fog_common.cli.conversions import LightGroup
from fog_common.compat.version import version
from fogctl import help_pages
from fogctl.command_table import COMMANDS, DESCRIPTION, EXIT_CODES, Command, overview

_MEANT_BY: Final = {
    "delete": "rm",
    "deploy": "serve",
    "describe": "show",
    "download": "pull",
    "fit": "train",
    "info": "show",
    "ls": "list",
    "remove": "rm",
    "search": "docs",
    "show": "status",
    "status": "show",
    "upload": "push",
}
"""Words of other programs, and the command to suggest for each."""
MAX_SUGGESTIONS: Final = 4


class _Group(LightGroup):
    """A command with subcommands, such as `fogctl job`."""

    default_command = ""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        names_no_command = not args or (args[0].startswith("-") and args[0] not in ("-h", "--help"))
        if self.default_command and names_no_command and not ctx.resilient_parsing:
            args = [self.default_command, *args]
        return super().parse_args(ctx, args)

    def list_commands(self, ctx: Any) -> list[str]:
        return list(self.commands)

    def format_help(self, ctx: Any, formatter: Any) -> None:
        formatter.write(help_pages.group_help(self, ctx))

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        word = args[0]
        if word in self.commands or word.startswith("-") or ctx.resilient_parsing:
            return super().resolve_command(ctx, args)
        names = " or ".join(f"`{ctx.command_path} {name}`" for name in self._suggestions(word.lower()))
        advice = f"did you mean {names}?" if names else f"see `{ctx.command_path} --help`"
        from fog_common.cli.error_exit import UsageError

        raise UsageError(f"{ctx.command_path} has no command {word!r}; {advice}")

    def _suggestions(self, word: str) -> list[str]:
        names = list(self.commands)
        return [_MEANT_BY[word]] if _MEANT_BY.get(word) in names else _similar(word, names)


def _similar(word: str, names: list[str]) -> list[str]:
    """Return the name that is most like a word, or else those that begin with it."""
    begun_names = [name for name in names if word and name.startswith(word)]
    return get_close_matches(word, names, 1, cutoff=0.7) or begun_names[:MAX_SUGGESTIONS]


class _LazyCommands(Mapping[str, Any]):
    """Parsers by the name of their command. Each is built when it is first looked up."""

    def __init__(self, builders: Mapping[str, Callable[[], Any]]) -> None:
        self._builders = {name: cache(build) for name, build in builders.items()}

    def __getitem__(self, name: str) -> Any:
        return self._builders[name]()

    def __iter__(self) -> Iterator[str]:
        return iter(self._builders)

    def __len__(self) -> int:
        return len(self._builders)


class _Program(_Group):
    """The top level of fogctl, which lists and completes its commands without importing them."""

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        builders = {name: partial(_parser_of, entry) for name, entry in COMMANDS.items()}
        self.commands = _LazyCommands(builders)  # type: ignore[assignment]

    def format_help(self, ctx: Any, formatter: Any) -> None:
        formatter.write(overview())

    def shell_complete(self, ctx: Any, incomplete: str) -> list[Any]:
        outline = TyperGroup(
            commands=[TyperCommand(name, short_help=entry.summary) for name, entry in COMMANDS.items()],
            params=self.params,
        )
        ctx.command = outline
        return outline.shell_complete(ctx, incomplete)

    def _suggestions(self, word: str) -> list[str]:
        """Also suggest the groups that have the word as a subcommand, such as `job logs` for `logs`."""
        meant = _MEANT_BY.get(word, word.removesuffix("s"))
        if name := next((name for name in (word, meant) if name in COMMANDS), None):
            return [name]
        parsers: Mapping[str, Any] = self.commands
        subcommands = [
            f"{group} {name}"
            for group, entry in COMMANDS.items()
            if entry.target.endswith(":app")
            for name in dict.fromkeys((word, meant))
            if name in parsers[group].commands
        ]
        return subcommands[:MAX_SUGGESTIONS] or _similar(word, list(COMMANDS))


def _find(target: str) -> tuple[Any, Any]:
    """Import `module:name` of fogctl.commands, and return the module and the object."""
    module_name, _, name = target.partition(":")
    module = import_module(f"fogctl.commands.{module_name}")
    return module, getattr(module, name)


def _parser_of(entry: Command) -> Any:
    from fogctl.session import command

    module, target = _find(entry.target)
    if not isinstance(target, typer.Typer):
        holder = typer.Typer()
        command(holder, entry.name, connects=entry.connects, epilog=getattr(module, "EPILOG", None))(target)
        return _leaf_parser(holder.registered_commands[0])
    builders = {
        info.name or getattr(info.callback, "__name__", ""): partial(_leaf_parser, info)
        for info in target.registered_commands
    }
    for subcommand in entry.more_subcommands:
        name = subcommand.partition(":")[2]
        builders[name] = partial(_parser_of, Command(name, subcommand, summary=""))
    group = _Group(name=entry.name, help=target.info.help, no_args_is_help=True)
    group.commands = _LazyCommands(builders)  # type: ignore[assignment]
    group.default_command = entry.default
    return group


def _leaf_parser(info: CommandInfo) -> Any:
    holder = typer.Typer(add_completion=False)
    holder.registered_commands.append(info)
    return typer.main.get_command(holder)


def _print_version(requested: bool) -> None:
    if requested:
        typer.echo(f"fogctl {version()}")
        raise typer.Exit


def _options(
    _: Annotated[
        bool, typer.Option("--version", callback=_print_version, is_eager=True, help="Show the version and exit.")
    ] = False,
) -> None:
    """Options before the command."""


app = typer.Typer(
    name="fogctl",
    cls=_Program,
    callback=_options,
    help=DESCRIPTION,
    epilog=EXIT_CODES,
    no_args_is_help=True,
    pretty_exceptions_enable=False,
    context_settings={"help_option_names": ["-h", "--help"]},
)
_PROGRAM: Final = typer.main.get_command(app)


def parse_and_run(arguments: list[str]) -> int:
    if arguments[:1] == ["help"]:
        arguments = [*arguments[1:], "--help"]
    try:
        exit_code = _PROGRAM(arguments, prog_name="fogctl", standalone_mode=False)
    except typer.Abort:
        return 130  # interrupted, as by Ctrl-C
    except typer.Exit as exit_signal:
        return exit_signal.exit_code
    except Exception as error:
        from fog_common.cli.error_exit import usage_error
        from fogctl.show.output import Output

        if (mistake := usage_error(error, "fogctl")) is None:
            raise
        Output(json="--json" in arguments).error(mistake, 2)
        return 2
    return exit_code if isinstance(exit_code, int) else 0

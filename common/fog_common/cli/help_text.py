"""Adjusts the `--help` output of the programs that use typer."""

from __future__ import annotations

from typing import Any

from typer.core import TyperGroup

from fog_common.cli.conversions import skip_needless_conversions


class ProgramGroup(TyperGroup):
    """The top-level command group of a program, which hides the type of flags in `--help`.

    Newer versions of typer print `<bool>` after a flag, as if a value had to follow.
    """

    def get_params(self, ctx: Any) -> list[Any]:
        return skip_needless_conversions(super().get_params(ctx))

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        _hide_flag_types(self, ctx)
        return super().parse_args(ctx, args)

    def get_command(self, ctx: Any, cmd_name: str) -> Any:
        command = super().get_command(ctx, cmd_name)
        if command is not None:
            for subcommand in _all_commands(command):
                _hide_flag_types(subcommand, ctx)
        return command


def _all_commands(command: Any) -> list[Any]:
    commands = [command]
    for child in getattr(command, "commands", {}).values():
        commands += _all_commands(child)
    return commands


def _hide_flag_types(command: Any, context: Any) -> None:
    for parameter in command.get_params(context):  # `--help` is among them
        if getattr(parameter, "is_flag", False):
            parameter.metavar = ""

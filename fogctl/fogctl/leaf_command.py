"""The class of fogctl's commands that have no subcommands: their help, their completion and their values."""

from __future__ import annotations

from functools import partial
from typing import Any

from typer.core import TyperCommand

from fogctl import help_pages


class LeafCommand(TyperCommand):
    """A command without subcommands."""

    def get_params(self, ctx: Any) -> list[Any]:
        return skip_needless_conversions(super().get_params(ctx))

    def format_help(self, ctx: Any, formatter: Any) -> None:
        formatter.write(help_pages.command_help(self, ctx))

    def shell_complete(self, ctx: Any, incomplete: str) -> list[Any]:
        aliases = {name for option in self.params for name in {*option.opts} - {*help_pages.shown_names(option)}}
        return [item for item in super().shell_complete(ctx, incomplete) if item.value not in aliases]


def skip_needless_conversions(parameters: list[Any]) -> list[Any]:
    """Let the values pass that have their type already, such as defaults and names, and return the parameters.

    Newer versions of typer convert each value with pydantic, whose import takes a third of a short command's time.
    """
    for parameter in parameters:
        if hasattr(parameter, "type_descriptor"):
            parameter.process_value = partial(_process_value, parameter)
    return parameters


def _process_value(parameter: Any, ctx: Any, value: Any) -> Any:
    if value is None and (ctx.resilient_parsing or not parameter.required):
        value = () if parameter.multiple or parameter.nargs == -1 else None
    elif type(value) is not parameter.type_descriptor.annotation or (isinstance(value, str) and not value.isascii()):
        return type(parameter).process_value(parameter, ctx, value)
    return parameter.callback(ctx, parameter, value) if parameter.callback else value

"""Keeps typer from importing pydantic for values that need no conversion.

Newer versions of typer convert each value with pydantic. Its import takes a third of a short command's time, and 9 MB
that a service would hold for good.
"""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Any

from typer.core import TyperCommand, TyperGroup


class LightCommand(TyperCommand):
    """A command that converts only the values that need it."""

    def get_params(self, ctx: Any) -> list[Any]:
        return _skip_needless_conversions(super().get_params(ctx))


class LightGroup(TyperGroup):
    """A group that converts only the values that need it."""

    def get_params(self, ctx: Any) -> list[Any]:
        return _skip_needless_conversions(super().get_params(ctx))


def _skip_needless_conversions(parameters: list[Any]) -> list[Any]:
    """Let the values pass that have their type already, such as defaults and names, and return the parameters."""
    for parameter in parameters:
        if hasattr(parameter, "type_descriptor"):
            parameter.process_value = partial(_process_value, parameter)
        if getattr(parameter, "is_flag", False):
            parameter.metavar = ""  # typer's help would show `<bool>`, as if a value had to follow
    return parameters


def _is_plain_text(value: Any) -> bool:
    return isinstance(value, str) and value.isascii()


def _process_value(parameter: Any, ctx: Any, value: Any) -> Any:
    may_be_absent = value is None and (ctx.resilient_parsing or not parameter.required)
    annotation = parameter.type_descriptor.annotation
    if annotation is Path and _is_plain_text(value):
        value, has_type = Path(value), True
    elif annotation == list[str]:
        has_type = bool(value) and all(map(_is_plain_text, value))
    else:
        has_type = _is_plain_text(value) if annotation is str else type(value) is annotation
    if not (may_be_absent or has_type):
        return type(parameter).process_value(parameter, ctx, value)
    return parameter.callback(ctx, parameter, value) if parameter.callback else value

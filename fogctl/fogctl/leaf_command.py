"""The class of fogctl's commands that have no subcommands, which writes their help."""

from __future__ import annotations

from typing import Any

from fog_common.cli.conversions import LightCommand
from fogctl import help_pages


class LeafCommand(LightCommand):
    """A command without subcommands."""

    def format_help(self, ctx: Any, formatter: Any) -> None:
        formatter.write(help_pages.command_help(self, ctx))

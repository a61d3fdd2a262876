"""The class of fogctl's commands that have no subcommands: their help and their completion."""

from __future__ import annotations

from typing import Any

from fog_common.cli.conversions import LightCommand
from fogctl import help_pages


class LeafCommand(LightCommand):
    """A command without subcommands."""

    def format_help(self, ctx: Any, formatter: Any) -> None:
        formatter.write(help_pages.command_help(self, ctx))

    def shell_complete(self, ctx: Any, incomplete: str) -> list[Any]:
        aliases = {name for option in self.params for name in {*option.opts} - {*help_pages.shown_names(option)}}
        return [item for item in super().shell_complete(ctx, incomplete) if item.value not in aliases]

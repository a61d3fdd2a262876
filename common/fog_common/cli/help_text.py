"""Adjusts the `--help` output of fog-coordinator."""

from __future__ import annotations

from typing import Any

from fog_common.cli.conversions import LightGroup, skip_needless_conversions


class ProgramGroup(LightGroup):
    """A group whose commands all show their flags without a type."""

    def get_command(self, ctx: Any, cmd_name: str) -> Any:
        if command := super().get_command(ctx, cmd_name):
            skip_needless_conversions(command.get_params(ctx))
        return command

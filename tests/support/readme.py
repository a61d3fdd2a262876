"""The commands of the README's first job on real machines."""

from __future__ import annotations

from support.paths import ROOT


def typed_commands() -> list[tuple[str, str]]:
    """(machine, command) in the order of typing; a block for several machines is typed on one after the other."""
    section = (ROOT / "README.md").read_text(encoding="utf-8").partition("## Your first job on real machines")[2]
    commands = []
    for block in section.split("```")[1].strip().split("\n\n"):
        head, *lines = block.splitlines()
        commands += [(machine, line.partition("#")[0].strip()) for machine in head.removeprefix("# on ").split(", ") for line in lines]
    return commands

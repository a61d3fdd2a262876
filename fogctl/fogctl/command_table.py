"""The form of fogctl's table of commands, which app.py fills in, and the text of `fogctl --help`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

DESCRIPTION: Final = "Train and serve models on edge machines over MQTT."
EXIT_CODES: Final = (
    "Exit codes: 0 ok, 1 failed, 2 bad input, 3 broker or coordinator not reachable, 4 refused, 5 timed out."
)
_OPTIONS: Final = """Options:
  --install-completion  Let the Tab key complete commands and names.
  --show-completion     Print the script that does so.
  --version             Show the version and exit.
  -h, --help            Show this help. Each command has its own."""


class Command(NamedTuple):
    """A verb of fogctl."""

    name: str
    target: str
    """`module:name` in fogctl.commands: a function, or a typer.Typer with subcommands. A function's help ends with the
    module's `EPILOG`, if there is one."""
    summary: str
    """Its line in `fogctl --help`, of at most 63 characters."""
    connects: bool = True
    """Whether a function gets the options for connecting to the coordinator."""
    more_subcommands: tuple[str, ...] = ()
    """Functions of other modules that belong to the group."""
    default: str = ""
    """The subcommand that runs if none is named."""


class CommandTable:
    """The commands under their headings."""

    def __init__(self, sections: Mapping[str, Sequence[Command]]) -> None:
        self._sections = sections
        self.commands = {command.name: command for section in sections.values() for command in section}

    def overview(self) -> str:
        """Return the text of `fogctl --help`."""
        width = max(map(len, self.commands))
        blocks = ["Usage: fogctl COMMAND [ARGS]...", DESCRIPTION]
        for heading, section in self._sections.items():
            lines = [f"  {command.name:{width}}  {command.summary}" for command in section]
            blocks.append("\n".join([f"{heading}:", *lines]))
        return "\n\n".join([*blocks, _OPTIONS, EXIT_CODES.replace(" 4 ", "\n4 ")])

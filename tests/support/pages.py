"""The Markdown pages, their code blocks, and the commands of the tutorial for real machines."""

from __future__ import annotations

import re
import textwrap
from pathlib import Path
from typing import Final, NamedTuple

from support.paths import ROOT

DOCS: Final = ROOT / "docs"
PAGES: Final = [ROOT / "README.md", ROOT / "CONTRIBUTING.md", ROOT / "CHANGELOG.md", *sorted(DOCS.rglob("*.md"))]


class Block(NamedTuple):
    language: str
    title: str
    text: str


def blocks(page: Path) -> list[Block]:
    found = re.findall(
        r'^ *```(\w*)(?: title="(.*?)")?\n(.*?)^ *```', page.read_text(encoding="utf-8"), re.DOTALL | re.MULTILINE
    )
    return [Block(language, title, textwrap.dedent(text)) for language, title, text in found]


def typed_commands() -> list[tuple[str, str]]:
    """(machine, command) in the order of typing; a block for several machines is typed on one after the other."""
    (text,) = (block.text for block in blocks(DOCS / "tutorials/real-machines.md") if block.text.startswith("# on "))
    commands = []
    for block in text.strip().split("\n\n"):
        head, *lines = block.splitlines()
        commands += [
            (machine, line.partition("#")[0].strip())
            for machine in head.removeprefix("# on ").split(", ")
            for line in lines
        ]
    return commands

"""Reads the project's Markdown pages and their code blocks, for tests that the documentation works as written."""

from __future__ import annotations

import re
import textwrap
from pathlib import Path
from typing import Final, NamedTuple

from support.paths import ROOT

DOCS: Final = ROOT / "docs"
PAGES: Final = [ROOT / "README.md", ROOT / "CONTRIBUTING.md", ROOT / "CHANGELOG.md", *sorted(DOCS.rglob("*.md"))]


class Block(NamedTuple):
    """A fenced code block. Its `title`, such as a file name, is empty if it has none."""

    language: str
    title: str
    text: str


def blocks(page: Path) -> list[Block]:
    found = re.findall(
        r'^ *```(\w*)(?: title="(.*?)")?\n(.*?)^ *```', page.read_text(encoding="utf-8"), re.DOTALL | re.MULTILINE
    )
    return [Block(language, title, textwrap.dedent(text)) for language, title, text in found]


def typed_commands() -> list[tuple[str, str]]:
    """Return (machine, command) for each command of the tutorial on real machines, in the order of typing.

    Each paragraph of its code block starts with `# on MACHINE, …`, and is typed on each of these machines in turn.
    """
    (text,) = (block.text for block in blocks(DOCS / "tutorials/real-machines.md") if block.text.startswith("# on "))
    commands = []
    for block in text.strip().split("\n\n"):
        heading, *lines = block.splitlines()
        for machine in heading.removeprefix("# on ").split(", "):
            commands += [(machine, line.partition("#")[0].strip()) for line in lines]
    return commands

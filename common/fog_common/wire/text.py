"""Text of other nodes for people: no control character reaches a terminal, a log or a label of a metric, and no list grows with the fleet."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Iterable, Sequence
from typing import Final

LONGEST: Final = 2000
_SPACES: Final = str.maketrans("\n\r\t\v\f", "     ")
_HIDDEN: Final = frozenset({"Cc", "Cf", "Cs", "Co", "Cn", "Zl", "Zp"})
"""Categories of characters that move the cursor, change the order of letters, begin a line, or show nothing."""


def printable(text: str, longest: int = LONGEST) -> str:
    """One line of visible characters, cut behind `longest`; what is hidden becomes '�'."""
    if len(text) <= longest and text.isascii() and text.isprintable():
        return text
    cut = text if len(text) <= longest else text[: longest - 1] + "…"
    return "".join("�" if unicodedata.category(letter) in _HIDDEN else letter for letter in cut.translate(_SPACES))


def gist(text: str) -> str:
    """A worker's words without paths and numbers, by which one mistake reads differently on each node."""
    return re.sub(r"(?<![\w/])/[^\s,;:]+|(?<![\w.-])\d[\d.,]*", "#", text)


def listed(names: Sequence[str], most: int = 5) -> str:
    """'pi-1, pi-2 and 10 more'."""
    return ", ".join(names[:most]) + (f" and {len(names) - most} more" if len(names) > most else "")


def by_text(remarks: Iterable[tuple[str, str]], most: int = 3) -> list[str]:
    """Return 'pi-1, pi-2: TEXT' for each distinct text. remarks: (node, text)."""
    nodes: dict[str, list[str]] = {}
    for node, text in remarks:
        nodes.setdefault(text, []).append(node)
    return [f"{listed(names, most)}: {text}" for text, names in nodes.items()]

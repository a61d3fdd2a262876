"""Prepares untrusted text from other nodes for display.

No control character may reach a terminal, a log or a metric's label, and no printed list may grow with the number of
nodes.
"""

from __future__ import annotations

import re
import shlex
import unicodedata
from collections.abc import Iterable, Sequence
from typing import Final

from fog_common.grouping import grouped

MAX_TEXT_LENGTH: Final = 2000
_WHITESPACE_TO_SPACE: Final = str.maketrans("\n\r\t\v\f", "     ")
_UNPRINTABLE_CATEGORIES: Final = frozenset({"Cc", "Cf", "Cs", "Co", "Cn", "Zl", "Zp"})
"""The Unicode categories of characters that move the cursor, reorder text, begin a line, or are invisible."""


def printable(text: str, max_length: int = MAX_TEXT_LENGTH) -> str:
    """Return the text as one line of at most `max_length` characters, with '�' in place of unprintable ones."""
    if len(text) <= max_length and text.isascii() and text.isprintable():
        return text
    truncated = text if len(text) <= max_length else text[: max_length - 1] + "…"
    return "".join(
        "�" if unicodedata.category(character) in _UNPRINTABLE_CATEGORIES else character
        for character in truncated.translate(_WHITESPACE_TO_SPACE)
    )


def last_argument(name: str) -> str:
    """Quote a name for the end of a printed command, so that neither the shell nor the program takes it for more."""
    return ("-- " if name.startswith("-") else "") + shlex.quote(name)


def path_argument(path: object) -> str:
    """Quote a path for any place in a printed command."""
    return shlex.quote(f"./{path}" if str(path).startswith("-") else str(path))


def mask_paths_and_numbers(text: str) -> str:
    """Replace absolute paths and numbers by '#', so that an error message reads the same on every node.

    Digits that are part of a name, as in 'pi-1', are kept.
    """
    return re.sub(r"(?<![\w/])/[^\s,;:]+|(?<![\w.-])\d[\d.,]*", "#", text)


def format_count(count: float, noun: str) -> str:
    """Format a number of things, as in '1 node' or '3 nodes'. The noun's plural must end in a plain s."""
    return f"{count} {noun}{'' if count == 1 else 's'}"


def format_list(names: Sequence[str], max_names: int = 5) -> str:
    """Join names into a list of limited length, such as 'pi-1, pi-2 and 10 more'."""
    listed = ", ".join(names[:max_names])
    if len(names) > max_names:
        return f"{listed} and {len(names) - max_names} more"
    return listed


def group_nodes_by_text(node_texts: Iterable[tuple[str, str]], max_names: int = 3) -> list[str]:
    """Group (node, text) pairs by their text, and return a line such as 'pi-1, pi-2: TEXT' for each group."""
    nodes_by_text = grouped((text, node) for node, text in node_texts)
    return [f"{format_list(names, max_names)}: {text}" for text, names in nodes_by_text.items()]


def format_duration(seconds: float | None) -> str:
    """Format a measured time, as in '0.2 s', '1 min 15 s' or '3 days', and None as '-'. An int gets no decimal."""
    if seconds is None:
        return "-"
    if seconds < 60:
        return f"{round(seconds, 1)} s"
    if seconds >= 2 * 86_400:
        return duration_words(seconds)
    minutes, rest = divmod(round(seconds), 60)
    hours, minutes = divmod(minutes, 60)
    return f"{hours} h {minutes} min" if hours else f"{minutes} min {rest} s"


def duration_words(seconds: float) -> str:
    """Say a length of time roughly, as in '24 seconds' or '1.5 days'."""
    units = ((86_400, "day"), (3600, "hour"), (60, "minute"))
    unit_s, unit = next((each for each in units if seconds >= 0.97 * each[0]), (1, "second"))
    count = round(seconds / unit_s, 0 if seconds >= 10 * unit_s else 1)
    return f"{count:g} {unit}{'' if count == 1 else 's'}"


def without_numbers(text: str) -> str:
    """Return what stays the same while a reason counts the seconds of a silence."""
    return re.sub(r"[\d.]+", "", text)

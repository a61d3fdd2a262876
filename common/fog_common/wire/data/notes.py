"""Prepares the notes on how a node has read its data for their way to the user. This module does no I/O.

A note is a sentence about something that the reader inferred, left out or found suspicious. It usually begins with a
file and ends in a remedy.
"""

from __future__ import annotations

import re
from functools import lru_cache
from typing import Final

from fog_common.disclosure import Problem, mask_quoted
from fog_common.wire.text import printable

MAX_NOTES: Final = 20
"""The most notes of one node in one job."""
MAX_NOTE_CHARS: Final = 900
"""With the advice to look it up, a note must fit into the sealed details of an error."""
NOTE_PREFIX: Final = "note: "
"""Marks a note among the errors that a node has withheld."""

_WORD: Final = re.compile(r"[\w/.+-]+(?:[,:]\d[\w/.+-]*)*")
_VALUE: Final = re.compile(r"[+-]?\.?\d(?!.*/|.*\.[A-Za-z]{2})")
"""Matches the start of a word that is a number or a time, and not a file's name."""
_BEFORE_POSITION: Final = re.compile(r"\b(?:lines?|rows?|column|x|a row every|a period of) \Z")
"""The period of a series is no secret, since the node reports it with the model's inputs."""
_AFTER_COUNT: Final = re.compile(
    r" ?%| x \d| of (?:the |its )?\d| (?:training |test |other |empty |blank )?"
    r"(?:(?:row|line|file|column|field|image|text|token|window|reading|gap|group|size|bit|note)s?|classes|series|more)\b"
)
_LOCATION: Final = re.compile(r"\A(?:…|[^\s:]*[/.])[^;]*?: ")
"""Matches the file or folder with which a note begins. Its name may contain spaces."""
_VARYING: Final = re.compile(
    r"(?P<list>\[[^\]]*\])"
    r"|(?<![^\s(])/[^\s(),;]+"  # an absolute path
    r"|(?<![^\s(])[^\s(),;]+\.(?i:[ct]sv|txt|dat|log|jsonl?|xlsx|parquet|gz|np[yz]|png|jpe?g|bmp|tiff?|webp|wav)\b"
    r"|(?<![\w.-])-?\d(?:[\d.,:eT+-]*\d)?Z?"  # a number or a time
)
"""Matches the files and numbers in a note, and the lists for the job file, whose numbers must stay."""
_LIST_OF_VARYING: Final = re.compile(r"#(?:,? #| and # more| and #)+")
_PLURAL: Final = re.compile(r"(# \w+?)s\b")


def with_unsealed_form(note: str) -> Problem:
    """Return a note, shortened if necessary, with the form that may travel unsealed.

    That form lacks quoted text and all numbers but counts and positions. A note that is a Problem has declared its own.
    """
    unsealed = note.unsealed if isinstance(note, Problem) else _WORD.sub(_mask_value, mask_quoted(note))
    return Problem(shorten(note), unsealed=shorten(unsealed))


def shorten(note: str) -> str:
    """Make a note printable. One that is too long loses its middle, because its remedy is at the end."""
    if len(note) > MAX_NOTE_CHARS:
        half = (MAX_NOTE_CHARS - 3) // 2
        note = f"{note[:half]} … {note[-half:]}"
    return printable(str(note))


@lru_cache(maxsize=1024)
def gist_of(note: str) -> str:
    """Return what stays of a note without its files and numbers, which is the same on all nodes that make it.

    A list for the job file stays, because a node that needs other values there makes another note.
    """
    text = _VARYING.sub(lambda match: match["list"] or "#", _LOCATION.sub("", note))
    text = _LIST_OF_VARYING.sub("#", text)
    return _PLURAL.sub(r"\1", text).replace(" are ", " is ")


def _mask_value(word: re.Match[str]) -> str:
    is_position = _BEFORE_POSITION.search(word.string, 0, word.start())
    is_count = _AFTER_COUNT.match(word.string, word.end())
    return "…" if _VALUE.match(word[0]) and not (is_position or is_count) else word[0]

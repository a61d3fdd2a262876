"""Searches the manual for `fogctl docs WORDS`. SQLite ranks the sections, and the best sections rank the pages."""

from __future__ import annotations

import re
import sqlite3
from bisect import insort
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import closing
from difflib import get_close_matches
from textwrap import shorten
from typing import Final

from msgspec import Struct

MAX_PAGES: Final = 6
CONTEXT_CHARS: Final = 72
FOLDER_WEIGHTS: Final = {"design": 0.5, "results": 0.6, "reference": 0.7, "methods": 0.9}
"""Pages that say how to do something come before those with the background."""
_FILLER_WORDS: Final = frozenset(
    re.findall(r"\w+", "a an and are can do does for how i in is it my of on or the to what when where why with")
)
_MARK: Final = "\x01"
"""Stands before and after each word that matches."""
_RANKED_SECTIONS: Final = f"""
    SELECT rowid, page, title, heading, highlight(sections, 3, '{_MARK}', '{_MARK}'),
        -weight * (bm25(sections, 0, 0, 1, 1) + 0.8 * bm25(sections, 0, 0, 2, 0) + 0.7 * bm25(sections, 2, 2, 0, 0))
    FROM sections(?)
"""
"""A word counts once in the section, again in its heading, and again in the name or title of its page."""


class SectionMatch(Struct, frozen=True):
    heading: str
    line: str
    """The part of the section's text that has most of the words."""


class PageMatch(Struct, frozen=True):
    page: str
    title: str
    sections: tuple[SectionMatch, ...]


def search(query: str, texts: Mapping[str, str]) -> list[PageMatch]:
    """Return the best pages for the words of the query, given each page's Markdown by its name.

    The form of a word does not matter, and one that the manual lacks stands for a word that is spelt almost alike.
    """
    sections = [section for page, text in texts.items() for section in _sections(page, text)]
    words = _words(query)
    with closing(sqlite3.connect(":memory:")) as index:
        index.execute(
            "CREATE VIRTUAL TABLE sections USING fts5(page, title, heading, text, weight UNINDEXED, tokenize=porter)"
        )
        index.executemany("INSERT INTO sections VALUES (?, ?, ?, ?, ?)", sections)
        terms = [" ".join(words)]  # a section counts more if it has the words in a row
        word_counts: Counter[int] = Counter()
        for word in [word for word in words if word not in _FILLER_WORDS] or words:
            spellings = [word, word.replace("iz", "is")]
            if not _rows_with(index, spellings):
                spellings += get_close_matches(word, {*_words(" ".join(texts.values()))}, 1, cutoff=0.8)
            word_counts.update(_rows_with(index, spellings))
            terms += spellings
        rows = index.execute(_RANKED_SECTIONS, [_any_of(terms)]).fetchall()
    found: dict[tuple[str, str], list[tuple[float, str, str]]] = {}
    for row, page, title, heading, text, score in rows:
        insort(
            found.setdefault((page, title), []), (score * word_counts[row], heading, text), key=lambda each: -each[0]
        )
    ranked = sorted(found.items(), key=lambda item: -item[1][0][0] - sum(score for score, *_ in item[1][1:2]) / 5)
    return [
        PageMatch(
            *names,
            tuple(
                SectionMatch(heading, _context(text)) for score, heading, text in best[:2] if score >= best[0][0] / 2
            ),
        )
        for names, best in ranked[:MAX_PAGES]
    ]


def _rows_with(index: sqlite3.Connection, terms: list[str]) -> list[int]:
    return [row for (row,) in index.execute("SELECT rowid FROM sections(?)", [_any_of(terms)])]


def _any_of(terms: list[str]) -> str:
    return " OR ".join(f'"{term}"' for term in dict.fromkeys(terms))


def _words(text: str) -> list[str]:
    return re.findall(r"[^\W_]+", text.casefold())


def _sections(page: str, text: str) -> Iterator[tuple[str, str, str, str, float]]:
    """Yield a row of the index for each heading, without the marks of Markdown and the targets of links."""
    parts: list[tuple[str, list[str]]] = []
    is_code = False
    for line in text.splitlines():
        if line.lstrip().startswith("```"):
            is_code = not is_code
            continue
        plain = line if is_code else re.sub(r"!?\[([^]]*)\]\([^)]*\)", r"\1", line).replace("`", "").replace("**", "")
        if line.startswith("#") and not is_code:
            parts.append((plain.lstrip("# "), []))
        elif parts and _words(plain):
            parts[-1][1].append(" ".join(plain.strip(" |").split()))
    for heading, lines in parts:
        yield page, parts[0][0], heading, "\n".join(lines), FOLDER_WEIGHTS.get(page.partition("/")[0], 1.0)


def _context(text: str) -> str:
    """Return the stretch of a line that holds most of the marked words. It begins with the line, or two words before one."""
    stretches = [""]
    for words in map(str.split, text.splitlines()):
        starts = [0, *(index - 2 for index, word in enumerate(words) if _MARK in word and index > 2)]
        stretches += (
            shorten(("… " if start else "") + " ".join(words[start:]), CONTEXT_CHARS, placeholder=" …")
            for start in starts
        )
    best = max(stretches, key=lambda stretch: (len({*stretch.casefold().split(_MARK)[1::2]}), len(stretch)))
    return best.replace(_MARK, "")

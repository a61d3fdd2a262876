"""Searches the manual for `fogctl docs WORDS`. It ranks the sections by BM25, and the pages by their best sections."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator, Mapping
from difflib import get_close_matches
from functools import cache
from math import log
from typing import Final, NamedTuple

from msgspec import Struct

MAX_PAGES: Final = 6
MAX_SECTIONS_PER_PAGE: Final = 2
CONTEXT_CHARS: Final = 72
HEADING_WEIGHT: Final = 1.5
TITLE_WEIGHT: Final = 1.0
"""What a word adds if it is in a section's heading, or in its page's name or title. In the text it adds up to 2.2."""
PHRASE_WEIGHT: Final = 1.5
"""How much more a section counts if it has the words in a row."""
FOLDER_WEIGHTS: Final = {"design": 0.5, "results": 0.6, "reference": 0.7, "methods": 0.9}
"""Pages that say how to do something come before those with the background."""
_FILLER_WORDS: Final = frozenset(
    re.findall(r"\w+", "a an and are can do does for how i in is it my of on or the to what when where why with")
)


class SectionMatch(Struct, frozen=True):
    heading: str
    line: str
    """The part of the section's text that has most of the words."""


class PageMatch(Struct, frozen=True):
    page: str
    title: str
    sections: tuple[SectionMatch, ...]


class _Section(NamedTuple):
    page: str
    title: str
    heading: str
    lines: list[str]
    counts: Counter[str]
    text: str
    """The stems of its words, with a space before and after each."""


def search(query: str, texts: Mapping[str, str]) -> list[PageMatch]:
    """Return the best pages for the words of the query, given each page's Markdown by its name.

    The form of a word does not matter, and one that the manual lacks stands for a word that is spelt almost alike.
    """
    sections = [section for page, text in texts.items() for section in _sections(page, text)]
    section_counts = Counter(stem for section in sections for stem in section.counts)
    words = _words(query)
    telling_words = [word for word in words if word not in _FILLER_WORDS] or words
    stems = {stem for word in telling_words for stem in _known_stems(_stem(word), section_counts)}
    if not stems:
        return []
    rarities = {stem: log(1 + len(sections) / section_counts[stem]) for stem in sorted(stems)}
    mean_length = sum(section.counts.total() for section in sections) / len(sections)
    phrase = f" {' '.join(map(_stem, words))} "
    scored_by_page: dict[str, list[tuple[float, _Section]]] = {}
    for section in sections:
        if stems & section.counts.keys():
            score = _score(section, rarities, mean_length) * (PHRASE_WEIGHT if phrase in section.text else 1.0)
            scored_by_page.setdefault(section.page, []).append((score, section))
    best_by_page = [
        sorted(scored, key=lambda entry: -entry[0])[:MAX_SECTIONS_PER_PAGE] for scored in scored_by_page.values()
    ]
    best_by_page.sort(key=lambda best: -best[0][0] - sum(score for score, _ in best[1:]) / 5)
    return [_page_match(best, rarities) for best in best_by_page[:MAX_PAGES]]


def _page_match(best: list[tuple[float, _Section]], rarities: Mapping[str, float]) -> PageMatch:
    """Describe a page by its best section, and by those that are at least half as good."""
    best_score, first = best[0]
    sections = [section for score, section in best if score >= best_score / 2]
    matches = tuple(SectionMatch(section.heading, _context(section, rarities)) for section in sections)
    return PageMatch(first.page, first.title, matches)


def _words(text: str) -> list[str]:
    return re.findall(r"[^\W_]+", text.casefold())


@cache
def _stem(word: str) -> str:
    """Cut off the English endings, so that `labelling`, `labels` and `label` are one word."""
    stem = re.sub(r"(?<=\w{3})(?:ies|ied|ing|ment|ed|(?<!s)s|y)$", "", word).replace("iz", "is")
    return re.sub(r"(?<=\w\w)(\w)\1$", r"\1", re.sub(r"(?<=\w{3})e$", "", stem))


def _known_stems(stem: str, known: Counter[str]) -> list[str]:
    return [stem] if stem in known else get_close_matches(stem, known, 1, cutoff=0.8)


def _sections(page: str, text: str) -> Iterator[_Section]:
    """Split a page at its headings, and leave out the marks of Markdown and the targets of links."""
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
        stems = [*map(_stem, _words(" ".join([heading, *lines])))]
        yield _Section(page, parts[0][0], heading, lines, Counter(stems), f" {' '.join(stems)} ")


def _score(section: _Section, rarities: Mapping[str, float], mean_length: float) -> float:
    folder, _, name = section.page.rpartition("/")
    heading_stems = {*map(_stem, _words(section.heading))}
    title_stems = {*map(_stem, _words(f"{name} {section.title}"))}
    damping = 1.2 * (0.25 + 0.75 * section.counts.total() / mean_length)
    score = 0.0
    for stem, rarity in rarities.items():
        in_text = 2.2 * section.counts[stem] / (section.counts[stem] + damping)
        score += rarity * (in_text + HEADING_WEIGHT * (stem in heading_stems) + TITLE_WEIGHT * (stem in title_stems))
    found_share = sum(stem in section.counts or stem in title_stems for stem in rarities) / len(rarities)
    return score * found_share * FOLDER_WEIGHTS.get(folder, 1.0)


def _context(section: _Section, rarities: Mapping[str, float]) -> str:
    """Return the stretch of a line that holds the rarest of the words, cut between words."""
    best_weight, best = -1.0, ""
    for line in section.lines:
        words = line.split()
        for start in range(len(words)):
            if start and not any(_stem(word) in rarities for word in _words(" ".join(words[start + 2 : start + 3]))):
                continue  # a stretch begins with the line, or two words before a match
            stretch = _shorten(("… " if start else "") + " ".join(words[start:]))
            weight = sum(rarities.get(stem, 0.0) for stem in sorted({*map(_stem, _words(stretch))}))
            if weight > best_weight:
                best_weight, best = weight, stretch
    return best


def _shorten(text: str) -> str:
    if len(text) <= CONTEXT_CHARS:
        return text
    start = text[: CONTEXT_CHARS - 2]
    return f"{start.rpartition(' ')[0].rstrip('…') or start} …"

"""Match the words (categorical values) of a request to a model's vocabulary, if a client has made numbers of them.

pandas and spreadsheets read the code `007` as a number, and pass it on as `7` or `7.0`. This module does no I/O.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from decimal import Decimal
from typing import Final

_NUMBER: Final = re.compile(r"[+-]?([0-9]+[.,]?[0-9]*|[.,][0-9]+)([eE][+-]?[0-9]{1,3})?")
_PRINTED_NUMBER: Final = re.compile(r"-?(0|[1-9][0-9]*)([.,]0+|[.,][0-9]*[1-9]|([.,][0-9]+)?[eE][+-][0-9]{2,3})?")
"""A number as programs print it. Any other spelling, such as `07` or `1.10`, was meant as a text."""
MAX_NUMBER_CHARS: Final = 128


class KnownWords:
    """The vocabulary of one column."""

    def __init__(self, words: Iterable[str]) -> None:
        self._words = frozenset(words)
        self._words_by_value: dict[Decimal, list[str]] = {}
        for word in self._words:
            if _NUMBER.fullmatch(word):
                self._words_by_value.setdefault(_value_of(word), []).append(word)

    def __contains__(self, word: str) -> bool:
        return word in self._words

    @property
    def has_numbers(self) -> bool:
        """Whether any known word can be read as a number."""
        return bool(self._words_by_value)

    def spelling(self, word: str) -> str:
        """Return the only known word that has this number's value, or else `word` itself."""
        if word in self._words:
            return word
        candidates = self._words_with_value_of(word)
        return candidates[0] if len(candidates) == 1 else word

    def is_ambiguous(self, word: str) -> bool:
        """Whether several known words have this number's value, as `7` and `007` do."""
        return len(self._words_with_value_of(word)) > 1

    def _words_with_value_of(self, word: str) -> list[str]:
        if not self._words_by_value or len(word) > MAX_NUMBER_CHARS or not _PRINTED_NUMBER.fullmatch(word):
            return []
        return self._words_by_value.get(_value_of(word), [])


def _value_of(number: str) -> Decimal:
    """Return the exact value. As floats, two long serial numbers could be equal."""
    return Decimal(number.replace(",", "."))

"""Turn texts into rows of token ids, with the package `tokenizers` alone. Training and serving both use this.

An error message must not quote a private text.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Any, Final
from unicodedata import normalize

import numpy as np

from fog_common.disclosure import public
from fog_common.wire.data.media import PADDING_TOKEN
from fog_learning.data.errors import DataError

CHARACTERS_PER_TOKEN: Final = 64
"""To bound the work, a text with more characters than this per allowed token is divided without being tokenised."""


class TextTokenizer:
    """Turns texts into padded rows of `max_tokens` token ids. `definition` is the content of a `tokenizer.json`.

    Raises:
        DataError: The definition is malformed, or the package `tokenizers` is not installed.
    """

    def __init__(self, definition: str, max_tokens: int) -> None:
        try:
            import tokenizers
        except ImportError:
            raise DataError(public("text models need the package tokenizers; pip install 'foglearn[text]'")) from None
        try:
            tokenizer: Any = tokenizers.Tokenizer.from_str(definition)
            if hasattr(tokenizer, "compile"):  # from tokenizers 1.0 on, only the compiled form encodes
                tokenizer.padding = None
                tokenizer.truncation = tokenizers.Truncation(max_tokens + 1)  # one more shows that a text is too long
                tokenizer = tokenizer.compile()
            else:
                tokenizer.no_padding()
                tokenizer.enable_truncation(max_tokens + 1)
        except Exception as error:  # the library raises nothing narrower
            raise DataError(
                f"the model's tokenizer cannot be read: {str(error)[:200]}", "the model's tokenizer cannot be read"
            ) from None
        self._tokenizer = tokenizer
        self.max_tokens = max_tokens

    def __call__(self, text: str, max_pieces: int | None = None) -> np.ndarray[Any, Any]:
        """Return int32 ids of shape (pieces, max_tokens). The text is stripped and normalised, like a table's cells."""
        pieces = [*islice(self._pieces(normalize("NFC", text)), max_pieces)]
        return np.array([ids + [PADDING_TOKEN] * (self.max_tokens - len(ids)) for ids in pieces], np.int32)

    def _pieces(self, text: str) -> Iterator[list[int]]:
        """Halve a text, between words if it can, until each piece fits."""
        text = text.strip()
        if len(text) <= CHARACTERS_PER_TOKEN * self.max_tokens:
            try:
                ids = list(self._tokenizer.encode(text).ids)
            except Exception:  # its message may quote the text
                raise DataError(
                    public("the model's tokenizer fails on a text; check that it is valid Unicode")
                ) from None
            if len(ids) <= self.max_tokens or len(text) < 2:
                yield ids[: self.max_tokens]
                return
        space = text.rfind(" ", len(text) // 4, len(text) // 2 + 1)
        middle = space if space > 0 else len(text) // 2
        yield from self._pieces(text[:middle])
        yield from self._pieces(text[middle:])

    def rows(self, texts: Iterable[str], max_pieces: int | None = None) -> tuple[np.ndarray[Any, Any], list[int]]:
        """Return the pieces of all texts in one array, and how many each text has."""
        pieces = [self(text, max_pieces) for text in texts]
        return np.concatenate([np.empty((0, self.max_tokens), np.int32), *pieces]), [*map(len, pieces)]

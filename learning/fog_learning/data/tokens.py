"""Turn texts into rows of token ids, with the package `tokenizers` alone. Training and serving both use this.

An error message must not quote a private text. `public` marks a message as safe to send off the node, and the second
argument of a `DataError` is such a message too.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final
from unicodedata import normalize

import numpy as np

from fog_common.disclosure import public
from fog_common.wire.data.media import PADDING_TOKEN
from fog_learning.data.errors import DataError

CHARACTERS_PER_TOKEN: Final = 64
"""To bound the work, a text is truncated to this many characters per allowed token before it is tokenised."""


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
                tokenizer.truncation = tokenizers.Truncation(max_tokens)
                tokenizer = tokenizer.compile()
            else:
                tokenizer.no_padding()
                tokenizer.enable_truncation(max_tokens)
        except Exception as error:  # the library raises nothing narrower
            raise DataError(
                f"the model's tokenizer cannot be read: {str(error)[:200]}", "the model's tokenizer cannot be read"
            ) from None
        self._tokenizer = tokenizer
        self.max_tokens = max_tokens

    def __call__(self, texts: Sequence[str]) -> np.ndarray[Any, Any]:
        """Return int32 ids of shape (texts, max_tokens). Texts are stripped and normalised, like a table's cells."""
        rows = np.full((len(texts), self.max_tokens), PADDING_TOKEN, np.int32)
        for row, text in zip(rows, texts, strict=True):
            try:
                clean_text = normalize("NFC", text.strip()[: CHARACTERS_PER_TOKEN * self.max_tokens])
                ids = self._tokenizer.encode(clean_text).ids[: self.max_tokens]
            except Exception:  # its message may quote the text
                raise DataError(
                    public("the model's tokenizer fails on a text; check that it is valid Unicode")
                ) from None
            row[: len(ids)] = ids
        return rows

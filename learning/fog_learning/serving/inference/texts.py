"""The data of a tensor of the datatype BYTES: for each string its length in four bytes, little endian, and then its UTF-8. Pure."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

LENGTH_BYTES: Final = 4
MOST_TEXTS: Final = 100_000
"""Of one input. Each becomes an object, and is checked on the thread of the state machines."""


def packed_texts(texts: Iterable[str]) -> bytes:
    """UnicodeError for a lone surrogate."""
    return b"".join(len(text).to_bytes(LENGTH_BYTES, "little") + text for text in map(str.encode, texts))


def unpacked_texts(data: bytes, count: int) -> list[str]:
    """ValueError, without a value in it, unless the data is exactly `count` strings."""
    texts: list[str] = []
    end = 0
    while len(texts) < count and (start := end + LENGTH_BYTES) <= len(data):
        end = start + int.from_bytes(data[end:start], "little")
        try:
            texts.append(data[start:end].decode() if end <= len(data) else "")
        except UnicodeError:
            raise ValueError("has a string that is not UTF-8") from None
    if (len(texts), end) != (count, len(data)):
        raise ValueError(f"does not hold {count} strings, each behind its length in {LENGTH_BYTES} bytes")
    return texts

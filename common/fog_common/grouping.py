"""Groups values by a key, and bounds the size of a dict."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TypeVar

Key = TypeVar("Key")
Value = TypeVar("Value")


def grouped(pairs: Iterable[tuple[Key, Value]]) -> dict[Key, list[Value]]:
    """Return the values of each key. Keys and values stay in the order of their arrival."""
    groups: dict[Key, list[Value]] = {}
    for key, value in pairs:
        groups.setdefault(key, []).append(value)
    return groups


def drop_oldest(entries: dict[Key, Value], *, keep: int) -> None:
    """Delete the entries that were inserted first, until at most `keep` are left."""
    while len(entries) > keep:
        del entries[next(iter(entries))]

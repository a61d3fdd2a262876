"""The log of a task: numbered entries on its node's disk, outside its Saves (ADR 50)."""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol


class TaskLog(Protocol):
    """For the ops of one task on one node. It is never copied, and no Rewind changes it; it goes with the job's other files."""

    def entry_numbers(self) -> list[int]:
        """Of all entries, ascending."""
        ...

    def read(self, number: int) -> bytes | None:
        """None if the entry is missing or damaged."""
        ...

    def append(self, number: int, content: bytes | bytearray | memoryview) -> bool:
        """Drop the entries from `number` (0 or more) on, then add this one durably. False if the disk refuses."""
        ...

    def trim(self, first: int) -> None:
        """Drop the entries below `first`."""
        ...

    def erase(self, first: int) -> None:
        """As `trim`, for entries with secrets: their files are not kept for reuse."""
        ...


class MemoryLog:
    """A TaskLog in memory. full: whether it refuses entries now."""

    def __init__(self, is_full: Callable[[], bool] = lambda: False) -> None:
        self._entries: dict[int, bytes] = {}
        self._is_full = is_full

    def entry_numbers(self) -> list[int]:
        return list(self._entries)

    def read(self, number: int) -> bytes | None:
        return self._entries.get(number)

    def append(self, number: int, content: bytes | bytearray | memoryview) -> bool:
        while self._entries and next(reversed(self._entries)) >= number:
            self._entries.popitem()
        if self._is_full():
            return False
        self._entries[number] = bytes(content)
        return True

    def trim(self, first: int) -> None:
        self._entries = {number: content for number, content in self._entries.items() if number >= first}

    def erase(self, first: int) -> None:
        self.trim(first)

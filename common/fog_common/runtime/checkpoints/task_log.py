"""Numbered entries that a job's task keeps on its node's disk apart from checkpoints (ADR 50).

This is storage for binary data that must survive a crash, and not a log of text for people.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol


class TaskLog(Protocol):
    """Durable storage for the ops of one task on one node.

    The log is never replicated, and does not change when the task rolls back to an older checkpoint. It is deleted with
    the job's other files.
    """

    def entry_numbers(self) -> list[int]:
        """Return the numbers of all entries in ascending order."""
        ...

    def read(self, number: int) -> bytes | None:
        """Return an entry, or None if it is missing or damaged."""
        ...

    def append(self, number: int, content: bytes | bytearray | memoryview) -> bool:
        """Drop the entries from `number` (0 or more) on, then add this one durably.

        Return False if the disk refuses the write.
        """
        ...

    def trim(self, first: int) -> None:
        """Drop the entries below `first`. On disk, their files may be kept to be overwritten by later entries."""
        ...

    def erase(self, first: int) -> None:
        """Drop the entries below `first`, and delete their files for good. This is for entries with secrets."""
        ...


class MemoryLog:
    """A `TaskLog` in memory. It refuses new entries while `is_full` returns True."""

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

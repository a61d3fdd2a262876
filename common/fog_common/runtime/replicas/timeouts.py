"""How long a host waits for what another node owes one of its tasks: an answer to a Fetch, the receipt of a copy. Pure.

Whoever gives or takes less than MIN_PROGRESS_BYTES in TIMEOUT_S, and does not finish, is waited for no longer. Time without a connection does not count.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final

TIMEOUT_S: Final = 60.0
"""Longer than the coordinator takes to replace a node that is gone."""
MIN_PROGRESS_BYTES: Final = 16_000
"""Two of the smallest chunks, so that a thin link that several transfers share is still waited for."""


class ProgressTimeouts:
    def __init__(self, progress: Callable[[str, str], int]) -> None:
        """progress: (task, node) -> bytes given or taken so far."""
        self._progress = progress
        self._waits: dict[str, tuple[str, float, int]] = {}
        """task -> (node, since when it is waited for, its progress then)"""
        self._online = True

    def start(self, now: float, task: str, node: str) -> None:
        """The task waits for the node. It may have done so before: nothing that others bring about makes the wait longer."""
        if task not in self._waits or self._waits[task][0] != node:
            self._waits[task] = node, now, self._progress(task, node)

    def end(self, task: str) -> None:
        self._waits.pop(task, None)

    def connected(self, now: float) -> None:
        self._online = True
        self._waits = {task: (node, now, self._progress(task, node)) for task, (node, _, _) in self._waits.items()}

    def disconnected(self) -> None:
        self._online = False

    def next_timer(self) -> float:
        return (
            min((since for _, since, _ in self._waits.values())) + TIMEOUT_S
            if self._waits and self._online
            else math.inf
        )

    def take_expired(self, now: float) -> list[tuple[str, str]]:
        """(task, node) of all that are waited for no longer."""
        if now < self.next_timer():
            return []
        due = [
            (task, node, bytes_before)
            for task, (node, since, bytes_before) in self._waits.items()
            if since + TIMEOUT_S <= now
        ]
        expired = []
        for task, node, bytes_before in due:
            del self._waits[task]
            if self._progress(task, node) < bytes_before + MIN_PROGRESS_BYTES:
                expired.append((task, node))
            else:
                self.start(now, task, node)
        return expired

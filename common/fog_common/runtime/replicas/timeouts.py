"""How long a host waits for what another node owes one of its tasks: an answer to a Fetch, the receipt of a copy. Pure.

Whoever gives or takes less than LEAST_BYTES in PATIENCE_S, and does not finish, is waited for no longer. Time without a connection does not count.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final

PATIENCE_S: Final = 60.0
"""Longer than the coordinator takes to replace a node that is gone."""
LEAST_BYTES: Final = 16_000
"""Two of the smallest chunks, so that a thin link that several transfers share is still waited for."""


class Timeouts:
    def __init__(self, progress: Callable[[str, str], int]) -> None:
        """progress: (task, node) -> bytes given or taken so far."""
        self._progress = progress
        self._owed: dict[str, tuple[str, float, int]] = {}
        """task -> (node, since when it is waited for, its progress then)"""
        self._online = True

    def wait(self, now: float, task: str, node: str) -> None:
        """The task waits for the node. It may have done so before: nothing that others bring about makes the wait longer."""
        if task not in self._owed or self._owed[task][0] != node:
            self._owed[task] = node, now, self._progress(task, node)

    def end(self, task: str) -> None:
        self._owed.pop(task, None)

    def connected(self, now: float) -> None:
        self._online = True
        self._owed = {task: (node, now, self._progress(task, node)) for task, (node, _, _) in self._owed.items()}

    def disconnected(self) -> None:
        self._online = False

    def next_timer(self) -> float:
        return min((since for _, since, _ in self._owed.values())) + PATIENCE_S if self._owed and self._online else math.inf

    def over(self, now: float) -> list[tuple[str, str]]:
        """(task, node) of all that are waited for no longer."""
        if now < self.next_timer():
            return []
        due = [(task, node, before) for task, (node, since, before) in self._owed.items() if since + PATIENCE_S <= now]
        over = []
        for task, node, before in due:
            del self._owed[task]
            if self._progress(task, node) < before + LEAST_BYTES:
                over.append((task, node))
            else:
                self.wait(now, task, node)
        return over

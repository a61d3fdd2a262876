"""Timeouts for transfers of checkpoints, which are extended for as long as the transfer makes progress.

This node waits for another one either to send the checkpoint of a task, or to store a copy of one. It gives up if the
other node neither finishes nor transfers `MIN_PROGRESS_BYTES` within `TIMEOUT_S`. Time without a connection to the
broker does not count.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final

TIMEOUT_S: Final = 60.0
"""This is longer than the coordinator takes to replace a node that is gone."""
MIN_PROGRESS_BYTES: Final = 16_000
"""About two of the smallest transfer chunks, so that a slow link that several transfers share does not time out."""


class ProgressTimeouts:
    """At most one timeout for each task. `progress(task, node)` returns the bytes transferred so far."""

    def __init__(self, progress: Callable[[str, str], int]) -> None:
        self._progress = progress
        self._waits: dict[str, tuple[str, float, int]] = {}
        """For each task: the node, the time at which the current period began, and the progress at that time."""
        self._online = True

    def start(self, now: float, task: str, node: str) -> None:
        """Start waiting for the node. A running wait for it is not reset, so that other events cannot prolong it."""
        awaited_node, _, _ = self._waits.get(task, (None, 0.0, 0))
        if awaited_node != node:
            self._waits[task] = node, now, self._progress(task, node)

    def end(self, task: str) -> None:
        self._waits.pop(task, None)

    def connected(self, now: float) -> None:
        self._online = True
        self._waits = {task: (node, now, self._progress(task, node)) for task, (node, _, _) in self._waits.items()}

    def disconnected(self) -> None:
        self._online = False

    def next_timer(self) -> float:
        if not self._waits or not self._online:
            return math.inf
        return min(since for _, since, _ in self._waits.values()) + TIMEOUT_S

    def take_expired(self, now: float) -> list[tuple[str, str]]:
        """End the waits that have timed out and return their (task, node). Renew those that have made progress."""
        if now < self.next_timer():
            return []
        expired = []
        for task, (node, since, bytes_before) in list(self._waits.items()):
            if now < since + TIMEOUT_S:
                continue
            del self._waits[task]
            if self._progress(task, node) < bytes_before + MIN_PROGRESS_BYTES:
                expired.append((task, node))
            else:
                self.start(now, task, node)
        return expired

"""The last stimuli of the core with their times, for tests and bug reports. Pure."""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Iterable
from typing import Final

from msgspec import Struct

from fog_coordinator.state.jobs.history import LogLine
from fog_coordinator.state.nodes.node import Node

MAX_EVENTS: Final = 1000
"""Number of stimuli that are remembered."""
MAX_TEXT_CHARS: Final = 500
"""Characters of what one of them says."""


class TraceEvent(Struct, frozen=True):
    """One event of the core. node, job: '' if the event concerns none."""

    time: float
    kind: str
    node: str = ""
    job: str = ""
    text: str = ""

    def line(self) -> str:
        return f"{self.time:12.3f}  " + " ".join(part for part in (self.kind, self.node, self.job, self.text) if part)


class DebugTrace:
    """The last STIMULI stimuli, without heartbeats that bring no news of a worker."""

    def __init__(self) -> None:
        self._events: deque[TraceEvent] = deque(maxlen=MAX_EVENTS)

    def add(self, now: float, kind: str, node: str = "", job: str = "", text: str = "") -> None:
        self._events.append(TraceEvent(now, kind, node, job, text[:MAX_TEXT_CHARS]))

    def lines_for(self, job: str, nodes: Collection[str], log_lines: Iterable[LogLine]) -> list[str]:
        """Stimuli of the job, of the given nodes and of neither, and the events of the job's log between them, in order of time."""
        lines = [
            (each.time, each.line())
            for each in self._events
            if each.job == job or (not each.job and (each.node in nodes or not each.node))
        ]
        oldest = self._events[0].time if self._events else float("-inf")
        lines += [
            (log_line.logged_at, f"{log_line.logged_at:12.3f}    -> {log_line.text}")
            for log_line in log_lines
            if log_line.logged_at >= oldest
        ]
        return [line for _, line in sorted(lines, key=lambda pair: pair[0])]


def worker_lines(node: Node | None) -> list[str]:
    """'digits: ready, incarnation 2, view 5', of each worker on the node."""
    if node is None:
        return []
    return [
        f"{worker.job}: {worker.phase}, incarnation {worker.incarnation}, view {worker.view}"
        for worker in node.workers.values()
    ]

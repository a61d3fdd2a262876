"""An in-memory record of the last events that the coordinator has handled, for tests and bug reports."""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Iterable
from typing import Final

from msgspec import Struct

from fog_coordinator.state.jobs.history import LogLine
from fog_coordinator.state.nodes.node import Node

MAX_EVENTS: Final = 1000
MAX_TEXT_CHARS: Final = 500


class TraceEvent(Struct, frozen=True):
    """One event. `node` and `job` are empty if the event concerns no particular one."""

    time: float
    kind: str
    node: str = ""
    job: str = ""
    text: str = ""

    def line(self) -> str:
        return f"{self.time:12.3f}  " + " ".join(part for part in (self.kind, self.node, self.job, self.text) if part)


class DebugTrace:
    """The last `MAX_EVENTS` events. Callers leave out heartbeats that bring no news about a worker."""

    def __init__(self) -> None:
        self._events: deque[TraceEvent] = deque(maxlen=MAX_EVENTS)

    def add(self, now: float, kind: str, node: str = "", job: str = "", text: str = "") -> None:
        self._events.append(TraceEvent(now, kind, node, job, text[:MAX_TEXT_CHARS]))

    def lines_for(self, job: str, nodes: Collection[str], log_lines: Iterable[LogLine]) -> list[str]:
        """Return the events that concern a job, merged with its log in order of time.

        These are the events of the job itself, those of the given nodes, and those that name neither a job nor a node.
        """
        lines = [
            (event.time, event.line())
            for event in self._events
            if event.job == job or (not event.job and (event.node in nodes or not event.node))
        ]
        oldest = self._events[0].time if self._events else float("-inf")
        lines += [
            (log_line.logged_at, f"{log_line.logged_at:12.3f}    -> {log_line.text}")
            for log_line in log_lines
            if log_line.logged_at >= oldest
        ]
        return [line for _, line in sorted(lines, key=lambda pair: pair[0])]


def worker_lines(node: Node | None) -> list[str]:
    """Describe each worker on the node in a line such as 'digits: ready, incarnation 2, view 5'.

    Here `digits` is the job.
    """
    if node is None:
        return []
    return [
        f"{worker.job}: {worker.phase}, incarnation {worker.incarnation}, view {worker.view}"
        for worker in node.workers.values()
    ]

"""Measures how much each node of a job has computed and transferred in the last few rounds.

Only recent rounds count, because a link or a node may change. The values are not stored, and return within a few rounds
after a restart of the coordinator.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, NamedTuple

MAX_MARKS: Final = 4


class NodeLoad(NamedTuple):
    """A node's work. `bytes` counts both directions."""

    compute_s: float
    bytes: float

    def per_round(self, rounds: int) -> NodeLoad:
        return NodeLoad(self.compute_s / rounds, self.bytes / rounds)


class RecentLoads:
    """The totals of each node at its first report after each of the last rounds, which are called marks."""

    def __init__(self) -> None:
        self._marks: dict[str, list[tuple[int, NodeLoad]]] = {}

    def record(self, node: str, closed_round: int, totals: NodeLoad) -> None:
        """Take a node's totals since the job began. `closed_round` is the job's newest, and at least 1."""
        marks = self._marks.get(node, [])
        if not marks or closed_round != marks[-1][0]:  # it falls if the job repeats rounds
            earlier = [mark for mark in marks if mark[0] < closed_round] or [(0, NodeLoad(0.0, 0.0))]
            self._marks[node] = [*earlier, (closed_round, totals)][-MAX_MARKS:]

    def per_round(self, nodes: Iterable[str]) -> tuple[int, dict[str, NodeLoad]]:
        """Return the round after which all these nodes were measured, and the load of each in a mean round."""
        since, loads = 0, {}
        for node in filter(self._marks.__contains__, nodes):
            (first, start), *_, (last, end) = self._marks[node]
            loads[node] = NodeLoad(end.compute_s - start.compute_s, end.bytes - start.bytes).per_round(last - first)
            since = max(since, first)
        return since, loads

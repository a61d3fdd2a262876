"""Keeps a serving job's requests, latency and classes over time, from what its nodes' heartbeats carry.

It lives in memory only. Time is cut into steps, and all nodes add to the same step, so the size depends neither on the
number of nodes, apart from one entry for each, nor on that of the classes. This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from fog_common.telemetry.inference_counters import BUCKET_COUNTERS, ERROR_COUNTERS, REQUESTS_COUNTER, SECONDS_COUNTERS
from fog_common.wire.api.serving_history import HistorySpan

STEPS: Final[dict[HistorySpan, tuple[float, int]]] = {"hour": (30.0, 120), "day": (600.0, 144), "week": (3600.0, 168)}
"""The seconds of a step, and the number of steps, for each span."""
MAX_REPORT_GAP_S: Final = 600.0
"""What a node has counted during a longer silence is left out, because nobody knows when it happened."""
MAX_STEP_CLASSES: Final = 24
"""A step keeps only this many classes, those with the largest counts."""


@dataclass(slots=True)
class Step:
    """The sums over all nodes for one step of time."""

    nodes: int = 0
    node_seconds: float = 0.0
    """The seconds of this step on which the `nodes` have reported, added up."""
    requests: float = 0.0
    errors: float = 0.0
    timed_requests: float = 0.0
    queue_s: float = 0.0
    compute_s: float = 0.0
    answers: int = 0
    class_counts: dict[str, int] = field(default_factory=dict)


class ServingActivity:
    """The steps of one serving job."""

    def __init__(self) -> None:
        self.steps: dict[HistorySpan, dict[int, Step]] = {span: {} for span in STEPS}
        """The steps of each span by their number, which is their start divided by their length."""
        self._reported_at: dict[str, float] = {}
        self._class_windows: dict[str, tuple[tuple[int, int], float]] = {}
        """For each node, the newest window of class counts, and when it came."""

    def add_growth(self, now: float, node: str, growth: Mapping[str, float]) -> None:
        """Spread the growth of a node's counters evenly over the time since its last report.

        A node's first report only marks the beginning, because its counters may have grown for any length of time.
        """
        since = self._reported_at.get(node)
        self._reported_at[node] = now
        if since is None or now - since > MAX_REPORT_GAP_S:
            for span, (step_s, _) in STEPS.items():
                self._step(span, int(now // step_s)).nodes += 1
            return
        requests = growth.get(REQUESTS_COUNTER, 0.0)
        errors = timed_requests = 0.0
        if requests:
            errors = min(requests, sum(growth.get(name, 0.0) for name in ERROR_COUNTERS.values()))
            timed_requests = sum(growth.get(name, 0.0) for name in BUCKET_COUNTERS["compute"])
        for span, (step_s, _) in STEPS.items():
            first_number = int(since // step_s)
            for number in range(first_number, int(now // step_s) + 1):
                seconds = min(now, (number + 1) * step_s) - max(since, number * step_s)
                share = seconds / (now - since) if now > since else 1.0
                step = self._step(span, number)
                if number > first_number:
                    step.nodes += 1
                step.node_seconds += seconds
                step.requests += share * requests
                step.errors += share * errors
                if timed_requests:
                    step.timed_requests += share * timed_requests
                    step.queue_s += share * growth.get(SECONDS_COUNTERS["queue"], 0.0)
                    step.compute_s += share * growth.get(SECONDS_COUNTERS["compute"], 0.0)

    def has_window(self, node: str, window: tuple[int, int]) -> bool:
        """Whether this window is counted already. It is named by its worker's incarnation and its number."""
        return node in self._class_windows and self._class_windows[node][0] == window

    def add_classes(
        self, now: float, node: str, window: tuple[int, int], answers: int, counts: Mapping[str, int]
    ) -> None:
        """Add a window of a node's class counts to the present step."""
        self._class_windows[node] = window, now
        for span, (step_s, _) in STEPS.items():
            step = self._step(span, int(now // step_s))
            step.answers += answers
            kept = step.class_counts
            for name, count in counts.items():
                kept[name] = kept.get(name, 0) + count
            while len(kept) > MAX_STEP_CLASSES:
                del kept[min(kept, key=kept.__getitem__)]

    def counting_nodes(self, since: float) -> int:
        """Return how many nodes have reported classes since that time."""
        return sum(came_at >= since for _, came_at in self._class_windows.values())

    def _step(self, span: HistorySpan, number: int) -> Step:
        """Return a step. Making a new one drops those that have left the span."""
        steps = self.steps[span]
        if number not in steps:
            _, step_count = STEPS[span]
            for old_number in [each for each in steps if each <= number - step_count]:
                del steps[old_number]
            steps[number] = Step()
        return steps[number]

"""Measures how often the gate on labels errs, and how many labels it needs.

The coordinator's own state machine, `Rollout`, decides. The nodes are simulated: they get labels in turn, hold out one
in five, and report their newest 500 held-out examples. The old version is right on 80 % of the examples. The worse of
the two versions is alone right on 5 % of them, and the better one on 5 % plus its gain. A rollout begins at 500 labels.

There are two references, on the same examples. `single_test` is one sign test at 500 labels, which rejects what does
not pass. `naive` repeats that test at each report of the nodes, for as many labels as the gate can ever use.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Any, Final, NamedTuple

import numpy as np

from fog_common.wire.api.rollouts import LabelGate, RolloutPolicy
from fog_common.wire.serving.deployment import ServingState
from fog_common.wire.serving.monitoring import MAX_COMPARED_ROWS, CaptureState, LabelCounts, MonitorState
from fog_coordinator.state.serving.rollout import RETEST_DELAY_S, NodeReport, Rollout
from fog_coordinator.state.serving.rollout_gates import sign_test

GATE: Final = LabelGate(promote="auto")
LABELS_PER_EXAMPLE: Final = 5
FIRST_LABELS: Final = 500
NAIVE_LABELS: Final = 40_000
"""The labels over which the naive test is repeated. Twelve nodes have filled their windows at 30 000."""
EQUAL_RUNS: Final = 4000
OTHER_RUNS: Final = 1000
_MAX_LABELS: Final = 400_000


class SimulatedNodes:
    """Nodes with random held-out examples, on which the new version is better by `gain`."""

    def __init__(self, rng: np.random.Generator, count: int, gain: float) -> None:
        only_old, only_new = 0.05 + max(0.0, -gain), 0.05 + max(0.0, gain)
        bounds = np.cumsum([0.8 - only_old, only_old, only_new])
        kinds = np.searchsorted(bounds, rng.random((count, _MAX_LABELS // LABELS_PER_EXAMPLE // count + 1)))
        self._sums = np.pad(np.cumsum(kinds[..., None] == np.arange(3), axis=1), ((0, 0), (1, 0), (0, 0)))

    def monitors(self, labels: int) -> Iterator[MonitorState]:
        """Yield what each node reports once all of them together have this many labels."""
        count = len(self._sums)
        for index, sums in enumerate(self._sums):
            held_out = (labels // LABELS_PER_EXAMPLE + index) // count
            rows = min(held_out, MAX_COMPARED_ROWS)
            labelled = held_out * LABELS_PER_EXAMPLE
            capture = CaptureState(rows=labelled, labelled=labelled, held_out=held_out, labels_total=labelled)
            yield MonitorState(None, capture, LabelCounts(rows, *(sums[held_out] - sums[held_out - rows]).tolist()))

    def passes_sign_test(self, labels: int) -> bool:
        counts = [monitor.label_counts for monitor in self.monitors(labels) if monitor.label_counts]
        return _passes(sum(node.only_new for node in counts), sum(node.only_old for node in counts))


class Run(NamedTuple):
    first_verdict: str
    verdict: str
    labels: int
    stated_labels: int
    """The further labels that the status asked for at the first test."""
    named_a_node: bool


def run_rollout(nodes: SimulatedNodes) -> Run:
    """Give labels until the gate decides."""
    rollout = Rollout(1, 2, RolloutPolicy(canary=1.0, labels=GATE), 0.0)
    rollout.on_exported()
    first = None
    named_a_node = False
    for labels in _report_times(_MAX_LABELS):
        reports = {
            f"node-{index}": NodeReport(True, ServingState(1, (1, 2), attempt=rollout.attempt, monitor=monitor))
            for index, monitor in enumerate(nodes.monitors(labels))
        }
        rollout.step(float(labels), RETEST_DELAY_S, reports)
        first = first or (rollout.label_verdict, rollout.labels_needed)
        named_a_node |= bool(rollout.worse_nodes)
        if rollout.label_verdict != "undecided":
            break
    assert first is not None
    return Run(first[0], rollout.label_verdict, labels, first[1], named_a_node)


def measure_case(node_count: int, gain: float, run_count: int, seed: int = 1000) -> dict[str, Any]:
    rng = np.random.default_rng([seed, node_count, round(100 + 100 * gain)])
    runs = []
    single_passes = naive_passes = 0
    for _ in range(run_count):
        nodes = SimulatedNodes(rng, node_count, gain)
        runs.append(run_rollout(nodes))
        single_passes += nodes.passes_sign_test(FIRST_LABELS)
        if not gain:
            naive_passes += any(map(nodes.passes_sign_test, _report_times(NAIVE_LABELS)))
    ratios = np.array([(run.labels - FIRST_LABELS) / run.stated_labels for run in runs if run.stated_labels])
    result = {
        "nodes": node_count,
        "gain": gain,
        "runs": run_count,
        "single_test": {"passed": single_passes / run_count, "rejected": (run_count - single_passes) / run_count},
        "at_500_labels": _shares([run.first_verdict for run in runs]),
        "in_the_end": _shares([run.verdict for run in runs]),
        "labels_p10_p50_p90": _percentiles([run.labels for run in runs]),
        "needed_over_stated_p10_p50_p90": _percentiles(ratios),
        "named_a_node": sum(run.named_a_node for run in runs) / run_count,
    }
    return result if gain else result | {"naive": {"passed": naive_passes / run_count}}


def measure(folder: Path) -> Iterator[dict[str, Any]]:
    for node_count in (1, 12):
        for gain in (0.0, 0.02, 0.05, 0.1, -0.05):
            yield measure_case(node_count, gain, OTHER_RUNS if gain else EQUAL_RUNS)


def _report_times(max_labels: int) -> Iterator[int]:
    """Yield the numbers of labels at which the nodes report: after every 50, or every 2 % once that is more."""
    labels = FIRST_LABELS
    while labels <= max_labels:
        yield labels
        labels += max(50, labels // 50)


@cache
def _passes(wins: int, losses: int) -> bool:
    return sign_test(wins, losses) <= GATE.significance


def _shares(verdicts: list[str]) -> dict[str, float]:
    return {verdict: round(count / len(verdicts), 4) for verdict, count in sorted(Counter(verdicts).items())}


def _percentiles(values: Any) -> list[float]:
    return [round(float(value), 2) for value in np.percentile(values, (10, 50, 90))] if len(values) else []

"""Decides whether the accuracy that is measured on labels is clearly too low, and is not just bad luck."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, NamedTuple

from fog_common.wire.api.models import ModelVersion
from fog_common.wire.serving.monitoring import CaptureState
from fog_coordinator.attention.wording import percent
from fog_coordinator.registry.report_text import wilson_interval
from fog_coordinator.retraining.labels import MIN_SCORED_LABELS

MIN_DROP: Final = 0.10
"""The loss of accuracy against the version's report that is worth a person's time."""
FLEET_Z: Final = 2.33
NODE_Z: Final = 3.1
"""The standard errors that rule out bad luck, at 1 % for all nodes together and at 0.1 % for each single one."""


class Score(NamedTuple):
    right: int
    labelled: int

    @property
    def accuracy(self) -> float:
        return self.right / self.labelled


class LowAccuracy(NamedTuple):
    nodes: tuple[str, ...]
    score: Score
    comparison: str
    """What the score falls short of, as a phrase."""


def find_low_accuracy(
    version: ModelVersion | None, class_count: int, captures: Mapping[str, CaptureState]
) -> LowAccuracy | None:
    """Return the nodes on which the version is clearly too often wrong: single ones, or else all together."""
    scores = {
        node: Score(round(capture.accuracy * capture.judged), capture.judged)
        for node, capture in captures.items()
        if capture.accuracy is not None and capture.judged
    }
    low = {node: score for node, score in scores.items() if _shortfall(version, class_count, score, NODE_Z)}
    others = [score for node, score in scores.items() if node not in low]
    # Other nodes with too few labels to stand out are named too, unless they seem to be fine.
    is_widespread = not low or (others and _shortfall(version, class_count, _total(others), 0.0, min_labels=1))
    for group in (scores, low) if is_widespread else (low,):
        total = _total(list(group.values()))
        if comparison := _shortfall(version, class_count, total, FLEET_Z):
            return LowAccuracy(tuple(group), total, comparison)
    return None


def _total(scores: list[Score]) -> Score:
    return Score(sum(score.right for score in scores), sum(score.labelled for score in scores))


def _shortfall(
    version: ModelVersion | None, class_count: int, score: Score, z: float, min_labels: int = MIN_SCORED_LABELS
) -> str | None:
    """Return what the score clearly falls short of, or None."""
    if score.labelled < min_labels:
        return None
    _, at_best = wilson_interval(score.accuracy, score.labelled, z)
    reported = version.metrics.get("accuracy") if version is not None else None
    if version is not None and reported is not None:
        # A result on few test examples may have been luck, too.
        at_least = version.report.interval[0] if version.report and version.report.interval else reported
        if score.accuracy <= reported - MIN_DROP and at_best < min(at_least, reported - MIN_DROP / 2):
            return f"against {percent(reported)} in its test"
    trivial = 1 / class_count if class_count else 0.0
    if version is not None and version.baseline and version.baseline.metric == "accuracy":
        trivial = version.baseline.predictions[0].value
    # The margins shrink with the room above the baseline, which is small where one class is nearly everything.
    room = 1 - trivial
    if score.accuracy <= trivial + room / 10 and at_best < trivial + room / 2:
        return f"where guessing gets {percent(trivial)}"
    return None

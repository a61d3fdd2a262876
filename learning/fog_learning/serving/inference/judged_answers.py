"""Writes into an answer of `baseline` what its machine's earlier windows add: which alarms stand, and why."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from fog_common.wire.data.baselines import UNWATCHED
from fog_common.wire.serving.deployment import Signature
from fog_common.wire.text import duration_words
from fog_learning.array_type import Array
from fog_learning.serving.inference.baseline_answers import MAX_CAUSES, causes_of
from fog_learning.sums.baseline.changes.machine import Status
from fog_learning.sums.baseline.gaussians import reaches_of
from fog_learning.sums.baseline.outputs import MAX_OFFSET, arrays_of, regression_of, scores_of


def views_of(output: Array) -> Array:
    """Return the graph's views with NaN for what is not watched."""
    return np.where(output == UNWATCHED, np.nan, output)


def views_of_scores(scores: Array) -> Array:
    """Stand in for the output that a stored export may lack. Such a model has no recent baseline."""
    views = np.zeros((len(scores), 2, 2))
    views[:, 0, 1] = scores
    return views


def judge_answer(fields: dict[str, Any], signature: Signature, status: Status, ratio: float, views: Array) -> None:
    """Take one window's ratio and views."""
    reason = "sudden" if status.sudden or status.standing else "slow" if status.slow else None
    if fields["score"] is not None:
        fields.update(score=ratio * fields.get("threshold", 1.0), ratio=ratio)
    fields.update(anomaly=bool(reason), reason=reason, alarms=status.alarms)
    if status.is_masked:
        fields["partial"] = True
    if status.sudden and any(status.recent[:2]):
        fields["causes"] = _recent_causes(signature, status, fields["score"] or 0.0, views) or fields["causes"]


def _recent_causes(signature: Signature, status: Status, score: float, views: Array) -> list[dict[str, Any]]:
    """Say what is new, if it is the recent baseline that has given the score. The graph explains in the same way."""
    assert signature.baselines
    for is_long, (states, (_, learned, *_), features) in enumerate(
        zip((status.recent.short, status.recent.long), views, views[:, 2:], strict=True)
    ):
        if states and score < learned and scores_of(states, features) >= 0.999 * min(score, 1.0):
            offsets = np.nan_to_num([features - arrays_of(each)[0] for each in states]).clip(-MAX_OFFSET, MAX_OFFSET)
            place = np.square(offsets / np.min([*map(reaches_of, states)], 0)).sum(1).argmin()
            mean, whitening = arrays_of(states[place])
            if signature.baselines.conditions:
                mean = mean + offsets[place] @ regression_of(states[place], signature.baselines.conditions)
            parts = np.square(offsets[place] @ whitening)
            table = np.reshape([parts / max(1e-300, parts.sum()), features, mean], (6, -1)).T
            columns = (-table[:, :2].sum(1)).argsort(kind="stable")[:MAX_CAUSES]
            return causes_of(signature, columns.tolist(), table[columns].ravel().tolist(), bool(is_long))
    return []


def trend_text(causes: Sequence[Mapping[str, Any]], doubled_in_s: float) -> str:
    """Put a slow change into words, without a value."""
    words = []
    for cause in causes[:1]:
        ways = ("has fallen", "has risen") if cause["measure"] == "level" else ("varies less", "varies more")
        words.append(f"{cause['quantity']} {ways[cause['value'] > cause['usual']]}")
    if doubled_in_s:
        words.append(f"the distance has doubled in {duration_words(doubled_in_s)}")
    return ", and ".join(words)

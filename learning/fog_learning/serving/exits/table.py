"""Measures a classifier's early exits on held-out rows, so that a confidence threshold can be chosen later.

A side head is a small classifier after an inner block of layers. A row exits at the first head whose confidence, its
largest softmax probability, reaches the threshold. The exit table records, for each threshold, where the rows exit and
how many answers become wrong or right compared with the full model.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

import numpy as np

from fog_common.wire.serving.deployment import ExitCounts, ExitTable
from fog_learning.core.arrays import Array
from fog_learning.serving.exits.choice import exit_sets
from fog_learning.serving.inference.scores import confidence

THRESHOLDS: Final = (0.9999, 0.9995, 0.999, 0.998, 0.995, 0.99, *(percent / 100 for percent in range(98, 28, -2)))


def exit_indices(confidences: Sequence[Array], threshold: float) -> Array:
    """Return for each row the index of the first side head that is confident enough, or the head count if none is."""
    is_confident = [head_confidence >= threshold for head_confidence in confidences]
    full_model_accepts = np.ones(len(confidences[0]), bool)
    return np.asarray(np.stack([*is_confident, full_model_accepts]).argmax(0))  # finds the first True


def exit_table(head_scores: Mapping[str, Array], full_scores: Array, labels: Array) -> ExitTable:
    """Count exits and changed answers for every subset of side heads at every threshold.

    `head_scores` maps each block, in order, to its side head's (rows, classes) scores. `full_scores` are the full
    model's scores, and `labels` has one class per row.
    """
    confidences = {name: confidence(scores) for name, scores in head_scores.items()}
    head_correct = {name: scores.argmax(1) == labels for name, scores in head_scores.items()}
    full_correct = full_scores.argmax(1) == labels

    def counts_for(blocks: tuple[str, ...]) -> ExitCounts:
        exits_taken = np.stack(
            [exit_indices([confidences[name] for name in blocks], threshold) for threshold in THRESHOLDS]
        )
        correct = np.choose(exits_taken, [*(head_correct[name] for name in blocks), full_correct])
        exited_rows = tuple(_count_per_threshold(exits_taken == exit_index) for exit_index in range(len(blocks)))
        became_wrong = _count_per_threshold(full_correct & ~correct)
        became_right = _count_per_threshold(correct & ~full_correct)
        return ExitCounts(blocks, exited_rows, became_wrong, became_right)

    return ExitTable(len(labels), THRESHOLDS, tuple(map(counts_for, exit_sets(list(head_scores)))))


def _count_per_threshold(mask: Array) -> tuple[int, ...]:
    return tuple(mask.sum(1).tolist())

"""The table of an export's side heads: where held-out rows end at each threshold, and which answers that changes."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

import numpy as np

from fog_common.wire.serving.deployment import ExitCounts, ExitTable
from fog_learning.core.arrays import Array
from fog_learning.serving.exits.choice import exit_sets
from fog_learning.serving.inference.scores import confidence

THRESHOLDS: Final = (0.9999, 0.9995, 0.999, 0.998, 0.995, 0.99, *(percent / 100 for percent in range(98, 28, -2)))


def endings(confidences: Sequence[Array], threshold: float) -> Array:
    """(rows,): the place of the first side head that is sure enough of each row; their number if none is."""
    return np.asarray(np.stack([*(each >= threshold for each in confidences), np.ones(len(confidences[0]), bool)]).argmax(0))


def exit_table(heads: Mapping[str, Array], whole: Array, labels: Array) -> ExitTable:
    """heads: block -> (rows, classes) scores of its side head, in order. whole: those of the model. labels: (rows,)."""
    sure = {name: confidence(scores) for name, scores in heads.items()}
    hits, right = {name: scores.argmax(1) == labels for name, scores in heads.items()}, whole.argmax(1) == labels

    def counted(blocks: tuple[str, ...]) -> ExitCounts:
        ends = np.stack([endings([sure[name] for name in blocks], threshold) for threshold in THRESHOLDS])
        answered = np.choose(ends, [*(hits[name] for name in blocks), right])
        ended = tuple(_sums(ends == at) for at in range(len(blocks)))
        return ExitCounts(blocks, ended, _sums(right & ~answered), _sums(answered & ~right))

    return ExitTable(len(labels), THRESHOLDS, tuple(map(counted, exit_sets(list(heads)))))


def _sums(marks: Array) -> tuple[int, ...]:
    return tuple(marks.sum(1).tolist())

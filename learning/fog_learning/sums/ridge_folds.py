"""`ridge` with a test on machines that it has not seen.

The machines are divided into folds, whose sums the nodes send beside the total. The server fits a model without each
fold, and sends these out with the real one. Each node then tries every machine on the model that lacks it.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from typing import Final

import numpy as np

from fog_common.errors import OpError
from fog_learning.array_type import Array
from fog_learning.models.sums import LINEAR_BIAS, LINEAR_WEIGHT
from fog_learning.models.sums_outputs import outputs_of
from fog_learning.strategies.base import Arrays, Update, Updates
from fog_learning.sums.base import total_sums
from fog_learning.sums.ridge import Ridge
from fog_learning.sums.ridge_moments import SUM_SCALE

FOLDS: Final = 3
LAYERS: Final = "layers"
"""For each fold and class: the weights, the bias, and 1 if the other folds have that class."""


class FoldedRidge(Ridge):
    @property
    def _plain(self) -> Ridge:
        return Ridge(self.spec, self.rounds, self.seed)

    def extras(self, weights: Arrays, state: Arrays) -> Arrays:
        plain = self._plain
        by_fold = {
            f"{fold}.{name}": zeros for fold in range(FOLDS) for name, zeros in plain.extras(weights, {}).items()
        }
        layers = state.get(LAYERS, np.zeros((FOLDS, self.spec.classes, self.width + 2)))
        return plain.extras(weights, {}) | by_fold | {LAYERS: layers}

    def aggregate(self, weights: Arrays, updates: Updates, state: Arrays) -> Arrays:
        sums, names = total_sums(updates), self._plain.extras(weights, {})
        layers = state[LAYERS] = np.zeros_like(sums[LAYERS])
        for fold in range(FOLDS):
            others = {
                name: np.sum([sums[f"{other}.{name}"] for other in range(FOLDS) if other != fold], 0) for name in names
            }
            with suppress(OpError):  # the others have no examples, or only one class
                model = self._plain.aggregate(weights, _only(weights, others, updates.examples), {})
                layers[fold] = np.column_stack([model[LINEAR_WEIGHT], model[LINEAR_BIAS], others["y"] > SUM_SCALE / 2])
        return super().aggregate(weights, _only(weights, {name: sums[name] for name in names}, updates.examples), state)


def _only(weights: Arrays, sums: Arrays, examples: float) -> Updates:
    return Updates(mean=Update(weights, examples, {name: total / examples for name, total in sums.items()}))


def unseen_counts(
    weights: Arrays, extras: Arrays, fold: int, batches: Iterable[tuple[Array, Array]]
) -> tuple[int, int]:
    """Return how many examples of a fold the model without it can be asked about, and how many it gets right."""
    layer = extras[LAYERS][fold]
    model = weights | {LINEAR_WEIGHT: layer[:, :-2], LINEAR_BIAS: layer[:, -2]}
    asked = right = 0
    for features, targets in batches:
        is_known = layer[targets, -1] > 0.5
        asked += int(is_known.sum())
        right += int((is_known & (outputs_of(model, features).argmax(1) == targets)).sum())
    return asked, right

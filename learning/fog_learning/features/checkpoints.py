"""Validates the job file's section `checkpoint`, with which the root writes checkpoints less often than every round.

After a crash the root may then go back many rounds, so the nodes must be able to train all of them again.
"""

from __future__ import annotations

from typing import Final

from fog_learning.features.basics import is_neither_fedavg_nor_fog
from fog_learning.features.feature import ERROR_AT_FEATURE_KEY, Conflict, Feature

_TRAINED_ONCE_REASON: Final = (
    "rows that arrive or move are trained on only once, so their rounds cannot be repeated; remove the key"
)
FEATURE: Final = Feature(
    "checkpoint.every_s",
    "Fewer checkpoints",
    error_template=ERROR_AT_FEATURE_KEY,
    rules=(
        Conflict(
            "method.name",
            "method $method needs all of its checkpoints; remove the key, or use fedavg or fog",
            is_neither_fedavg_nor_fog,
        ),
        Conflict("data.arrive", _TRAINED_ONCE_REASON),  # training examples (rows) arrive while the job runs
        Conflict("method.movement", _TRAINED_ONCE_REASON),  # they are moved to other nodes
    ),
)

"""Fewer checkpoints: the section `checkpoint`. A root that goes back by many rounds needs nodes that can train all of them again. Pure."""

from __future__ import annotations

from typing import Final

from fog_learning.features.basics import is_neither_fedavg_nor_fog
from fog_learning.features.feature import AT_FEATURE, Conflict, Feature

_ONLY_ONCE: Final = "rows that arrive or move are trained on only once, so their rounds cannot be repeated; remove the key"
FEATURE: Final = Feature(
    "checkpoint.every_s",
    "Fewer checkpoints",
    wording=AT_FEATURE,
    rules=(
        Conflict("method.name", "method $method needs all of its checkpoints; remove the key, or use fedavg or fog", is_neither_fedavg_nor_fog),
        Conflict("data.arrive", _ONLY_ONCE),
        Conflict("method.movement", _ONLY_ONCE),
    ),
)

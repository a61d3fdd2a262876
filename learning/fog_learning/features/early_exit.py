"""Validates the job file's key `model.exits`, which adds side heads: small classifiers at which easy examples leave the
model early.

In the reasons, to "cut" a model is to split it across nodes, and "blocks" are its top-level layers.
`fog_learning.models.exits` reads the keys of the heads themselves.
"""

from __future__ import annotations

from typing import Final

from fog_learning.core.registry import method_of
from fog_learning.features.feature import ERROR_AT_FEATURE_KEY, Conflict, Feature
from fog_learning.features.personalisation import has_personalised_blocks

FEATURE: Final = Feature(
    "model.exits",
    "Early exit",
    error_template=ERROR_AT_FEATURE_KEY,
    rules=(
        Conflict(
            "method.name",
            "method $method trains no side heads; remove the key, or choose one that does not cut the model",
            lambda job: not method_of(job).side_heads,
        ),
        Conflict(
            "method.layers",
            "each node keeps some blocks to itself in this job, so no model could be served; "
            "share all blocks, or remove the key",
            has_personalised_blocks,
        ),
        Conflict(
            "loss: mse", "early exit needs class probabilities, but `loss: mse` is for regression; remove the key"
        ),
    ),
)

"""What a model that finds anomalies stores and answers."""

from __future__ import annotations

from typing import Final

from msgspec import Struct

from fog_common.wire.types import NonNegativeFloat, Ratio, Round

SCORE_OUTPUT: Final = "score"
ANOMALY_OUTPUT: Final = "anomaly"
"""Names of the two outputs of its export, each with one value for an example."""


class Threshold(Struct, frozen=True):
    """An example with a higher score than `score` is an anomaly."""

    score: NonNegativeFloat
    false_alarms: Ratio
    """The share of normal examples that may exceed it: the job's `evaluation.false_alarms`."""
    round: Round
    """Whose evaluation gave it: that of the model, unless the job was stopped before that round was evaluated."""

"""Validates a job file with `method.local_steps: auto`, in which the root (the top-level server) chooses how many
optimiser steps the nodes take in each round.
"""

from __future__ import annotations

from typing import Final

from fog_learning.features.basics import is_neither_fedavg_nor_fog
from fog_learning.features.feature import Conflict, Feature

FEATURE: Final = Feature(
    "method.local_steps: auto",
    "Automatic local steps",
    error_group="steps",  # conflicts of features in the same group are reported together
    rules=(
        Conflict(
            "method.name",
            "only the roots of fedavg and fog choose the steps; give a number of steps",
            is_neither_fedavg_nor_fog,
        ),
        # The section `rounds` makes rounds asynchronous.
        Conflict("rounds", "asynchronous rounds have no common length to measure; give a number of steps"),
        # With `data.arrive`, examples arrive over time, and `local_steps` counts the time intervals in a round.
        Conflict("data.arrive", "the steps are then the intervals in which examples arrive; give a number of steps"),
    ),
)

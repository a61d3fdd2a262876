"""The per-slot metrics, such as `adds/SLOT`, that say how much each node contributes to a model.

In vertical federated learning each slot is a source, which supplies some of the features of every example, and a fully
connected junction layer combines the sources.
"""

from __future__ import annotations

from typing import Final

from fog_common.runtime.machine import Metrics

ADDED_VALUE_PREFIX: Final = "adds/"
"""By how much the job's primary metric, such as accuracy, gets worse if the source's features are set to 0."""
SHARE_PREFIX: Final = "share/"
"""The source's fraction, from 0 to 1, of the norms of the junction layer's weight columns."""
GAIN_PREFIX: Final = "gain/"
"""If the job sets `contributions`, the slot's part of the round's improvement of the chosen metric. More is better."""
POOLED_PREFIX: Final = "pooled/"
"""It is 1 if the slot's gain is only an estimate, because its update arrived averaged with others of its cluster.

The gain of that average is then divided among the slots in proportion to their numbers of examples.
"""
MAX_REPORTED_SLOTS: Final = 400
"""The most slots that a round reports on, because its record holds only `fog_common.wire.types.MAX_ITEMS` metrics."""


def contribution_metrics(metrics: Metrics) -> Metrics:
    """Return the metrics `adds/SLOT` and `share/SLOT` of an evaluation, for slots below MAX_REPORTED_SLOTS."""
    return {
        f"{prefix}{slot}": value
        for prefix in (ADDED_VALUE_PREFIX, SHARE_PREFIX)
        for slot, value in metrics_by_slot(metrics, prefix).items()
        if slot < MAX_REPORTED_SLOTS
    }


def without_breakdowns(metrics: Metrics) -> Metrics:
    """Return the metrics of the whole round. A name with a `/` is a breakdown, such as the value for one source."""
    return {name: value for name, value in metrics.items() if "/" not in name}


def metrics_by_slot(metrics: Metrics, prefix: str) -> dict[int, float]:
    """Return the values of the metrics named PREFIX + SLOT, by slot."""
    slots = {name.removeprefix(prefix): value for name, value in metrics.items() if name.startswith(prefix)}
    return {int(slot): value for slot, value in sorted(slots.items()) if slot.isdecimal()}

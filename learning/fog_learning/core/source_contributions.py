"""What each source or node is worth to a model, as numbers of a round such as `adds/SLOT`. Pure."""

from __future__ import annotations

from typing import Final

from fog_common.runtime.machine import Metrics

ADDED_VALUE_PREFIX: Final = "adds/"
"""By how much the most important metric is better with the source than with its features at 0, in the metric's unit."""
SHARE_PREFIX: Final = "share/"
"""The source's part of the norms of the columns by which the junction layer weighs its sources, 0 to 1."""
GAIN_PREFIX: Final = "gain/"
"""With `contributions`: the slot's part of what the round has gained, in the unit of the valued metric; more is better."""
POOLED_PREFIX: Final = "pooled/"
"""Present if the slot's gain is its share, by examples, of that of a cluster."""
MAX_REPORTED_SLOTS: Final = 400
"""Slots whose worth a round tells: its record has room for fog_common.wire.types.MAX_ITEMS numbers."""


def contribution_metrics(metrics: Metrics) -> Metrics:
    """The part of a rating that says what sources are worth, of slots below MOST."""
    return {
        f"{prefix}{slot}": value
        for prefix in (ADDED_VALUE_PREFIX, SHARE_PREFIX)
        for slot, value in metrics_by_slot(metrics, prefix).items()
        if slot < MAX_REPORTED_SLOTS
    }


def without_breakdowns(metrics: Metrics) -> Metrics:
    """The numbers of the whole round: a name with a `/` is of a part of it, e.g. one source."""
    return {name: value for name, value in metrics.items() if "/" not in name}


def metrics_by_slot(metrics: Metrics, prefix: str) -> dict[int, float]:
    """slot -> ADDS or SHARE, from the numbers of a round."""
    slots = {name.removeprefix(prefix): value for name, value in metrics.items() if name.startswith(prefix)}
    return {int(slot): value for slot, value in sorted(slots.items()) if slot.isdecimal()}

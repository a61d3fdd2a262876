"""Puts the periodic work of all workers on the same instants.

A processor that wakes with cold caches takes several times as long for a small step as it does for the same step again.
"""


def next_tick(now: float, period_s: float) -> float:
    """Return the next multiple of the period."""
    return (now // period_s + 1) * period_s

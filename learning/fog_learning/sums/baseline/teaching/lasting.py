"""Finds a strong change from which a machine has not come back. A learning period stops learning where that began.

The machine has left one of its main states for good, and what has taken that state's place is far from all that the
model knows. So a clogged pump that still rests each night has not come back, and a second speed that alternates with the
first is no lasting change. A newcomer that is far from its fleet has never been in a known state.
"""

from __future__ import annotations

from math import inf
from typing import Final, NamedTuple

import numpy as np

from fog_learning.array_type import Array

MAIN_SHARE: Final = 0.1
"""A main state has at least this share of what the baseline was learned from."""
BACK_SHARE: Final = 0.05
"""The machine is back once a state has regained this much of its usual share of the time since the change."""
REPLACED_SHARE: Final = 0.5
"""A strong change must fill this much of that share."""


class Visits(NamedTuple):
    """Where a machine was during its period, as the present model sees it. The windows or photos are in their order."""

    times: Array
    weights: Array
    is_normal: Array
    is_far: Array
    """From everything that the model knows."""
    is_near: Array
    """For each state of the baseline, with the shape (states, windows)."""
    sizes: Array
    """How much each of those states was learned from."""


def lasting_change_at(visits: Visits) -> float:
    """Return the time from which on nothing is to be learned, which is infinite without a lasting change."""

    def from_each_on(mask: Array | bool) -> Array:
        return np.asarray((visits.weights * mask)[..., ::-1].cumsum(-1)[..., ::-1])

    shares = visits.sizes / visits.sizes.sum()
    is_main = shares >= min(MAIN_SHARE, shares.max())
    usual = shares[is_main, None] * from_each_on(True)
    is_left = from_each_on(visits.is_near[is_main]) < BACK_SHARE * usual
    is_replaced = from_each_on(visits.is_far) >= REPLACED_SHARE * usual
    starts = np.flatnonzero(visits.is_far & (is_left & is_replaced).any(0))
    if not len(starts):
        return inf
    # The way there would widen the baseline, and the next refit would find the change less strong.
    normal = np.flatnonzero(visits.is_normal[: starts[0]])
    return float(visits.times[normal[-1] + 1 if len(normal) else 0])

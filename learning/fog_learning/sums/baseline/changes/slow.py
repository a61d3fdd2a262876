"""Follows how far a machine has been from its learned baseline over the last day, and says when that is a slow change."""

from __future__ import annotations

from math import exp, inf, isfinite
from typing import Final

import numpy as np
from msgspec import Struct

from fog_common.wire.serving.alarms import ChangeId
from fog_learning.array_type import Array
from fog_learning.sums.baseline.changes.recent import DAYS

PARTS: Final = 7
FAR_PARTS: Final = 4
"""The distance is what the scores have reached in so many of a day's PARTS."""
FIRST_LIMIT: Final = 1.0
CLEAR_RATIO: Final = 0.5
"""The deadband: a score above 1 is unlike a baseline, and only one below this is like it."""
MAX_HISTORY: Final = 200


class _Course(Struct, array_like=True):
    """Each state has its own, so that a weekend's rest does not end the change of a running machine."""

    means: list[float] = []
    """The geometric mean of the scores in each of its latest parts."""
    log_sum: float = 0.0
    count: int = 0
    idle_parts: int = 0
    far_windows: int = 0
    """How many it has had while it was beyond the first limit."""

    @property
    def distance(self) -> float:
        return sorted([0.0] * FAR_PARTS + self.means)[-FAR_PARTS]


class SlowChange(Struct):
    id: ChangeId = 0
    """It is 0 unless one stands. Each doubling is another change."""
    distance: float = 0.0
    limit: float = FIRST_LIMIT
    doubled_in: float = 0.0
    """How long the distance has taken to double until that change was told, or 0 if that is unknown."""
    courses: dict[float, _Course] = {}
    lows: list[tuple[float, float]] = []
    """Each distance that has not been undercut since, with its time."""

    @property
    def is_finite(self) -> bool:
        courses = (each.log_sum + sum(each.means) for each in self.courses.values())
        return isfinite(self.distance + self.limit + self.doubled_in + sum(courses) + sum(map(sum, self.lows)))

    def add(self, state: float, scores: Array) -> None:
        course = self.courses.setdefault(state, _Course())
        course.log_sum += float(np.log(scores.clip(1e-9, 1e100)).sum())
        course.count += len(scores)

    def end_part(self, time: float, part_windows: int) -> None:
        for state, course in list(self.courses.items()):
            if 4 * course.count > part_windows:
                course.means = [*course.means[1 - PARTS :], exp(min(230, course.log_sum / course.count))]
                far_windows = course.far_windows + course.count * (course.distance > FIRST_LIMIT)
                self.courses[state] = _Course(course.means, far_windows=far_windows)
            elif course.idle_parts < DAYS * PARTS:
                course.idle_parts += 1
            else:
                del self.courses[state]
        if not (known := [each for each in self.courses.values() if each.means]):
            return
        self.distance = max(each.distance for each in known)
        if any(len(each.means) >= FAR_PARTS for each in known):
            self.lows = [*(low for low in self.lows[-MAX_HISTORY:] if low[0] < self.distance), (self.distance, time)]
        # A rare state, such as starting, would take weeks to show that the machine is back.
        main = max(known, key=lambda each: (each.far_windows, max(each.means)))
        if self.limit > FIRST_LIMIT and max(main.means) < CLEAR_RATIO:
            self.id, self.limit = 0, FIRST_LIMIT
            self.measure_anew()

    @property
    def is_due(self) -> bool:
        return self.distance > self.limit

    def begin(self, id: int, time: float) -> None:
        half_at = max((at for low, at in self.lows if 2 * low <= self.distance), default=inf)
        self.id, self.limit, self.doubled_in = id, 2 * self.distance, max(0.0, time - half_at)

    def measure_anew(self) -> None:
        self.courses, self.lows, self.distance = {}, [], 0.0

    def put_up_with(self, score: float) -> None:
        """Tell nothing until the machine is twice as far as now."""
        self.limit = max(FIRST_LIMIT, 2 * score, 2 * self.distance)

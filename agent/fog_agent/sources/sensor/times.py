"""Notices clocks that jump, and learns how long a sensor is usually quiet. It reads no clock itself."""

from __future__ import annotations

from collections import deque
from math import inf
from typing import Final

NO_MORE_READINGS: Final = "no more readings are coming; check the sensor"
NODE_JUMP_S: Final = 1.0
MAX_LATENESS_S: Final = 10.0
"""A timestamp that goes back by more than this is a jump of the clock, and not a reading that was overtaken."""
FORWARD_JUMP_S: Final = 60.0
_YEAR_S: Final = 365 * 86_400.0
_PACE_TOLERANCE_S: Final = 5.0
_MIN_PAUSE_S: Final = 1.0
_STEADY_S: Final = 3.0
_FORGET_PAUSES_S: Final = 60.0
_UNKNOWN_PAUSE_S: Final = 30.0
_MIN_PATIENCE_S: Final = 10.0
_REGULAR_PAUSES: Final = 60
_MIN_JITTER_S: Final = 0.05
_MAX_JITTER_S: Final = 0.5
_JITTER_SHARE: Final = 0.2


class NodeClock:
    """Tells the time by the monotonic clock, and follows the wall clock only when that is set."""

    def __init__(self) -> None:
        self._offset: float | None = None

    def has_jumped(self, monotonic: float, wall: float) -> bool:
        """Compare two simultaneous readings of the clocks, and return whether the wall clock was set since the last."""
        if self._offset is not None and abs(wall - monotonic - self._offset) <= NODE_JUMP_S:
            return False
        was_known = self._offset is not None
        self._offset = wall - monotonic
        return was_known

    def time_at(self, monotonic: float) -> float:
        return monotonic + (self._offset or 0.0)


class SensorClock:
    """Follows the timestamps of one series.

    Replayed readings run ahead of the node's clock, and a leap in them is only a gap in the data. So a leap counts as
    a jump only if the timestamps have kept pace with their arrival, or if it is longer than a year.
    """

    def __init__(self) -> None:
        self.newest = -inf
        self._arrived_at = 0.0
        self._pace_offset = inf
        self._pace_since = 0.0
        self._batch_span_s = 0.0

    def has_jumped(self, time: float, arrived_at: float) -> bool:
        """Take a timestamp, and return whether the sensor's clock was set since the one before."""
        step = time - self.newest
        if -MAX_LATENESS_S <= step <= 0:
            return False
        lead_s = step - (arrived_at - self._arrived_at)
        has_kept_pace = self._arrived_at - self._pace_since > 2 * _PACE_TOLERANCE_S
        max_lead_s = FORWARD_JUMP_S if has_kept_pace else _YEAR_S
        has_jumped = self.newest > -inf and (step < 0 or lead_s > max_lead_s)
        is_same_message = arrived_at == self._arrived_at and not has_jumped and self.newest > -inf
        self._batch_span_s = self._batch_span_s + step if is_same_message else 0.0
        if abs(time - arrived_at - self._pace_offset) > _PACE_TOLERANCE_S:
            self._pace_offset = time - arrived_at
            self._pace_since = arrived_at
        self.newest = time
        self._arrived_at = arrived_at
        return has_jumped

    def settled_time(self, now: float) -> float:
        """Return the sensor's time before which no reading is expected any more. A batch may be on its way."""
        return self.newest + (now - self._arrived_at) - _PACE_TOLERANCE_S - 2 * self._batch_span_s


class Rhythm:
    """Learns the usual pause between arrivals. A single outage does not count as usual."""

    def __init__(self) -> None:
        self.count = 0
        self.last_at = -inf
        self._pauses: deque[float] = deque(maxlen=20)
        self._steady_since = 0.0
        self._was_steady = False
        self._last_pause_s = 0.0
        self.even_pauses = 0
        """Counts the pauses that were about as long as the one before. Any other, as after a lost message, costs an eighth."""

    def record(self, now: float) -> None:
        pause_s = now - self.last_at
        change_s = abs(pause_s - self._last_pause_s)
        if change_s <= _MIN_JITTER_S or change_s <= _jitter_s(min(pause_s, self._last_pause_s)):
            self.even_pauses += self.even_pauses < 2 * _REGULAR_PAUSES
        else:
            self.even_pauses = self.even_pauses * 7 // 8
        self._last_pause_s = pause_s
        if pause_s >= _MIN_PAUSE_S:
            if self.count:
                self._pauses.append(pause_s)
            self._steady_since = now
        elif now - self._steady_since >= _STEADY_S:
            self._was_steady = True
            if now - self._steady_since >= _FORGET_PAUSES_S:
                self._pauses.clear()
        self.count += 1
        self.last_at = now

    def snapshot(self) -> tuple[int, float, int]:
        return self.count, self.usual_pause_s, self.even_pauses

    def resume(self, snapshot: tuple[int, float, int], now: float) -> None:
        """Go on as if there had been an arrival just now."""
        self.count, pause_s, self.even_pauses = snapshot
        self._pauses.extend([pause_s] * 2)
        self.last_at = self._steady_since = now

    @property
    def is_regular(self) -> bool:
        """Whether the latest arrivals have followed a timer."""
        return self.even_pauses >= _REGULAR_PAUSES

    @property
    def usual_pause_s(self) -> float:
        if len(self._pauses) >= 2:
            return sorted(self._pauses)[-2]
        return _MIN_PAUSE_S if self._was_steady else max(self._pauses, default=_UNKNOWN_PAUSE_S)

    @property
    def overdue_s(self) -> float:
        """The pause after which an arrival is overdue. It is at least a second, which a network may take."""
        is_fast_timer = self.is_regular and len(self._pauses) < 2 and self._last_pause_s < _MIN_PAUSE_S
        return max(_MIN_PAUSE_S, 3 * (self._last_pause_s if is_fast_timer else self.usual_pause_s))

    def is_overdue(self, now: float) -> bool:
        return now - self.last_at > _MIN_PAUSE_S and now - self.last_at > self.overdue_s

    @property
    def known_pause_s(self) -> float:
        """The usual pause, which is short unless long ones have been seen."""
        return self.usual_pause_s if len(self._pauses) >= 2 else _MIN_PAUSE_S

    @property
    def patience_s(self) -> float:
        """How long a pause may last before it is a silence."""
        return max(_MIN_PATIENCE_S, 3 * self.usual_pause_s)


def _jitter_s(pause_s: float) -> float:
    return min(max(pause_s / 2, _MIN_JITTER_S), _MAX_JITTER_S) + _JITTER_SHARE * pause_s


def format_seconds(seconds: float) -> str:
    if seconds < 120:
        return f"{seconds:.3g} s"
    return f"{seconds / 60:.0f} min" if seconds < 7200 else f"{seconds / 3600:.0f} h"

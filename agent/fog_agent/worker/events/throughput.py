"""Measures how often and how late a source's examples are answered. Does no I/O."""

from __future__ import annotations

from collections import deque
from typing import Final

MIN_SAMPLE_INTERVAL_S: Final = 1.0
SAMPLES: Final = 10
"""The rate covers about this many seconds, or this many answers if they come more slowly."""


class Throughput:
    """Its figures have two digits, so that a steady source does not change every heartbeat."""

    def __init__(self) -> None:
        self.answers = 0
        self._lag_s = 0.0
        self._samples: deque[tuple[float, int]] = deque(maxlen=SAMPLES)
        """Recent times, each with the number of answers until then."""
        self._last_answer_at = 0.0

    def add(self, now: float, answers: int, lag_s: float) -> None:
        self.answers += answers
        self._lag_s = _two_digits(max(0.0, lag_s))
        self._last_answer_at = now
        if not self._samples or now - self._samples[-1][0] >= MIN_SAMPLE_INTERVAL_S:
            self._samples.append((now, self.answers))

    def rate(self, now: float) -> float:
        """Return the recent answers per second. It is 0 once they have stopped."""
        if not self._is_answering(now):
            return 0.0
        first_at, earlier_answers = self._samples[0]
        seconds = self._last_answer_at - first_at
        return _two_digits((self.answers - earlier_answers) / seconds) if seconds > 0 else 0.0

    def lag_s(self, now: float) -> float | None:
        """Return how late the last answer was, or None once the answers have stopped."""
        return self._lag_s if self._is_answering(now) else None

    def _is_answering(self, now: float) -> bool:
        if not self._samples:
            return False
        seconds = self._last_answer_at - self._samples[0][0]
        return now - self._last_answer_at <= max(seconds, SAMPLES * MIN_SAMPLE_INTERVAL_S)


def _two_digits(value: float) -> float:
    return float(f"{value:.2g}")

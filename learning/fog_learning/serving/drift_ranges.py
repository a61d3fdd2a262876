"""Learns the normal range of many statistics at once, and scores how far each lies outside its own (ADR 86).

Each window of requests gives one value of each statistic. The values are smoothed over a short and a long *span* of
windows: the short one finds a gross change quickly, and the long one finds a small change. The *bar* is the range of
the smoothed values seen so far, plus a margin on each side. Nothing here assumes that rows or windows are independent.

An *excursion* lasts from one time at which a statistic passes its centre to the next. It is learned only once it is
over, so a ramp never becomes normal, and only if it raised no alarm or has come again as part of a cycle.
"""

from __future__ import annotations

from typing import Final

import numpy as np

from fog_learning.core.arrays import Array
from fog_learning.serving.drift_windows import WindowSummary

SHORT_SPAN: Final = 3
"""The short span is smoothed by its median, so a single odd window changes nothing."""
LONG_SPAN: Final = 12
TRIMMED: Final = 2
"""The long span is smoothed by its mean, without this many windows at either extreme."""
MARGIN: Final = 4.0
"""The margin of a well-known statistic, in standard errors."""
EARLY_MARGIN: Final = 50.0
"""This, divided by the number of times that a statistic has crossed its centre, is added to MARGIN.

The crossings tell how much of its variety a statistic has shown. In six hours, white noise crosses about 20 times, and
a smooth daily cycle once or twice.
"""
NOISE_CROSSINGS: Final = 4
"""The noise of a window is known sooner than the range, as if there had been this many more crossings."""
INDEPENDENT_CROSSINGS: Final = 15
"""And this many more, if the windows differ no more than those of independent rows would."""
ERROR_PER_RANGE: Final = 0.06
"""The least standard error, as a share of the range. It decides for smooth signals, whose windows hardly differ."""
SETTLED_CROSSINGS: Final = 10
"""Until a statistic has crossed its centre this often, it learns each window within the bar at once."""
MARGIN_PER_TREND: Final = 4.0
"""Until then, its margin is also this many times its trend. So a smooth rise, however steep, is no alarm."""
SMOOTH_RANGE: Final = 1.5
"""A statistic is smooth if its range asks for this many times the margin that its noise does."""
CENTRE_WINDOWS: Final = 1200
"""The centre is the mean of about this many learned windows, a week at the default rate. So it follows the seasons."""
CENTRE_ZONE: Final = 0.1
"""Within this share of the margin, a statistic counts as being at its centre."""
GROSS_SCORE: Final = 2.0
"""A window with this score leaves the long span as soon as the short one is within its bar again."""
RECOVERED_SCORE: Final = 0.3
"""An excursion that has raised an alarm is not over until its score has fallen to this."""
MILD_SCORE: Final = 1.5
"""While the node learns, an alarm that stayed below this score and ended by itself is taken to have been false.

The score is twice this for a statistic that has not settled.
"""
BRIEF_S: Final = 1800.0
"""The same holds for an alarm of an output that is over within this time, since a rare class comes in bursts."""
GLIDE_STRAIGHTNESS: Final = 0.9
GLIDE_STEP: Final = 0.3
"""A statistic glides if most of its movement in a long span goes one way, and no step is a large share of that."""
DAY_S: Final = 86_400.0
WEEK_S: Final = 7 * DAY_S
LEARNING_S: Final = 2 * WEEK_S
"""The time in which a weekly cycle has come twice."""
CYCLE_SLACK_S: Final = 7200.0
"""How much earlier or later than the day or week before a part of a cycle may come."""

_WINDOWS, _VALUES, _CROSSINGS = 0, 1, 4
"""Positions in a total."""
_SPANS: Final = np.array([[SHORT_SPAN], [LONG_SPAN]])
_EMPTY: Final = np.array([np.inf, -np.inf]).reshape(2, 1, 1)


class NormalRanges:
    """The reference of some statistics. The last axis of each array runs over the statistics.

    A range has the shape (2, 2, statistics): its low and its high end, each for the short and the long span. A total
    has the shape (5, statistics): the number of windows, and the sums of their short values, of their squared steps
    from the window before, of the variances of their rows, and of their crossings.
    """

    def __init__(self, first_values: Array, is_settled: Array) -> None:
        count = len(first_values)
        self.recent = np.tile(first_values, (LONG_SPAN, 1))
        self.recent_rows = np.zeros(LONG_SPAN)
        self.centre = first_values.copy()
        self.sides = np.zeros((2, count))
        """On which side of the centre the last window and the last long span lay."""
        self.normal = np.tile(first_values, (2, 2, 1))
        self.accepted_width = np.zeros((2, count))
        """How much of the normal range an operator has added. That is no sign of noise, so it widens no margin."""
        self.totals = np.zeros((5, count))
        self.totals[_CROSSINGS] = SETTLED_CROSSINGS * is_settled
        self.excursion = np.tile(_EMPTY, (1, 2, count))
        self.excursion_totals = np.zeros((5, count))
        self.peak_score = np.zeros(count)
        self.alarm_ages = np.tile(_EMPTY[:, 0], (1, count))
        """The age of the reference at the first and the last alarm of the present excursion."""
        self.rejected = self.excursion.copy()
        """The range of the latest excursions that raised an alarm, which may yet turn out to be part of a cycle."""
        self.rejected_ages = self.alarm_ages.copy()
        self.accepting_windows = np.zeros(1)
        """How many more windows it takes until the long span lies wholly in the state that an operator has accepted."""

    def to_bytes(self) -> dict[str, bytes]:
        """Return the arrays by the names of their attributes, which are therefore part of the stored format."""
        return {name: array.astype("<f8").tobytes() for name, array in vars(self).items()}

    @classmethod
    def from_bytes(cls, stored: dict[str, bytes]) -> NormalRanges:
        """Reverse `to_bytes`. Raise KeyError or ValueError if the arrays do not fit together."""
        centre = np.frombuffer(stored["centre"], "<f8")
        ranges = cls(centre, np.zeros(len(centre)))
        for name, array in vars(ranges).items():
            array[...] = np.frombuffer(stored[name], "<f8").reshape(array.shape)
        return ranges

    def margins(self, summary: WindowSummary, age_s: float) -> Array:
        """Return the margin of each statistic for both spans, by which this new window is judged."""
        windows, _, squared_steps, row_variances, crossings = self.totals
        fewest_rows = np.min(self.recent_rows, where=self.recent_rows > 0, initial=summary.rows)
        if_independent = row_variances / fewest_rows
        # Half the mean squared step estimates the noise of a window, whatever the slower changes (von Neumann, 1941).
        variance = np.maximum(squared_steps / 2 * windows / np.maximum(windows - 1, 1), if_independent)
        independence = np.divide(if_independent, variance, out=np.zeros_like(variance), where=variance > 0)
        noise_crossings = crossings + NOISE_CROSSINGS + INDEPENDENT_CROSSINGS * independence
        for_noise = (MARGIN + EARLY_MARGIN / noise_crossings) * np.sqrt(variance / np.maximum(windows, 1) / _SPANS)
        width = self.normal[1] - self.normal[0] - self.accepted_width
        for_range = (MARGIN + EARLY_MARGIN / np.maximum(crossings, 1)) * ERROR_PER_RANGE * width
        is_unsettled = crossings < SETTLED_CROSSINGS
        for_trend = MARGIN_PER_TREND * summary.trends * is_unsettled
        margins = summary.widen(np.maximum(np.maximum(for_noise, for_range), for_trend))
        # While a smooth input still explores its range, it can flip the answer at once.
        is_smooth = for_range[0] > SMOOTH_RANGE * for_noise[0]
        if age_s < WEEK_S and (summary.is_input_level & is_unsettled & is_smooth).any():
            margins[:, summary.is_output] = np.inf
        return margins

    def add(self, summary: WindowSummary, margins: Array, age_s: float) -> Array:
        """Take a window, and return each statistic's score. Above 1, it is beyond the bar.

        `age_s` is the time since the first window. A statistic with an infinite margin learns whatever it sees.
        """
        self.recent = np.vstack([self.recent[1:], summary.values])
        self.recent_rows = np.append(self.recent_rows[1:], summary.rows)
        smoothed = self._smoothed(margins)
        if self.accepting_windows[0] > 0:
            self.accepting_windows -= 1
            self._accept_long_span(smoothed, margins)
        scores = self._scores(smoothed, margins)
        if age_s < LEARNING_S and (scores > 1).any():
            self._learn_cycles((scores > 1) & self._recurs(smoothed, margins, age_s))
            if age_s < WEEK_S:
                is_beyond = self._scores(smoothed, margins) > 1
                self._learn_slow_variation(is_beyond & ~summary.is_settled & self._glides_back())
            scores = self._scores(smoothed, margins)
        sides = np.sign([summary.values, smoothed[1]] - self.centre)
        crossed = sides * self.sides < 0
        self.sides = np.where(sides == 0, self.sides, sides)
        self._extend_excursion(smoothed, summary.row_variances, crossed[0], margins)
        self.peak_score = np.maximum(self.peak_score, scores)
        self.alarm_ages = np.where(scores > 1, _union(self.alarm_ages, np.full(2, age_s)), self.alarm_ages)

        is_at_centre = crossed[1] | (np.abs(smoothed[1] - self.centre) <= CENTRE_ZONE * margins[1])
        is_back = is_at_centre & (_excess(smoothed[0], self.normal[:, 0]) <= 0)
        is_unsettled = self.totals[_CROSSINGS] < SETTLED_CROSSINGS
        is_within_bar = scores <= np.where(self.peak_score > 1, RECOVERED_SCORE, 1)
        is_over = is_within_bar & (is_back | is_unsettled | np.isinf(margins[0]))
        is_mild = self._is_mild(is_unsettled, summary.is_output) if age_s < LEARNING_S else self.peak_score <= 1
        self._reject(is_over & ~is_mild)
        self._learn(is_over & is_mild)
        return scores

    def accept(self) -> None:
        """Make the present excursions normal, and what the long span shows until it has caught up with them."""
        latest = np.stack([self.recent[-SHORT_SPAN:].min(0), self.recent[-SHORT_SPAN:].max(0)])
        is_alarmed = self.peak_score > 1
        accepted = _union(self.normal, self.excursion)
        accepted[:, 0] = np.where(is_alarmed, _union(accepted[:, 0], latest), accepted[:, 0])
        self._widen(accepted)
        self._learn(np.ones_like(is_alarmed))
        self.centre = np.where(is_alarmed, self._short_values(), self.centre)
        self.accepting_windows[0] = LONG_SPAN

    def is_above_range(self, values: Array) -> Array:
        return np.asarray(values > self.normal[1, 0])

    def restart_spans(self) -> None:
        """Forget the recent windows, which show a fault that is over."""
        self.recent[:] = self.centre
        self.recent_rows[:] = 0

    def _short_values(self) -> Array:
        return np.asarray(np.sort(self.recent[-SHORT_SPAN:], 0)[SHORT_SPAN // 2])

    def _smoothed(self, margins: Array) -> Array:
        """Return the values over the short and the long span."""
        short = self._short_values()
        if not self.recent_rows.all():  # the long span is not full yet
            return np.stack([short, self.centre])
        # A gross change that is over would otherwise stay in the long span, and prolong the alarm.
        is_over = _excess(short, self.normal[:, 0]) <= margins[0]
        is_gross = _excess(self.recent, self.normal[:, 0]) > GROSS_SCORE * margins[0]
        recent = np.where(is_over & is_gross, short, self.recent)
        return np.stack([short, np.sort(recent, 0)[TRIMMED:-TRIMMED].mean(0)])

    def _scores(self, smoothed: Array, margins: Array) -> Array:
        return np.asarray(np.maximum(_excess(smoothed, self.normal) / margins, 0).max(0))

    def _is_mild(self, is_unsettled: Array, is_output: Array) -> Array:
        """Whether each present excursion may be learned while the node learns, although it may have raised an alarm."""
        is_brief = self.alarm_ages[1] - self.alarm_ages[0] < BRIEF_S
        is_low = self.peak_score <= np.where(is_unsettled, 2 * MILD_SCORE, MILD_SCORE)
        return np.asarray(is_low | (is_output & is_brief))

    def _recurs(self, smoothed: Array, margins: Array, age_s: float) -> Array:
        """Whether each statistic is where an excursion was at this time a day or a week ago."""
        first, last = self.rejected_ages
        earlier = age_s - np.array([[DAY_S], [WEEK_S]])
        is_on_time = ((first - CYCLE_SLACK_S <= earlier) & (earlier <= last + CYCLE_SLACK_S)).any(0)
        if not is_on_time.any():
            return np.asarray(is_on_time)
        both = _union(self.normal, self.rejected)[:, 0]
        tolerance = np.maximum(margins[0], MARGIN * ERROR_PER_RANGE * (both[1] - both[0]))
        return np.asarray(is_on_time & (_excess(smoothed[0], both) <= tolerance))

    def _learn_cycles(self, chosen: Array) -> None:
        self.normal = np.where(chosen, _union(self.normal, self.rejected), self.normal)
        self.rejected_ages = np.where(chosen, _EMPTY[:, 0], self.rejected_ages)
        self.peak_score[chosen] = 0

    def _glides_back(self) -> Array:
        """Whether each statistic has moved smoothly towards its centre throughout the long span."""
        steps = np.diff(self.recent, axis=0)
        progress = steps.sum(0) * np.sign(self.centre - self.recent[0])
        is_straight = progress > GLIDE_STRAIGHTNESS * np.abs(steps).sum(0)
        return np.asarray(is_straight & (np.abs(steps).max(0) < GLIDE_STEP * progress))

    def _learn_slow_variation(self, chosen: Array) -> None:
        """Learn these excursions. They show that the reference was only a calm spell of a slow signal."""
        self._learn(chosen)
        self.centre = np.where(chosen, self.normal[:, 0].mean(0), self.centre)
        self.totals[_CROSSINGS, chosen] = 0

    def _extend_excursion(self, smoothed: Array, row_variances: Array, crossed: Array, margins: Array) -> None:
        self.excursion = _union(self.excursion, np.stack([smoothed, smoothed]))
        # A window beyond the bar is a glitch or a change, and no measure of the noise.
        is_usual = (_excess(self.recent[-2:], self.normal[:, 0]) <= margins[0]).all(0)
        squared_step = np.square(self.recent[-1] - self.recent[-2])
        terms = np.stack([np.ones_like(squared_step), smoothed[0], squared_step, row_variances, crossed])
        self.excursion_totals += np.where(is_usual, terms, 0)

    def _learn(self, chosen: Array) -> None:
        """Add the present excursions of the chosen statistics to the reference."""
        self.normal = np.where(chosen, _union(self.normal, self.excursion), self.normal)
        added = np.where(chosen, self.excursion_totals, 0)
        self.totals += added
        windows = np.maximum(np.clip(self.totals[_WINDOWS], 1, CENTRE_WINDOWS), added[_WINDOWS])
        self.centre = self.centre + (added[_VALUES] - added[_WINDOWS] * self.centre) / windows
        self._end_excursions(chosen)

    def _reject(self, chosen: Array) -> None:
        """Drop the present excursions of the chosen statistics, but remember those that may be part of a cycle."""
        if not chosen.any():
            return
        began_at = self.alarm_ages[0]
        is_new_time = chosen & (began_at < WEEK_S)  # later on, the node has seen each hour of the week without it
        is_same_day = began_at < self.rejected_ages[0] + DAY_S
        is_same_day &= np.isfinite(self.rejected_ages[0])
        rejected = np.where(is_same_day, _union(self.rejected, self.excursion), self.excursion)
        ages = np.where(is_same_day, _union(self.rejected_ages, self.alarm_ages), self.alarm_ages)
        self.rejected = np.where(is_new_time, rejected, self.rejected)
        self.rejected_ages = np.where(is_new_time, ages, self.rejected_ages)
        self._end_excursions(chosen)

    def _end_excursions(self, chosen: Array) -> None:
        self.excursion = np.where(chosen, _EMPTY, self.excursion)
        self.alarm_ages = np.where(chosen, _EMPTY[:, 0], self.alarm_ages)
        self.excursion_totals[:, chosen] = 0
        self.peak_score[chosen] = 0

    def _accept_long_span(self, smoothed: Array, margins: Array) -> None:
        """Make the long span normal, unless the short one shows a further change."""
        is_accepted = _excess(smoothed[0], self.normal[:, 0]) <= margins[0]
        self._widen(np.where(is_accepted, _union(self.normal, np.stack([smoothed, smoothed])), self.normal))

    def _widen(self, accepted: Array) -> None:
        self.accepted_width += (accepted[1] - accepted[0]) - (self.normal[1] - self.normal[0])
        self.normal = accepted


def _union(one: Array, other: Array) -> Array:
    """Return the smallest ranges that contain both. The first axis holds the low and the high end."""
    return np.stack([np.minimum(one[0], other[0]), np.maximum(one[1], other[1])])


def _excess(values: Array, ranges: Array) -> Array:
    """Return how far the values lie outside the ranges. It is negative inside."""
    return np.asarray(np.maximum(ranges[0] - values, values - ranges[1]))

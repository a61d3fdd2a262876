"""Follows one series of a log as a node follows a machine, but many windows at a time."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime
from typing import Any, Final, NamedTuple

import numpy as np

from fog_agent.worker.alarms.causes import TypicalCauses
from fog_agent.worker.alarms.episodes import Episodes, Finding, LiveEpisode
from fog_agent.worker.events.changes import ChangeFilter
from fog_agent.worker.events.messages import Answer
from fog_common.wire.data.anomalies import SCORE_OUTPUT
from fog_common.wire.data.baselines import CAUSE_COLUMNS_OUTPUT, CAUSE_VALUES_OUTPUT, VIEWS_OUTPUT, LearnedMachine
from fog_common.wire.serving.alarms import MIN_JOIN_S, WATCH_HOLD_S, MachineId
from fog_common.wire.serving.deployment import Signature
from fog_learning.core.arrays import Array
from fog_learning.data.series.machines import GroupRows
from fog_learning.data.series.timeline import HOUR_S, format_time
from fog_learning.serving.inference.baseline_answers import MIN_CAUSE_SHARE, baseline_answers
from fog_learning.serving.inference.judged_answers import judge_answer, trend_text, views_of, views_of_scores
from fog_learning.sums.baseline.changes.machine import MachineChanges, Status
from fog_learning.sums.baseline.outputs import LongWindow
from foglearn.log_replay.stored_log import StoredLog, StoredSeries

MAX_POINTS: Final = 4000
Outputs = dict[str, Array]


@dataclass
class Span:
    """Its rows are counted within its series."""

    first: int
    last: int
    start: float
    end: float


@dataclass
class _Alarm:
    live: LiveEpisode
    span: Span
    peak: float = 0.0
    causes: TypicalCauses = field(default_factory=TypicalCauses)


class Batch(NamedTuple):
    """Judged windows. `numbers` has each one's place in `statuses`."""

    times: Array
    outputs: Outputs
    views: Array
    ratios: Array
    statuses: Sequence[Status]
    numbers: Array


class _Hold:
    """A node's hold time. Its clock counts only the answers that it gets, so those that change nothing can be skipped."""

    def __init__(self) -> None:
        self.is_changing, self._is_held = True, False  # the first answers tell it the pace
        self._filter, self._time = ChangeFilter(WATCH_HOLD_S), 0.0

    def follow(self, is_bad: bool, step_s: float) -> bool:
        if self.is_changing or is_bad != self._is_held:
            self._time += step_s
            if self._filter.event(Answer("", self._time, self._time, 0, {"anomaly": is_bad})):
                self._is_held = is_bad
            self.is_changing = not self._filter.shortest_change_s
        return self._is_held


class SeriesReplay:
    """All that passes from one part of a series to the next is in this class.

    Args:
        is_needed: For each of the model's quantities, whether this machine is judged by it.
    """

    def __init__(
        self, log: StoredLog, series: StoredSeries, signature: Signature, machine: LearnedMachine, is_needed: Array
    ) -> None:
        assert signature.windows and signature.baselines
        self.log, self.series, self.machine, self.is_needed = log, series, machine, is_needed
        self.has_timestamps = log.time is not None and log.time.kind == "time"
        self._signature, self._windowing = signature, signature.windows
        # What a node remembers of its machine.
        self._long_window = LongWindow(machine.long_rows, signature.windows, len(is_needed))
        self._changes, self._hold = MachineChanges(), _Hold()
        self._changes.use(machine, signature.windows, signature.baselines.conditions)
        self._episodes = Episodes("log", MachineId("log"))
        self._strongest: Finding | None = None
        """Of the bad answers that wait for the hold time."""
        self._last_answer: tuple[float, float, int] | None = None
        """Its time in the log, its steady time and its run."""
        # What the report and the drawing need.
        self.done_rows = self.windows = self.anomalies = self.incomplete_rows = 0
        self.anomalous: list[Span] = []
        self.marked: list[Span] = []
        self.first_missing: dict[str, str] = {}
        """For each quantity that lacks values, the time of the first."""
        self.blame = Counter[str]()
        self.ratios: list[tuple[Array, Array]] = []
        self._turned_back: set[int] = set()
        """The rows at which the clock has gone back by an hour."""
        self._alarms: dict[str, _Alarm] = {}
        self._beginnings: list[int] = []
        """The rows at which an alarm has begun or recurred."""
        self._was_anomaly = False

    def batches(self, ask: Callable[[Array, Array], Outputs], size: int) -> Iterator[Batch]:
        """Yield up to `size` windows at once. `ask` takes windows and their histories."""
        length, step, tail = self._windowing.length, self._windowing.step, None
        for found, is_fault in self.log.parts(self.series):
            found.rows[:] = self.done_rows + np.arange(len(found.rows))
            found.values[:, ~self.is_needed] = np.nan
            is_missing = np.isnan(found.values) & self.is_needed
            self.incomplete_rows += int(is_missing.any(1).sum())
            for column in np.flatnonzero(is_missing.any(0)).tolist() if self.incomplete_rows else ():
                (first,) = self._time_texts(found.times[is_missing[:, column]][:1])
                self.first_missing.setdefault(self._signature.features[column], first)
            if is_fault is not None:
                _add_spans(
                    self.marked, is_fault, found, bool(self.marked) and self.marked[-1].last + 1 == self.done_rows
                )
            rows = tail.followed_by(found) if tail else found
            self._turned_back.update(rows.rows[1:][np.diff(rows.times) <= 0].tolist())
            all_ends = rows.window_ends(length, step, self.is_needed)
            ends = all_ends[rows.rows[all_ends] >= self.done_rows]
            for start in range(0, len(ends), size):
                last_rows = rows.take(batch := ends[start : start + size])
                windows = rows.windows(batch, length)
                outputs = ask(windows, self._long_window.add_all(last_rows.times, windows))
                yield self._follow(last_rows, outputs)
            # The latest window stays, since the next ones count their steps from it.
            latest_end = all_ends[all_ends >= len(rows.rows) - step].min(initial=len(rows.rows))
            tail = rows.take(np.arange(max(0, latest_end - length + 1), len(rows.rows)))
            self.done_rows += len(found.rows)

    def answers(self, batch: Batch) -> list[dict[str, Any]]:
        return [
            {
                "row": f"{self.series.group} {text}".lstrip(),
                "answer": "anomaly" if each["anomaly"] else "normal",
                **each,
            }
            for text, each in zip(self._time_texts(batch.times), self._fields(batch, slice(None)), strict=True)
        ]

    def alarms(self) -> Iterator[dict[str, Any]]:
        firsts, lasts = _edges(self.marked)
        for alarm in self._alarms.values():
            is_marked = firsts.searchsorted(alarm.span.last, "right") > lasts.searchsorted(
                alarm.span.first - self._windowing.length
            )
            yield self._describe(alarm.span) | {
                "kind": alarm.live.episode.kind,
                "trend": alarm.live.episode.reason,
                "peak": alarm.peak,
                "causes": alarm.causes.choose(),
                "occurrences": alarm.live.episode.count,
                "marked": bool(is_marked) if self.log.has_marks else None,
            }

    def faults(self) -> Iterator[dict[str, Any]]:
        """A fault is caught if an alarm begins while a window holds it. One that stood before catches nothing."""
        beginnings = np.array(self._beginnings)
        for span in self.marked:
            before, by_its_end = beginnings.searchsorted([span.first, span.last + self._windowing.length + 1])
            yield self._describe(span) | {"caught": bool(by_its_end > before)}

    def _follow(self, ends: GroupRows, outputs: Outputs) -> Batch:
        """Judge the windows as a node does, and keep what the report and the drawing need of them."""
        views = views_of(outputs[VIEWS_OUTPUT]) if VIEWS_OUTPUT in outputs else views_of_scores(outputs[SCORE_OUTPUT])
        columns = outputs[CAUSE_COLUMNS_OUTPUT].clip(0, len(self.is_needed) - 1)
        names = np.array(self._signature.features, object)
        statuses, ratios = zip(*self._changes.follow(ends.times, views, names[columns[:, 0]].tolist()), strict=True)
        numbers = np.repeat(np.arange(len(ratios)), [*map(len, ratios)])
        batch = Batch(ends.times, outputs, views, np.concatenate(ratios), statuses, numbers)
        is_anomaly = np.array([each.alarms > 0 for each in statuses])[numbers]
        _add_spans(self.anomalous, is_anomaly, ends, self._was_anomaly)
        self._was_anomaly = bool(is_anomaly[-1])
        self.windows, self.anomalies = self.windows + len(views), self.anomalies + int(is_anomaly.sum())
        self.ratios.append(thinned(ends.times, batch.ratios, self.series.rows // self._windowing.step))
        self.blame.update(names[columns[is_anomaly, 0]])
        is_slight = outputs[CAUSE_VALUES_OUTPUT][:, :, :2].sum(-1) < MIN_CAUSE_SHARE
        self._join(ends, batch, is_anomaly, names[np.where(is_slight, columns[:, :1], columns)])
        return batch

    def _join(self, ends: GroupRows, batch: Batch, is_anomaly: Array, blamed: Array) -> None:
        """Give the answers to the episodes of a node with the hold time of `fogctl watch`."""
        times, span_s = ends.times, max(self.machine.long_rows, self._windowing.length) * (self._windowing.period or 1)
        if not self.has_timestamps:  # then only the model's own span joins recurrences
            times, span_s = times * MIN_JOIN_S / span_s, MIN_JOIN_S
        last_time, last_at, last_run = self._last_answer or (times[0], 1.0, 0)
        steps = abs(np.diff(times, prepend=last_time))
        steady, is_after_gap = last_at + steps.cumsum(), np.diff(ends.runs, prepend=last_run) != 0
        self._last_answer = times[-1], steady[-1], ends.runs[-1]
        anomalies, place, alarm, earlier = np.append(np.flatnonzero(is_anomaly), len(times)), -1, None, None
        flags, numbers, ratios, gaps = (
            each.tolist() for each in (is_anomaly, batch.numbers, batch.ratios, is_after_gap)
        )
        spans: list[Span] = []
        while (place := place + 1) < len(times):
            if not (flags[place] or self._episodes.unended() or self._hold.is_changing):
                place = int(anomalies[anomalies.searchsorted(place)])
            if place == len(times):
                break
            status, ratio = batch.statuses[numbers[place]], ratios[place]
            if gaps[place]:
                self._episodes.interrupt(steady.item(place) - steps.item(place))
            is_held = self._hold.follow(bool(status.sudden), steps.item(place))
            # Most answers of a long alarm only prolong it.
            is_as_before = is_held == bool(status.sudden) and status is earlier
            if not (is_as_before and alarm and alarm.live.is_no_news(ratio, blamed[place]) and alarm.causes.skips()):
                alarm, earlier = (
                    self._take(steady.item(place), batch, place, is_held, span_s + WATCH_HOLD_S, ends),
                    status,
                )
                spans = [self._alarms[each.episode.key].span for each in self._episodes.unended()]
            for span in spans if flags[place] else ():
                span.last, span.end = ends.rows.item(place), ends.times.item(place)
            if alarm:
                alarm.peak = max(alarm.peak, ratio)

    def _take(
        self, at: float, batch: Batch, place: int, is_held: bool, span_s: float, ends: GroupRows
    ) -> _Alarm | None:
        """Give one answer to the episodes, and return the alarm that has grown by it."""
        status, (answer,) = batch.statuses[batch.numbers[place]], self._fields(batch, slice(place, place + 1))
        row, time, causes = int(ends.rows[place]), float(ends.times[place]), answer["causes"]
        finding = Finding(
            bool(status.sudden), answer["ratio"], tuple(each["quantity"] for each in causes), status.sudden
        )
        trend = trend_text(causes, status.doubled_in * self.has_timestamps) if status.slow else ""
        growth = self._episodes.on_status(at, status, finding, trend, span_s)
        strongest = max(finding, self._strongest or finding, key=lambda each: each.ratio or 0.0)
        alarming = strongest if is_held and finding.is_bad else None
        self._strongest = strongest if finding.is_bad and not is_held else None
        growth = self._episodes.on_answer(at, "anomaly", finding, alarming, not is_held, span_s) or growth
        self._episodes.drop_over(at)
        for live in self._episodes.unended():
            self._alarms.setdefault(live.episode.key, _Alarm(live, Span(row, row, time, time)))
        if growth is None:
            return None
        self._beginnings += [row] * growth.has_begun
        (alarm := self._alarms[growth.live.episode.key]).causes.add(finding.ratio, causes, growth.is_peak)
        return alarm

    def _fields(self, batch: Batch, index: slice) -> Iterator[dict[str, Any]]:
        outputs = {name: each[index].tobytes() for name, each in batch.outputs.items()}
        judged = zip(batch.numbers[index].tolist(), batch.ratios[index].tolist(), batch.views[index], strict=True)
        for fields, (number, ratio, views) in zip(baseline_answers(self._signature, outputs), judged, strict=True):
            judge_answer(fields, self._signature, batch.statuses[number], ratio, views)
            yield fields

    def _time_texts(self, times: Array) -> list[str]:
        if self.log.time is None:
            return [f"row {time:.0f}" for time in times]
        column = replace(self.log.time, values=times)
        return [format_time(column, row) for row in range(len(times))]

    def _describe(self, span: Span) -> dict[str, Any]:
        start, end = self._time_texts(np.array([span.start, span.end]))
        if self.has_timestamps and not start.endswith("Z"):  # programs get the offset of this computer's zone
            start, end = (text + datetime.fromisoformat(text).astimezone().isoformat()[-6:] for text in (start, end))
        seconds = span.end - span.start + HOUR_S * sum(span.first < row <= span.last for row in self._turned_back)
        times = {"start": start, "end": end, "duration_s": seconds if self.has_timestamps else None}
        return {"machine": self.series.machine, **times, "rows": span.last - span.first + 1}


def runs_of(mask: Array) -> list[tuple[int, int]]:
    """Return the first and the last index of each run of true values."""
    edges = np.flatnonzero(np.diff(mask, prepend=False, append=False)).reshape(-1, 2)
    return [(first, end - 1) for first, end in edges.tolist()]


def thinned(times: Array, values: Array, total: int) -> tuple[Array, Array]:
    """Take a part of `total` points, and keep the lowest and the highest of each stretch, so that no spike is lost."""
    starts = np.arange(0, len(times), 1 + total // MAX_POINTS)
    extremes = np.stack([np.fmin.reduceat(values, starts), np.fmax.reduceat(values, starts)], 1)
    return times[starts].repeat(2), extremes.reshape(-1, *values.shape[1:])


def _add_spans(spans: list[Span], mask: Array, rows: GroupRows, is_last_open: bool) -> None:
    for run in map(list, runs_of(mask)):
        span = Span(*rows.rows[run].tolist(), *rows.times[run].tolist())
        if is_last_open and not run[0]:
            spans[-1].last, spans[-1].end = span.last, span.end
        else:
            spans.append(span)


def _edges(spans: list[Span]) -> tuple[Array, Array]:
    return np.array([span.first for span in spans]), np.array([span.last for span in spans])

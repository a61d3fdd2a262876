"""Follows one series of a log as a node follows a machine, but many windows at a time."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from datetime import datetime
from math import isfinite
from typing import Any, Final

import numpy as np

from fog_agent.worker.alarms.causes import TypicalCauses
from fog_agent.worker.alarms.episodes import Episodes, Finding, LiveEpisode
from fog_common.wire.data.anomalies import ANOMALY_OUTPUT, SCORE_OUTPUT
from fog_common.wire.data.baselines import CAUSE_COLUMNS_OUTPUT, CAUSE_VALUES_OUTPUT, LearnedMachine
from fog_common.wire.serving.alarms import MIN_JOIN_S, MachineId
from fog_common.wire.serving.deployment import Signature
from fog_learning.core.arrays import Array
from fog_learning.data.series.machines import GroupRows
from fog_learning.data.series.timeline import HOUR_S, format_time
from fog_learning.serving.inference.baseline_answers import CLEAR_RATIO, MIN_CAUSE_SHARE, baseline_answers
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


class SeriesReplay:
    """All that passes from one part of a series to the next is in this class.

    Args:
        is_needed: For each of the model's quantities, whether this machine is judged by it.
    """

    def __init__(
        self, log: StoredLog, series: StoredSeries, signature: Signature, machine: LearnedMachine, is_needed: Array
    ) -> None:
        assert signature.windows
        self.log, self.series, self.machine, self.is_needed = log, series, machine, is_needed
        self.has_timestamps = log.time is not None and log.time.kind == "time"
        self._signature, self._windowing = signature, signature.windows
        # What a node remembers of its machine.
        self._long_window = LongWindow(machine.long_rows, signature.windows, len(is_needed))
        self._is_in_deadband = False
        self._episodes = Episodes("log", MachineId("log"))
        self._last_answer: tuple[float, float, int] | None = None
        """Its time in the log, its steady time and its run."""
        # What the report and the drawing need.
        self.done_rows = self.windows = self.anomalies = self.incomplete_rows = 0
        self.anomalous: list[Span] = []
        self.marked: list[Span] = []
        self.blame = Counter[str]()
        self.ratios: list[tuple[Array, Array]] = []
        self._turned_back: set[int] = set()
        """The rows at which the clock has gone back by an hour."""
        self._alarms: dict[str, _Alarm] = {}

    def batches(self, ask: Callable[[Array, Array], Outputs], size: int) -> Iterator[tuple[Array, Outputs]]:
        """Yield the times and the outputs of up to `size` windows at once. `ask` takes windows and their histories."""
        length, step, tail = self._windowing.length, self._windowing.step, None
        for found, is_fault in self.log.parts(self.series):
            found.rows[:] = self.done_rows + np.arange(len(found.rows))
            found.values[:, ~self.is_needed] = np.nan
            self.incomplete_rows += int(np.isnan(found.values[:, self.is_needed]).any(1).sum())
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
                self._follow(last_rows, outputs)
                yield last_rows.times, outputs
            # The latest window stays, since the next ones count their steps from it.
            latest_end = all_ends[all_ends >= len(rows.rows) - step].min(initial=len(rows.rows))
            tail = rows.take(np.arange(max(0, latest_end - length + 1), len(rows.rows)))
            self.done_rows += len(found.rows)

    def answers(self, times: Array, outputs: Outputs) -> list[dict[str, Any]]:
        return [
            {
                "row": f"{self.series.group} {text}".lstrip(),
                "answer": "anomaly" if each["anomaly"] else "normal",
                **each,
            }
            for text, each in zip(self._time_texts(times), self._fields(outputs, slice(None)), strict=True)
        ]

    def alarms(self) -> Iterator[dict[str, Any]]:
        firsts, lasts = _edges(self.marked)
        for alarm in self._alarms.values():
            is_marked = firsts.searchsorted(alarm.span.last, "right") > lasts.searchsorted(
                alarm.span.first - self._windowing.length
            )
            yield self._describe(alarm.span) | {
                "peak": alarm.peak,
                "causes": alarm.causes.choose(),
                "occurrences": alarm.live.episode.count,
                "marked": bool(is_marked) if self.log.has_marks else None,
            }

    def faults(self) -> Iterator[dict[str, Any]]:
        """A fault is caught if an anomaly begins while a window holds it. One that stood before catches nothing."""
        beginnings, _ = _edges(self.anomalous)
        for span in self.marked:
            before, by_its_end = beginnings.searchsorted([span.first, span.last + self._windowing.length + 1])
            yield self._describe(span) | {"caught": bool(by_its_end > before)}

    def _follow(self, ends: GroupRows, outputs: Outputs) -> None:
        """Apply the deadband to `outputs`, and keep what the report and the drawing need of them."""
        scores, is_above = outputs[SCORE_OUTPUT], outputs[ANOMALY_OUTPUT]
        is_decisive = np.append(True, is_above | (scores < CLEAR_RATIO))
        states = np.append(self._is_in_deadband, is_above)[np.flatnonzero(is_decisive)[is_decisive.cumsum() - 1]]
        is_anomaly = outputs[ANOMALY_OUTPUT] = states[1:]
        _add_spans(self.anomalous, is_anomaly, ends, self._is_in_deadband)
        self._is_in_deadband = bool(states[-1])
        self.windows, self.anomalies = self.windows + len(scores), self.anomalies + int(is_anomaly.sum())
        self.ratios.append(thinned(ends.times, scores, self.series.rows // self._windowing.step))
        self._join(ends, outputs, np.flatnonzero(states[:-1] | is_anomaly))

    def _join(self, ends: GroupRows, outputs: Outputs, index: Array) -> None:
        """Give the anomalies, and the answer after each, to the episodes of a node that has no hold time."""
        times, span_s = ends.times, max(self.machine.long_rows, self._windowing.length) * (self._windowing.period or 1)
        if not self.has_timestamps:  # then only the model's own span joins recurrences
            times, span_s = times * MIN_JOIN_S / span_s, MIN_JOIN_S
        last_time, last_at, last_run = self._last_answer or (times[0], 1.0, 0)
        steady = np.append(last_at, abs(np.diff(times, prepend=last_time))).cumsum()
        self._last_answer = times[-1], steady[-1], ends.runs[-1]
        columns = outputs[CAUSE_COLUMNS_OUTPUT][index].clip(0, len(self.is_needed) - 1)
        is_slight = outputs[CAUSE_VALUES_OUTPUT][index, :, :2].sum(-1) < MIN_CAUSE_SHARE
        blamed = np.array(self._signature.features, object)[np.where(is_slight, columns[:, :1], columns)]
        is_after_gap = np.diff(ends.runs, prepend=last_run) != 0
        arrays = (outputs[ANOMALY_OUTPUT], outputs[SCORE_OUTPUT], is_after_gap, ends.rows, ends.times)
        answers = zip(index.tolist(), blamed.tolist(), *(each[index].tolist() for each in arrays), strict=True)
        self.blame.update(blamed[:, 0])
        alarm = None
        for place, names, is_bad, score, follows_gap, row, time in answers:
            if follows_gap:
                self._episodes.interrupt(steady[place])
            # Most answers of a long alarm only prolong it.
            if not (is_bad and alarm and alarm.live.is_no_news(score, names) and alarm.causes.skips()):
                (answer,) = self._fields(outputs, slice(place, place + 1))
                ratio, at, causes = answer["ratio"], steady[place + 1].item(), answer["causes"]
                finding = Finding(is_bad, ratio, tuple(cause["quantity"] for cause in causes))
                growth = self._episodes.on_answer(
                    at, "anomaly", finding, finding if is_bad else None, not is_bad, span_s
                )
                if growth is None:
                    self._episodes.drop_over(at)
                    continue
                alarm = self._alarms.setdefault(
                    growth.live.episode.key, _Alarm(growth.live, Span(row, row, time, time))
                )
                alarm.causes.add(ratio, causes, growth.is_peak)
            alarm.span.last, alarm.span.end, alarm.peak = row, time, max(alarm.peak, score if isfinite(score) else 0.0)

    def _fields(self, outputs: Outputs, index: slice) -> Iterator[dict[str, Any]]:
        return baseline_answers(self._signature, {name: each[index].tobytes() for name, each in outputs.items()})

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

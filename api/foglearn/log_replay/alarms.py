"""Joins the anomalies of a replayed log into alarms, and compares them with the faults that the log marks."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import numpy as np

from fog_agent.worker.alarms.causes import TypicalCauses
from fog_agent.worker.alarms.episodes import Episodes, Finding, LiveEpisode
from fog_common.wire.data.baselines import LearnedMachine
from fog_common.wire.data.windows import Windowing
from fog_common.wire.serving.alarms import MIN_JOIN_S, MachineId
from fog_learning.core.arrays import Array
from fog_learning.data.series.machines import GroupRows
from fog_learning.data.series.timeline import format_time
from fog_learning.data.tables.reader import Column


class Replay(NamedTuple):
    """The answers for one series. Rows are counted within it, and `ends` has the last one of each answer's window."""

    rows: GroupRows
    machine: LearnedMachine
    ends: Array
    answers: list[dict[str, Any]]
    time: Column | None
    is_fault: Array | None

    @property
    def has_timestamps(self) -> bool:
        return self.time is not None and self.time.kind == "time"

    def time_text(self, row: int) -> str:
        in_table = int(self.rows.rows[row])
        return f"row {in_table + 1}" if self.time is None else format_time(self.time, in_table)

    def span(self, first: int, last: int) -> dict[str, Any]:
        seconds = float(self.rows.times[last] - self.rows.times[first]) if self.has_timestamps else None
        times = {"start": self.time_text(first), "end": self.time_text(last), "duration_s": seconds}
        return {"machine": self.rows.machine, **times, "rows": int(last - first + 1)}

    def anomalous_runs(self) -> list[tuple[int, int]]:
        return runs_of(np.array([answer["anomaly"] for answer in self.answers], bool))


@dataclass
class _Alarm:
    live: LiveEpisode
    first: int
    last: int = 0
    peak: float = 0.0
    causes: TypicalCauses = field(default_factory=TypicalCauses)


def runs_of(mask: Array) -> list[tuple[int, int]]:
    """Return the first and the last index of each run of true values."""
    edges = np.flatnonzero(np.diff(mask, prepend=False, append=False)).reshape(-1, 2)
    return [(first, end - 1) for first, end in edges.tolist()]


def alarms_of(replay: Replay, windowing: Windowing) -> Iterator[dict[str, Any]]:
    for alarm in _joined(replay, windowing):
        first, last = replay.ends[[alarm.first, alarm.last]].tolist()
        yield replay.span(first, last) | {
            "peak": alarm.peak,
            "causes": alarm.causes.choose(),
            "occurrences": alarm.live.episode.count,
            "marked": None
            if replay.is_fault is None
            else bool(replay.is_fault[max(0, first - windowing.length) : last + 1].any()),
        }


def faults_of(replay: Replay, windowing: Windowing) -> Iterator[dict[str, Any]]:
    """A fault is caught if an anomaly begins while a window holds it. One that stood before catches nothing."""
    assert replay.is_fault is not None
    beginnings = replay.ends[[first for first, _ in replay.anomalous_runs()]]
    for first, last in runs_of(replay.is_fault):
        yield replay.span(first, last) | {
            "caught": bool(((beginnings >= first) & (beginnings <= last + windowing.length)).any())
        }


def _joined(replay: Replay, windowing: Windowing) -> list[_Alarm]:
    """Give the answers to the episodes of a node that has no hold time."""
    times, runs = replay.rows.times[replay.ends], replay.rows.runs[replay.ends].tolist()
    span_s = max(replay.machine.long_rows, windowing.length) * (windowing.period or 1)
    if not replay.has_timestamps:  # then only the model's own span joins recurrences
        times, span_s = times * MIN_JOIN_S / span_s, MIN_JOIN_S
    steady = (1 + abs(np.diff(times, prepend=times[:1])).cumsum()).tolist()
    episodes, alarms = Episodes("log", MachineId("log")), dict[str, _Alarm]()
    for first, last in replay.anomalous_runs():
        for index, answer in enumerate(replay.answers[first : last + 2], first):
            at, causes = steady[index], answer["causes"]
            finding = Finding(answer["anomaly"], answer["ratio"], tuple(cause["quantity"] for cause in causes))
            if index > first and runs[index] != runs[index - 1]:
                episodes.interrupt(steady[index - 1])
            episodes.on_answer(at, "anomaly", finding)
            if not finding.is_bad:
                episodes.end(at)
                episodes.drop_over(at)
                break
            live, _, is_peak, _ = episodes.on_alarm(at, "anomaly", finding, span_s)
            alarm = alarms.get(live.episode.key) or alarms.setdefault(live.episode.key, _Alarm(live, index))
            alarm.last, alarm.peak = index, max(alarm.peak, finding.ratio or 0.0)
            alarm.causes.add(finding.ratio, causes, is_peak)
    return [*alarms.values()]

"""Joins the anomalies of a replayed log into alarms, and compares them with the faults that the log marks."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

import numpy as np

from fog_common.wire.data.baselines import LearnedMachine
from fog_common.wire.data.windows import Windowing
from fog_learning.core.arrays import Array
from fog_learning.data.series.machines import GroupRows
from fog_learning.data.series.timeline import format_time
from fog_learning.data.tables.reader import Column

JOIN_S: Final = 300.0
"""A recurrence joins an alarm within this time, or within the long window if that is longer."""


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
    first: int
    last: int
    quantities: set[str]
    occurrences: int = 1


def runs_of(mask: Array) -> list[tuple[int, int]]:
    """Return the first and the last index of each run of true values."""
    edges = np.flatnonzero(np.diff(mask, prepend=False, append=False)).reshape(-1, 2)
    return [(first, end - 1) for first, end in edges.tolist()]


def alarms_of(replay: Replay, windowing: Windowing) -> Iterator[dict[str, Any]]:
    times = replay.rows.times[replay.ends]
    join_rows = max(replay.machine.long_rows, windowing.length)
    max_pause = max(join_rows * (windowing.period or 1), JOIN_S * replay.has_timestamps)
    alarms: list[_Alarm] = []
    for first, last in replay.anomalous_runs():
        shares = _shares(replay.answers[first : last + 1])
        quantities = {name for name, share in shares.items() if 2 * share >= max(shares.values())}
        recent = (alarm for alarm in reversed(alarms[-100:]) if times[first] - times[alarm.last] <= max_pause)
        if (joined := next((alarm for alarm in recent if alarm.quantities & quantities), None)) is None:
            alarms.append(_Alarm(first, last, quantities))
        else:
            joined.last = last
            joined.occurrences += 1
    for alarm in alarms:
        first, last = replay.ends[[alarm.first, alarm.last]].tolist()
        answers = [answer for answer in replay.answers[alarm.first : alarm.last + 1] if answer["anomaly"]]
        yield replay.span(first, last) | {
            "peak": max(answer["ratio"] or 0.0 for answer in answers),
            "causes": _telling_causes(answers, alarm.quantities),
            "occurrences": alarm.occurrences,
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


def _shares(answers: list[dict[str, Any]]) -> Counter[str]:
    shares = Counter[str]()
    for answer in answers:
        shares.update({cause["quantity"]: cause["share"] for cause in answer["causes"]})
    return shares


def _telling_causes(answers: list[dict[str, Any]], quantities: set[str]) -> Any:
    """Return the causes of a typical answer of the alarm. The peak is often the jump with which a fault begins."""
    explained = [answer for answer in answers if answer["causes"] and answer["causes"][0]["quantity"] in quantities]
    by_kind: dict[tuple[str, str], list[dict[str, Any]]] = {}
    for answer in explained:
        by_kind.setdefault((answer["causes"][0]["measure"], answer["causes"][0]["window"]), []).append(answer)
    plain = by_kind.get(("level", "short"), [])
    chosen = plain if 5 * len(plain) > len(explained) else max(by_kind.values(), key=len, default=answers)
    return sorted(chosen, key=lambda answer: answer["ratio"] or 0.0)[3 * len(chosen) // 4]["causes"]

"""Words the fleet's alarms, their evidence and its machines for the terminal."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from fog_common.wire.api.alarms import Alarm, Machine, Silence
from fog_common.wire.data.evidence import Evidence, Points
from fog_common.wire.text import duration_words, format_list, group_nodes_by_text
from fogctl.show.output import SPARKLINE_BARS, align_columns, format_table, format_timestamp

CURVE_COLUMNS: Final = 48
MAX_CURVES: Final = 4
_EFFECTS: Final = {
    "pending": "not yet in the model",
    "learned": "learned",
    "test": "kept as a test",
    "conflict": "conflicts with {}",
    "untested": "waits for the test of {}",
}


def alarm_lines(alarms: Sequence[Alarm], now: float) -> list[str]:
    return align_columns([(str(each.number), each.machine, _story(each, now)) for each in alarms]) if alarms else []


def effect_lines(alarms: Sequence[Alarm]) -> list[str]:
    return group_nodes_by_text([(f"alarm {each.number}", each.effect_text) for each in alarms if each.effect_text])


def alarm_details(alarm: Alarm, evidence: Evidence) -> list[str]:
    verdict = (
        f"{_verdict(alarm)}, by {alarm.closed_by} at {format_timestamp(alarm.closed_at)}" if alarm.closed_at else ""
    )
    facts = {
        "began": format_timestamp(alarm.started_at),
        "ended": "not yet" if alarm.ended_at is None else format_timestamp(alarm.ended_at),
        "model": alarm.model and f"{alarm.model}{f':{alarm.version}' if alarm.version else ''} on {alarm.node}",
        "at its peak": "; ".join(evidence.causes),
        "seen by": alarm.acknowledged_by,
        "released by": alarm.released_by,
        "verdict": verdict,
        "provisional": "it began while its machine was learning" if alarm.provisional else "",
        "effect": alarm.effect_text or _effect(alarm),
        "note": alarm.note,
        "message": "held back by a silence" if alarm.silenced else "",
        "no evidence": evidence.problem,
    }
    rows = [(f"  {name}", text) for name, text in facts.items() if text]
    return [
        f"Alarm {alarm.number}, {alarm.machine}: {alarm.text}",
        *align_columns(rows),
        *_curve_lines(alarm, evidence),
    ]


def machine_lines(machines: Sequence[Machine]) -> list[str]:
    rows = [
        (
            each.machine,
            each.state + (", silenced" if each.silenced_until else ""),
            "-" if each.score is None else f"{each.score:g}",
            f"{each.threshold:g} ×",
            "-" if each.hold_s is None else f"{each.hold_s:g} s",
            str(each.open_alarms),
            each.model,
            each.node,
        )
        for each in machines
    ]
    remarks = [(each.machine, each.learning) for each in machines if each.learning not in each.reason]
    remarks += [(each.machine, each.reason) for each in machines if each.reason]
    remarks += [(each.machine, "its node has yet to confirm a change") for each in machines if each.settings_pending]
    remarks += [(each.machine, f"{format_list(each.standby, 3)} can take over") for each in machines if each.standby]
    alone = [(each.machine, "no second node") for each in machines if not each.standby]
    columns = ("machine", "state", "score", "threshold", "hold", "open alarms", "model", "node")
    return [*format_table(columns, rows), *group_nodes_by_text(remarks), *group_nodes_by_text(alone, len(alone))]


def silence_lines(silences: Sequence[Silence], now: float) -> list[str]:
    return [
        f"{each.machine or f'The site {each.site}'} is silenced until {_short_time(each.until, now)}, by {each.user}"
        + (f": {each.note}" if each.note else ".")
        for each in silences
    ]


def _story(alarm: Alarm, now: float) -> str:
    began = _short_time(alarm.started_at, now)
    when = (
        f"since {began}"
        if alarm.ended_at is None
        else f"{began} for {duration_words(alarm.ended_at - alarm.started_at)}"
    )
    answer = (
        f"closed as {_verdict(alarm)}"
        if alarm.verdict
        else alarm.acknowledged_by and not alarm.released_by and f"seen by {alarm.acknowledged_by}"
    )
    standing = f"released by {alarm.released_by}" if alarm.released_by else "stands" * alarm.stands
    marks = (
        "provisional" if alarm.provisional else "",
        standing,
        answer or "",
        _effect(alarm),
        "silenced" if alarm.silenced else "",
    )
    return "; ".join(filter(None, (f"{when}, {alarm.text}", *marks)))


def _effect(alarm: Alarm) -> str:
    others = format_list([f"alarm {number}" for number in alarm.conflicts]) if alarm.conflicts else "a fault"
    return _EFFECTS.get(alarm.effect or "", "").format(others)


def _verdict(alarm: Alarm) -> str:
    return f"{alarm.verdict} ({alarm.fault})" if alarm.fault else str(alarm.verdict)


def _short_time(time: float, now: float) -> str:
    return format_timestamp(time)[:-3].removeprefix(format_timestamp(now)[:11])


def _curve_lines(alarm: Alarm, evidence: Evidence) -> list[str]:
    if len(times := evidence.times) < 2:
        return []
    width = min(CURVE_COLUMNS, len(times))
    span_s = max(max(times) - min(times), 1e-3)

    def column_of(time: float) -> int:
        return min(max(int((time - min(times)) / span_s * width), 0), width - 1)

    columns = [*map(column_of, times)]
    curves = [("score", evidence.scores, evidence.scores)]
    curves += [(each.name, each.low, each.high) for each in evidence.quantities[:MAX_CURVES]]
    rows = [(f"  {name}", bars) for name, low, high in curves if (bars := _bars(columns, width, low, high))]
    first, last = column_of(alarm.started_at), column_of(alarm.ended_at or max(times))
    rows.append(("  alarm", f"{('·' * first).ljust(last + 1, '^').ljust(width, '·')}  {duration_words(span_s)}"))
    return ["", *align_columns(rows)]


def _bars(columns: Sequence[int], width: int, lows: Points, highs: Points) -> str:
    """Draw the mean of each column, followed by the range of all values."""
    cells: list[list[float]] = [[] for _ in range(width)]
    for column, *pair in zip(columns, lows, highs, strict=True):
        cells[column] += [value for value in pair if value is not None]
    if not (values := [value for cell in cells for value in cell]):
        return ""
    low, high = min(values), max(values)
    heights = (min(max((sum(cell) / len(cell) - low) / (high - low or 1), 0), 1) if cell else None for cell in cells)
    bars = "".join(
        "·" if height is None else SPARKLINE_BARS[round(height * (len(SPARKLINE_BARS) - 1))] for height in heights
    )
    return f"{bars}  {low:.4g} to {high:.4g}"

"""The rows of a table as time series: their order, their gaps, and where windows lie in them. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any, Final

import numpy as np

from fog_common.disclosure import Problem
from fog_common.wire.data.windows import SAME_RATE, Windowing, same_rate
from fog_learning.data.base import DataError
from fog_learning.data.labels import natural
from fog_learning.data.tables.reader import Column, Table

Array = np.ndarray[Any, Any]

GAP: Final = 1.5
"""In periods: one missing row is a gap, and jitter is not."""
HOUR_S: Final = 3600
SEE: Final = "see `fogctl docs time-series`"


@dataclass(frozen=True, slots=True)
class Series:
    """Rows by group, then by time. A place is a position in that order."""

    rows: Array
    """Place -> row of the table."""
    groups: Array
    """Place -> number of its group."""
    runs: Array
    """(runs, 2): first place and end of each stretch without a gap."""
    period: float
    """As `Windowing.period`."""
    notes: tuple[str, ...]

    def starts(self, width: int, step: int, to_the_end: bool = False) -> tuple[Array, Array]:
        """Return the first place of each window of so many rows, and the end of its run. to_the_end: each run's last row ends a window, too."""
        first, end = self.runs[self.runs[:, 1] - self.runs[:, 0] >= width].T
        room = end - first - width
        counts = (-(-room // step) if to_the_end else room // step) + 1
        nth = np.arange(counts.sum()) - np.repeat(counts.cumsum() - counts, counts)
        ends = np.repeat(end, counts)
        return np.minimum(np.repeat(first, counts) + nth * step, ends - width), ends


def series_of(where: object, table: Table, time: Column | None, group: Column | None, usable: Array, how: Windowing) -> Series:
    """Put the rows of a table in order, and find the gaps.

    Args:
        where: Names the table in messages.
        table: A row that repeats another in all these columns counts once.
        time: The column `how.time`.
        group: The column `how.group`.
        usable: bool (rows,); any other row leaves a gap.
        how: With a `period`, the rows must have that one.

    Raises:
        DataError: Two different rows of a group have the same time, or the rows come at another rate.
    """
    placed = np.ones(table.rows, bool)
    for column in filter(None, (time, group)):
        placed &= ~column.missing
    rows, notes = np.flatnonzero(placed), []
    groups = np.zeros(table.rows, np.int64) if group is None else _ranks(group.words)[group.values]
    rows, written = rows[np.argsort(groups[rows], kind="stable")], time
    if time is not None and written is not None:
        time, changes = _without_summer_time(table, rows, groups, time)
        notes += [f"{table.where(row)}: the clock goes back by an hour, as summer time ends; the rows keep their order" for row in changes[:1]]
        rows = rows[np.lexsort((time.values[rows], groups[rows]))]
        if (early := (np.diff(rows) < 0) & (np.diff(groups[rows]) == 0)).any():
            notes.append(f"{table.where(int(rows[early.argmax()]))} is out of order; the rows are sorted by {how.time}")
        once = _once(table, rows, groups[rows], time, written, how)
        if len(once) < len(rows):
            notes.append(f"{where}: {len(rows) - len(once)} of {len(rows)} rows repeat another row and are left out")
        rows = once
    joined, period = np.diff(groups[rows]) == 0, 0.0
    if time is not None:
        steps = np.diff(time.values[rows])
        own = 0.0 if how.gap else _period(steps[joined])
        if not same_rate(own, how.period) and len(rows) >= how.length:
            raise DataError(
                f"{where} has a row every {_span(own, time)}, but the model was trained on one every {_span(how.period, time)}; give it rows at that "
                f"rate, with {how.time} in the same unit"
            )
        period = how.period or own
        joined &= steps <= (how.gap * (1 + 1e-4) or GAP * period)  # a timestamp in float64 is rounded
    else:
        joined &= np.diff(np.cumsum(~placed)[rows]) == 0  # a row without a group may be of any
    joined &= usable[rows[1:]] & usable[rows[:-1]]
    edges = np.concatenate([[0], np.flatnonzero(~joined) + 1, [len(rows)]])
    runs = np.stack([edges[:-1], edges[1:]], axis=1)[usable[rows[edges[:-1]]]] if len(rows) else np.empty((0, 2), np.int64)
    if time is not None and period:
        _check_rate(table, rows, runs[runs[:, 1] - runs[:, 0] >= max(how.length, 10)], time, period)
    return Series(rows, groups[rows], runs, period, tuple(notes))


def moment(time: Column, row: int) -> str:
    """Write the time of a row: a timestamp as ISO 8601 in UTC, a number as it is."""
    value = float(time.values[row])
    if time.kind != "time":
        return str(int(value)) if value.is_integer() else repr(value)
    return str(np.datetime64(round(value * 1e6), "us")).removesuffix("000").removesuffix(".000") + "Z"


def _ranks(words: Sequence[str]) -> Array:
    """Number the groups by name, so that the order of the file does not matter. The last entry is for a missing one."""
    rank = {word: at for at, word in enumerate(sorted(words, key=natural))}
    return np.array([*map(rank.__getitem__, words), -1], np.int64)


def _without_summer_time(table: Table, rows: Array, groups: Array, time: Column) -> tuple[Column, list[int]]:
    """Undo the steps back of a clock in local time, whose repeated hour would otherwise be sorted into itself.

    Only the order of the file tells the two hours apart, so the rows must otherwise be in order, oldest or newest first.

    Args:
        rows: By group, then as in the file.

    Returns:
        (times that keep rising, the first row after each step).
    """
    steps, joined = np.diff(time.values[rows]), np.diff(groups[rows]) == 0
    if time.kind != "time" or not joined.any():
        return time, []
    if (usual := float(np.median(steps[joined]))) < 0:
        rows, steps, joined, usual = rows[::-1], -steps[::-1], joined[::-1], -usual
    times, shifts = time.values[rows], np.zeros(len(rows))
    back = joined & (steps > -HOUR_S) & ((steps < 0) | (abs(steps + HOUR_S - usual) <= HOUR_S / 12))
    back &= (times[1:] - 3 * 24 * HOUR_S) % (7 * 24 * HOUR_S) < 4 * HOUR_S  # a Sunday before 04:00; 1970 began on a Thursday
    back[back] = np.isin(times[1:][back].astype("datetime64[s]").astype("datetime64[M]").astype(int) % 12 + 1, (4, 9, 10, 11))
    if (joined & (steps < 0) & ~back).any():
        return time, []
    for at in (np.flatnonzero(back) + 1).tolist():
        first = at - 1
        while first and joined[first - 1] and steps[first - 1] >= 0 and times[first - 1] >= times[at]:
            first -= 1
        again = rows[at : 2 * at - first]
        if not _differ(table, rows[first : first + len(again)], again).any():  # rows that were saved twice
            return time, []
        shifts[at] = HOUR_S
    if not shifts.any():
        return time, []
    values = time.values.copy()
    values[rows] += shifts.cumsum()
    return replace(time, values=values), sorted(rows[shifts > 0].tolist())


def _differ(table: Table, one: Array, other: Array) -> Array:
    """Tell for each pair of rows whether any column differs."""
    differ = np.zeros(len(one), bool)
    for column in table.columns.values():
        differ |= (column.values[one] != column.values[other]) & ~(column.missing[one] & column.missing[other])
    return differ


def _once(table: Table, rows: Array, groups: Array, time: Column, written: Column, how: Windowing) -> Array:
    """Leave out the sorted rows that repeat the one before. DataError for those that only share its time. written: the time as in the file."""
    again = np.flatnonzero((np.diff(time.values[rows]) == 0) & (np.diff(groups) == 0))
    one, other = rows[again], rows[again + 1]
    if (differ := _differ(table, one, other)).any():
        first, second = int(one[differ.argmax()]), int(other[differ.argmax()])
        several = "" if how.group else "if the table holds several series, name their column with data.windows.group; "
        several += "if the clock was put back, write the times in UTC or with their offset; " if time.kind == "time" else ""
        raise DataError(
            Problem(
                f"{table.where(second)}: {how.time} is {moment(written, second)} as in {table.where(first)}, but the values differ; {several}"
                f"if the clock is coarser than the rows, leave data.windows.time out and ignore the column; {SEE}",
                f"two different rows have the same time in column {how.time}; if the table holds several series, set data.windows.group",
            ),
        )
    return np.delete(rows, again + 1)


def _period(steps: Array) -> float:
    """Measure the mean time between rows, without the gaps."""
    if not len(steps):
        return 0.0
    usual = np.quantile(steps, 0.5, method="lower")
    return float(steps[abs(steps - usual) <= (GAP - 1) * usual].mean())


def _check_rate(table: Table, rows: Array, runs: Array, time: Column, period: float) -> None:
    """Raise DataError for a run whose windows would be much shorter or longer in time than the others."""
    first, last = rows[runs[:, 0]], rows[runs[:, 1] - 1]
    own = (time.values[last] - time.values[first]) / (runs[:, 1] - 1 - runs[:, 0])
    if (odd := (own * SAME_RATE < period) | (own > period * SAME_RATE)).any():
        raise DataError(
            f"{table.where(int(first[odd.argmax()]))}: from here on there is a row every {_span(own[odd.argmax()], time)}, but usually one every "
            f"{_span(period, time)}; resample the rows to one rate, or train with data.windows.gap if they come irregularly",
            "the rate of the rows changes; resample them to one rate, or train with data.windows.gap if they come irregularly",
        )


def _span(duration: float, time: Column) -> str:
    return f"{duration:.4g}{' s' if time.kind == 'time' else ''}"

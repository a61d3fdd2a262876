"""The rows of a table as time series: their order, their gaps, and where windows lie in them. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from fog_common.wire.windows import SAME_RATE, Windowing, same_rate
from fog_learning.data.base import DataError
from fog_learning.data.labels import natural

if TYPE_CHECKING:
    import numpy as np

    from fog_learning.tables import Column, Table

    Array = np.ndarray[Any, Any]

GAP: Final = 1.5
"""In periods: one missing row is a gap, and jitter is not."""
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
        import numpy as np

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
    import numpy as np

    placed = np.ones(table.rows, bool)
    for column in filter(None, (time, group)):
        placed &= ~column.missing
    rows, notes = np.flatnonzero(placed), []
    groups = np.zeros(table.rows, np.int64) if group is None else _ranks(group.words)[group.values]
    rows = rows[np.lexsort((rows if time is None else time.values[rows], groups[rows]))]
    if time is not None:
        if (early := (np.diff(rows) < 0) & (np.diff(groups[rows]) == 0)).any():
            notes.append(f"{table.where(int(rows[early.argmax()]))} is out of order; the rows are sorted by {how.time}")
        once = _once(table, rows, groups[rows], time, how)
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
    joined &= usable[rows[1:]] & usable[rows[:-1]]
    edges = np.concatenate([[0], np.flatnonzero(~joined) + 1, [len(rows)]])
    runs = np.stack([edges[:-1], edges[1:]], axis=1)[usable[rows[edges[:-1]]]] if len(rows) else np.empty((0, 2), np.int64)
    if time is not None and period:
        _check_rate(table, rows, runs[runs[:, 1] - runs[:, 0] >= max(how.length, 10)], time, period)
    return Series(rows, groups[rows], runs, period, tuple(notes))


def moment(time: Column, row: int) -> str:
    """Write the time of a row: a timestamp as ISO 8601 in UTC, a number as it is."""
    import numpy as np

    value = float(time.values[row])
    if time.kind != "time":
        return str(int(value)) if value.is_integer() else repr(value)
    return str(np.datetime64(round(value * 1e6), "us")).removesuffix("000").removesuffix(".000") + "Z"


def _ranks(words: Sequence[str]) -> Array:
    """Number the groups by name, so that the order of the file does not matter. The last entry is for a missing one."""
    import numpy as np

    rank = {word: at for at, word in enumerate(sorted(words, key=natural))}
    return np.array([*map(rank.__getitem__, words), -1], np.int64)


def _once(table: Table, rows: Array, groups: Array, time: Column, how: Windowing) -> Array:
    """Leave out the sorted rows that repeat the one before. DataError for those that only share its time."""
    import numpy as np

    again = np.flatnonzero((np.diff(time.values[rows]) == 0) & (np.diff(groups) == 0))
    one, other, differ = rows[again], rows[again + 1], np.zeros(len(again), bool)
    for column in table.columns.values():
        differ |= (column.values[one] != column.values[other]) & ~(column.missing[one] & column.missing[other])
    if differ.any():
        first, second = int(one[differ.argmax()]), int(other[differ.argmax()])
        several = "" if how.group else "if the table holds several series, name their column with data.windows.group; "
        raise DataError(
            f"{table.where(second)}: {how.time} is {moment(time, second)} as in {table.where(first)}, but the values differ; {several}"
            f"if the clock is coarser than the rows, leave data.windows.time out and ignore the column; {SEE}"
        )
    return np.delete(rows, again + 1)


def _period(steps: Array) -> float:
    """Measure the mean time between rows, without the gaps."""
    import numpy as np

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
            f"{_span(period, time)}; resample the rows to one rate, or train with data.windows.gap if they come irregularly"
        )


def _span(duration: float, time: Column) -> str:
    return f"{duration:.4g}{' s' if time.kind == 'time' else ''}"

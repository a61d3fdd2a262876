"""Make one column of times from what loggers write: a date beside a clock, digits, or numbers since 1970."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import replace
from typing import Final

import numpy as np
from msgspec.structs import replace as replace_in_struct

from fog_common.wire.data.conventions import TableConventions, common_conventions
from fog_common.wire.data.windows import Windowing, is_same_rate
from fog_learning.data.series.timeline import measure_period
from fog_learning.data.tables.reader import Column, TableFiles
from fog_learning.data.tables.reader.digit_times import parse_digit_times
from fog_learning.data.tables.reader.field_values import is_missing
from fog_learning.data.tables.reader.times import is_clock, is_date
from fog_learning.data.tables.reader.typed import are_days_in_a_row, to_epoch_seconds

_MIN_EPOCH_SECONDS: Final = 1e9
"""Resampling takes numbers from this one on, which is in the year 2001, for times since 1970."""
_SPREADSHEET_DAYS: Final = (36_526, 54_789)
"""The numbers that spreadsheets give to the days from 2000 to 2050."""


def find_time_partner(
    source: TableFiles, positions: Mapping[str, int], windowing: Windowing, taken: Collection[str | None]
) -> str:
    """Return the column with the date if `windowing.time` has only the clock, or the reverse, or else ''.

    Of several such columns it is the nearest one. Those in `taken` have another use.
    """
    if windowing.time not in positions:
        return ""
    time_position = positions[windowing.time]
    (times,) = source.first_texts([time_position])
    first_time = _first_value(times)
    if not (is_clock(first_time) or is_date(first_time)):
        return ""
    is_other_half = is_date if is_clock(first_time) else is_clock
    texts = dict(zip(positions, source.first_texts(list(positions.values())), strict=True))
    candidates = [name for name in positions if name not in taken and is_other_half(_first_value(texts[name]))]
    partner = min(candidates, key=lambda name: abs(positions[name] - time_position), default="")
    if not partner or is_clock(first_time):
        return partner
    # The first rows of a table may be at midnight, and a table with one row a day needs no clock.
    groups = texts.get(windowing.group, [""] * len(times))
    days = set(zip(groups, times, strict=True))
    has_only_dates = all(is_date(text) or is_missing(text) for text in times)
    return partner if has_only_dates and len(days) < len(set(zip(groups, times, texts[partner], strict=True))) else ""


def _first_value(texts: list[str]) -> str:
    return next((text for text in texts if not is_missing(text)), "")


def with_order_of_dates(source: TableFiles, positions: Collection[int], known: TableConventions) -> TableConventions:
    """Settle whether dates with points begin with the day, where that shows only together with their clock column."""
    first_values = map(_first_value, source.first_texts(list(positions)))
    if known.day_first is not None or not any("." in text[:3] for text in first_values):
        return known
    readings = (
        source.read(dict.fromkeys(positions, "time"), replace_in_struct(known, day_first=day_first))
        for day_first in (True, False)
    )
    by_day, by_month = (join_date_and_clock(*table.columns.values()).values for table in readings)
    return replace_in_struct(known, day_first=False) if are_days_in_a_row(by_month, by_day) else known


def join_date_and_clock(one: Column, other: Column) -> Column:
    """Add a column of dates and one of times of day, in either order."""
    conventions = common_conventions((one.conventions, other.conventions))
    return Column("time", one.values + other.values, conventions=conventions)


def numbers_as_times(time: Column, windowing: Windowing, keeps_digits: bool) -> tuple[Column, str | None]:
    """Read a time column of plain numbers as timestamps if they are. Return it with a note on what was decided.

    With `keeps_digits`, digits such as 202603140030 stay plain numbers, unless the series is resampled.
    """
    if time.kind != "number":
        return time, None
    if parsed := parse_digit_times(time.values):
        seconds, time_format = parsed
        if not windowing.resampled and (keeps_digits or _is_measured_in_digits(time, seconds, windowing)):
            return time, (
                f"the times look like dates, but are taken as plain numbers; "
                f'set data.format.time_format: "{time_format}" to read them as times, with data.windows.gap in seconds'
            )
        conventions = TableConventions(time_format=time_format)
        return Column("time", seconds, conventions=conventions), f"the digits are read as times ({time_format})"
    if windowing.resampled and np.nanmin(time.values, initial=np.inf) >= _MIN_EPOCH_SECONDS:
        seconds, note = to_epoch_seconds(time.values)
        return replace(time, kind="time", values=seconds), note or None
    present = time.values[~time.missing]
    if (present % 1).any() and _SPREADSHEET_DAYS[0] <= present.min() and present.max() <= _SPREADSHEET_DAYS[1]:
        return time, "the times are taken as plain numbers; if a spreadsheet has saved them, format its cells as dates"
    return time, None


def _is_measured_in_digits(time: Column, seconds: np.typing.NDArray[np.float64], windowing: Windowing) -> bool:
    """Whether the job's `gap`, or the period of a trained model, may be in the unit of the digits."""
    if windowing.gap or not windowing.period:
        return bool(windowing.gap)
    digit_period, true_period = (
        measure_period(np.diff(np.unique(values[~time.missing]))) for values in (time.values, seconds)
    )
    return is_same_rate(digit_period, windowing.period) and not is_same_rate(true_period, windowing.period)

"""Make one column of times from what loggers write: a date beside a clock, digits, or numbers since 1970."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from typing import Final

import numpy as np
from msgspec.structs import replace as replace_in_struct

from fog_common.wire.data.conventions import TableConventions, common_conventions
from fog_common.wire.data.inputs import ColumnKind
from fog_common.wire.data.readings import MIN_EPOCH_S
from fog_common.wire.data.windows import MAX_PERIOD_RATIO, Windowing
from fog_learning.array_type import Array
from fog_learning.data.base import AmbiguousDataError, LoadOptions
from fog_learning.data.series.timeline import DAY_S, HOUR_S, measure_period
from fog_learning.data.tables.reader import Column, TableFiles
from fog_learning.data.tables.reader.digit_times import parse_digit_times, possible_digit_format
from fog_learning.data.tables.reader.field_values import is_missing
from fog_learning.data.tables.reader.times import is_clock, is_date, is_time, parse_timestamp_as

_SPREADSHEET_DAYS: Final = (36_526, 54_789)
"""The numbers that spreadsheets give to the days from 2000 to 2050."""
_SPREADSHEET_1970: Final = 25_569


def find_time_partner(
    source: TableFiles, positions: Mapping[str, int], windowing: Windowing, options: LoadOptions
) -> str:
    """Return the column with the date if `windowing.time` has only the clock, or the reverse, or else ''.

    Of several such columns it is the nearest one. One that the job leaves out is taken only if the rows need it.
    """
    if windowing.time not in positions:
        return ""
    time_position = positions[windowing.time]
    (times,) = source.first_texts([time_position])
    has_clocks = _all_are(is_clock, times)
    if not (has_clocks or _all_are(is_date, times)):
        return ""
    texts = dict(zip(positions, source.first_texts(list(positions.values())), strict=True))
    taken = (*options.features, options.label, windowing.label, windowing.group)
    is_other_half = is_date if has_clocks else is_clock
    candidates = [name for name in positions if name not in taken and _all_are(is_other_half, texts[name])]
    if windowing.time_partner and windowing.time_partner in candidates:
        return windowing.time_partner
    partner = min(candidates, key=lambda name: abs(positions[name] - time_position), default="")
    if not partner:
        return ""
    could_be_feature = _first_value(texts[partner]).isdigit()
    is_left_out = bool(options.features) or partner in options.ignore
    if not (is_left_out or could_be_feature):
        return partner
    if has_clocks:
        return "" if _clock_orders_rows(source, time_position, positions.get(windowing.group)) else partner
    groups = texts.get(windowing.group, [""] * len(times))
    days = set(zip(groups, times, strict=True))
    return partner if len(days) < len(set(zip(groups, times, texts[partner], strict=True))) else ""


def holds_times(texts: list[str]) -> bool:
    return _all_are(is_time, texts)


def _all_are(is_kind: Callable[[str], bool], texts: list[str]) -> bool:
    present = [text for text in dict.fromkeys(texts) if not is_missing(text)]
    return bool(present) and all(map(is_kind, present))


def _clock_orders_rows(source: TableFiles, clock_position: int, group_position: int | None) -> bool:
    """Whether the clock of each group runs in one direction, and so never passes midnight."""
    kinds: dict[int, ColumnKind | None] = {clock_position: "time"}
    if group_position is not None:
        kinds[group_position] = "word"
    table = source.read(kinds)
    groups = np.zeros(table.rows) if group_position is None else table.columns[group_position].values
    order = np.argsort(groups, kind="stable")
    steps = np.diff(table.columns[clock_position].values[order])[np.diff(groups[order]) == 0]
    return bool((steps > 0).any() != (steps < 0).any())


def has_remembered_format(source: TableFiles, position: int, conventions: TableConventions) -> bool:
    """Whether a column's times are spelled in the unusual format that a model remembers."""
    if not conventions.time_format:
        return False
    (times,) = source.first_texts([position])
    return parse_timestamp_as(_first_value(times), conventions.time_format) is not None


def _first_value(texts: list[str]) -> str:
    return next((text for text in texts if not is_missing(text)), "")


def with_order_of_dates(source: TableFiles, positions: Collection[int], known: TableConventions) -> TableConventions:
    """Settle whether dates with points begin with the day, where that shows only together with their clock column."""
    from fog_learning.data.tables.reader.typed import are_days_in_a_row  # imports pyarrow, which only tables need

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
    return Column("time", one.values + other.values, conventions=conventions, is_local=one.is_local and other.is_local)


def numbers_as_times(time: Column, windowing: Windowing) -> tuple[Column, str | None]:
    """Read a time column of plain numbers as timestamps if they are. Return it with a note on what was decided."""
    if time.kind != "number":
        return time, None
    found, note = read_numbers_as_times(time.values)
    is_epoch = found is not None and not found.is_local
    if found is not None and windowing.resampled and (is_epoch or found.conventions):
        return found, note
    if found is None or (is_epoch and possible_digit_format(time.values)):
        possible_format = possible_digit_format(time.values)
        return time, possible_format and f"the times are taken as plain numbers; {_digit_remedy(possible_format)}"
    if not _is_measured_in_numbers(time, found.values, windowing):
        return found, note
    if not found.conventions:
        return time, None
    return time, (
        "the times look like dates, but are taken as plain numbers; set data.format.time_format: "
        f'"{found.conventions.time_format}" to read them as times, with data.windows.gap in seconds'
    )


def read_numbers_as_times(numbers: Array) -> tuple[Column | None, str | None]:
    """Return the times that numbers stand for, if any: digits of a date, a time since 1970, or a spreadsheet's days."""
    if parsed := parse_digit_times(numbers):
        seconds, time_format = parsed
        column = Column("time", seconds, conventions=TableConventions(time_format=time_format), is_local=True)
        return column, f"the digits are read as times ({time_format})"
    present = numbers[~np.isnan(numbers)]
    if len(present) and present.min() >= MIN_EPOCH_S:
        from fog_learning.data.tables.reader.typed import to_epoch_seconds  # imports pyarrow, which only tables need

        seconds, note = to_epoch_seconds(numbers)
        return Column("time", seconds), note or None
    if not (len(present) and _SPREADSHEET_DAYS[0] <= present.min() and present.max() <= _SPREADSHEET_DAYS[1]):
        return None, None
    # Seconds of that size would have round fractions, and a step that makes no sense in days.
    step_s = measure_period(np.diff(np.unique(present))) * DAY_S
    has_odd_fractions = (abs(present * 1000 - np.round(present * 1000)) > 1e-4).any()
    if has_odd_fractions and step_s < 1.1 * HOUR_S:
        seconds = np.round((numbers - _SPREADSHEET_1970) * DAY_S, 0 if step_s > 2 else 3)
        return Column("time", seconds, is_local=True), "the times are read as the days of a spreadsheet"
    return None, None


def check_not_ambiguous_digits(location: object, name: str, time: Column) -> None:
    """Refuse numbers that may spell dates such as 2603140030, which resampling would take for times since 1970."""
    if time.kind == "number" and not parse_digit_times(time.values) and (found := possible_digit_format(time.values)):
        raise AmbiguousDataError(
            f"{location}: the numbers in column {name} may be dates; {_digit_remedy(found)}",
            f"the numbers in column {name} may be dates; set data.format.time_format",
        )


def _digit_remedy(time_format: str) -> str:
    return f'if they spell dates, set data.format.time_format, for example to "{time_format}"'


def _is_measured_in_numbers(time: Column, seconds: Array, windowing: Windowing) -> bool:
    """Whether the job's `gap`, or the period of a trained model, may be in the unit of the numbers as they stand."""
    if not windowing.period:
        return bool(windowing.gap)
    as_they_stand, as_seconds = (
        abs(np.log(measure_period(np.diff(np.unique(values[~time.missing]))) / windowing.period + 1e-30))
        for values in (time.values, seconds)
    )
    return bool(as_they_stand < as_seconds - np.log(MAX_PERIOD_RATIO))

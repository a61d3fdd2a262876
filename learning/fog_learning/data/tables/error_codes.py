"""Find the numbers that sensors and loggers write in place of a reading, such as -9999.

A well-known code counts where it lies far from the other values of its column. Any other value counts if it is rare,
and a wide gap parts it from all the rest. Neither counts where it is what sets a class apart.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

import numpy as np

from fog_learning.data.arrays import FLOAT32_MAX
from fog_learning.data.tables.column_roles import format_column_names
from fog_learning.data.tables.reader.table import Column

Array = np.ndarray[Any, Any]

_CLEAR_CODES: Final = (
    *("-999", "-9999", "-99999", "-999999", "-9999999", "9999", "99999", "999999", "9999999"),
    *("-999.9", "-999.99", "-9999.9", "-9999.99", "-99999.9", "999.9", "999.99", "9999.9", "9999.99", "99999.9"),
    *("-8888", "-7777", "-999.25"),
    *("6999", "-6999", "7999", "-7999"),  # the limits of Campbell's loggers
    *("-127", "-196.6"),  # a DS18B20 that does not answer, in Celsius and Fahrenheit
    # The limits of registers of 16 and 32 bits, also as tenths and hundredths.
    *("32767", "-32767", "-32768", "32768", "65535", "3276.7", "-3276.7", "-3276.8", "6553.5"),
    *("327.67", "-327.68", "655.35", "2147483647", "-2147483648", "4294967295"),
    *("9.9e+37", "-9.9e+37", "9.91e+37"),  # overload and "not a number" of SCPI instruments
    *("9.96921e+36", "1.0e+20", "1.0e+30", "-1.0e+30"),  # fill values of netCDF and similar formats
)
_PLAUSIBLE_CODES: Final = ("85", "185", "255", "999", "99.9", "99.99", "-99", "-99.9", "-99.99", "-128", "-200")
"""Codes that are also ordinary values, and need more evidence. A DS18B20 reports 85 °C, or 185 °F, after a reset."""
_CODE_BY_VALUE: Final = {
    value: code
    for code in (*_CLEAR_CODES, *_PLAUSIBLE_CODES)
    for value in (float(code), float(np.float32(code)))  # a Parquet file may hold float32
}
_CODE_VALUES: Final = np.array(sorted(_CODE_BY_VALUE))
_SCREENED_ROWS: Final = 128
_EXAMINED_ROWS: Final = 4096
_COLUMNS_AT_ONCE: Final = 512
_MIN_ROWS: Final = 30
_MAX_FAR_SHARE: Final = 0.03
_MIN_GAP: Final = 8
"""A value that is far out is at least this many times as far from the median as the farthest of the others."""


def find_error_codes(columns: Mapping[str, Column], label: str | None, is_series: bool = False) -> dict[str, Array]:
    """Return the mask of the error codes in each column that has some. All columns have the same rows."""
    numbers = {
        name: column.values for name, column in columns.items() if column.kind == "number" and len(column.values)
    }
    names, known, far = [*numbers], {}, {}
    with np.errstate(all="ignore"):  # values may be infinite
        for start in range(0, len(names), _COLUMNS_AT_ONCE):
            batch = names[start : start + _COLUMNS_AT_ONCE]
            for name, is_suspect in zip(batch, _screen([numbers[name] for name in batch]), strict=True):
                values = numbers[name]
                if is_suspect and (codes := _codes_in(values)):
                    known[name] = np.isin(values, codes)
                    values = np.where(known[name], np.nan, values)
                if len(far_values := _far_values(values)):
                    far[name] = np.isin(values, far_values)
    # Values that differ are measured. They are a spike or a state of a series, or show in a second column of a table.
    varied = {name: mask for name, mask in far.items() if _are_varied(np.unique(numbers[name][mask]))}
    is_real = sum(varied.values(), np.array(0)) > (0 if is_series else 1)
    far |= {name: mask & ~is_real for name, mask in varied.items()}
    classes = [column.values for name, column in columns.items() if name == label and column.kind == "word"]
    flags = [column.values for column in columns.values() if far and len(np.unique(column.values)) <= 2]
    kinds = [column.values for column in columns.values() if column.kind == "word"]
    masks = {name: _unexplained(mask, classes) for name, mask in known.items()}
    masks |= {name: _unexplained(mask, flags + kinds) | masks.get(name, False) for name, mask in far.items()}
    return {name: mask for name, mask in masks.items() if mask.any()}


def error_code_notes(location: object, columns: Mapping[str, Column], masks: Mapping[str, Array]) -> list[str]:
    found = [f"{columns[name].values[mask][0]:.10g} in {name[:25]}" for name, mask in masks.items()]
    count = sum(int(mask.sum()) for mask in masks.values())
    note = f"{location}: error codes are left out, in {count} row{'s' * (count > 1)} ({format_column_names(found, 6)})"
    return [note] if found else []


def _far_values(values: Array) -> Array:
    sample = _sample(values, _EXAMINED_ROWS)
    sample = np.sort(sample[np.isfinite(sample)])
    if len(sample) < _MIN_ROWS:
        return sample[:0]
    median = sample[len(sample) // 2]
    usual, edge = np.sort(abs(sample - median))[[int(share * len(sample)) - 1 for share in (0.9, 1 - _MAX_FAR_SHARE)]]
    distances = abs(values - median)
    tail = np.sort(distances[distances >= edge])
    # The heavier the tail, the wider the gap must be. For a rare flag, whose usual distance is 0, none is wide enough.
    last_usual = tail[:-1][tail[1:] > tail[:-1] * np.maximum(_MIN_GAP, tail[:-1] / usual)].min(initial=np.inf)
    return np.unique(values[(distances > last_usual) & (distances <= FLOAT32_MAX)])


def _are_varied(distinct: Array) -> bool:
    return len(distinct) >= 5 or bool((np.diff(distinct) < 0.01 * abs(distinct[1:])).any())


def _unexplained(mask: Array, categories: list[Array]) -> Array:
    """Return `mask` without the categories, such as a class, of whose rows it has most, while it has few of the others."""
    for values in categories:
        _, index, sizes = np.unique(values, return_inverse=True, return_counts=True)
        hits = np.bincount(index, mask)
        is_typical = (2 * hits >= sizes) & (hits > 1) & (10 * (mask.sum() - hits) < len(mask) - sizes)
        mask = mask & ~is_typical[index]
    return mask


def _sample(values: Array, rows: int) -> Array:
    return values[:: max(1, len(values) // rows) | 1]


def _is_code(values: Array) -> Array:
    is_code: Array = _CODE_VALUES.take(np.searchsorted(_CODE_VALUES, values), mode="clip") == values
    return is_code


def _screen(columns: list[Array]) -> list[bool]:
    """Return for each column whether it may hold a code: at an end of its range, or next to a wide gap in a sample."""
    ends = np.array([(np.fmin.reduce(values), np.fmax.reduce(values)) for values in columns])
    sample = np.stack([_sample(values, _SCREENED_ROWS) for values in columns])
    ordered = np.sort(np.concatenate([ends, sample], axis=1), axis=1)
    gaps = np.diff(ordered, axis=1)
    # Counts and pixels fill their range up to 255 or 999, and leave no such gap.
    has_gap = (gaps > 0.15 * (ends[:, 1:] - ends[:, :1])).any(1)
    is_suspect = _is_code(ends).any(1) & (has_gap | (ends[:, 0] < 0))
    is_suspect[has_gap] |= _is_code(sample[has_gap]).any(1)
    suspects: list[bool] = is_suspect.tolist()
    return suspects


def _codes_in(values: Array) -> list[float]:
    """Return the codes that lie far from the column's readings."""
    sample = _sample(values, _EXAMINED_ROWS)
    readings = sample[np.isfinite(sample) & ~_is_code(sample)]
    if len(readings) < 100 and len(sample) < len(values):  # nearly all rows hold a code
        readings = _sample(values[np.isfinite(values) & ~_is_code(values)], _EXAMINED_ROWS)
    if not readings.any():  # a flag, or a sensor that never answers
        return []
    readings.sort()
    trimmed = len(readings) // 100
    low, high = readings[trimmed], readings[-1 - trimmed]
    # A column that is mostly one value, such as the 0 of a pixel or of a motor at rest, says little about its range.
    varies = readings[len(readings) // 4] < readings[3 * len(readings) // 4] and len(np.unique(readings)) >= 5
    is_steady = 0 < high - low < 0.25 * low
    outside = values[(values < low) | (values > high)]
    is_code = _is_code(outside)
    outliers = outside[~is_code]
    codes = []
    for value, count in zip(*np.unique(outside[is_code], return_counts=True), strict=True):
        is_clear = _CODE_BY_VALUE[value] in _CLEAR_CODES
        distance = max(low - value, value - high)
        min_distance = (high - low) * (0.5 if is_clear or count >= 3 else 1.5)
        is_far = distance > max(min_distance, 0.1 * abs(value)) or (value < 0 <= low and count >= 3)
        # In a long tail, other values lie around the code.
        neighbour_count = (np.abs(outliers - value) < distance / 2).sum()
        stands_alone = 5 * neighbour_count < count
        is_rare = 10 * count <= len(values)  # 85 or 255 in more rows is a setting
        if is_far and stands_alone and (is_clear or (is_rare and (varies or is_steady)) or value < 0 <= low):
            codes.append(value)
    return codes

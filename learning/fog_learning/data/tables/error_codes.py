"""Find the numbers that sensors and loggers write in place of a reading, such as -9999.

Only well-known codes are looked for, and only where they lie far from the other values of their column.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

import numpy as np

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


def find_error_codes(columns: Mapping[str, Array]) -> dict[str, list[str]]:
    """Return the error codes of each column that has some. All have the same rows, with NaN for a missing value."""
    names = [name for name, values in columns.items() if len(values)]
    codes_by_column = {}
    for start in range(0, len(names), _COLUMNS_AT_ONCE):
        batch = names[start : start + _COLUMNS_AT_ONCE]
        with np.errstate(all="ignore"):  # values may be infinite
            for name, is_suspect in zip(batch, _screen([columns[name] for name in batch]), strict=True):
                if is_suspect and (codes := _codes_in(columns[name])):
                    codes_by_column[name] = codes
    return codes_by_column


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
    is_suspect = _is_code(ends).any(1) & (has_gap | (ends[:, 0] < 0) | (ends[:, 0] == ends[:, 1]))
    is_suspect[has_gap] |= _is_code(sample[has_gap]).any(1)
    suspects: list[bool] = is_suspect.tolist()
    return suspects


def _codes_in(values: Array) -> list[str]:
    """Return the codes that lie far from the column's readings."""
    sample = _sample(values, _EXAMINED_ROWS)
    readings = sample[np.isfinite(sample) & ~_is_code(sample)]
    if len(readings) < 100 and len(sample) < len(values):  # nearly all rows hold a code
        readings = _sample(values[np.isfinite(values) & ~_is_code(values)], _EXAMINED_ROWS)
    if not len(readings):
        present = np.unique(values[np.isfinite(values)]).tolist()
        return [_CODE_BY_VALUE[value] for value in present if _CODE_BY_VALUE[value] in _CLEAR_CODES]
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
        code = _CODE_BY_VALUE[value]
        is_clear = code in _CLEAR_CODES
        distance = max(low - value, value - high)
        min_distance = (high - low) * (0.5 if is_clear or count >= 3 else 1.5)
        is_far = distance > max(min_distance, 0.1 * abs(value)) or (value < 0 <= low and count >= 3)
        # In a long tail, other values lie around the code.
        neighbour_count = (np.abs(outliers - value) < distance / 2).sum()
        stands_alone = 5 * neighbour_count < count
        if is_far and stands_alone and (is_clear or varies or is_steady or value < 0 <= low):
            codes.append(code)
    return list(dict.fromkeys(codes))

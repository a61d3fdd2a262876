"""Find the numbers that sensors and loggers write in place of a reading, such as -9999.

A well-known code counts where it lies far from the other values of its column. Any other value counts if it is rare,
and a wide gap parts it from all the rest. Neither counts where it is what sets a class apart, and the latter not
where other columns show that the machine was in another state.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Final

import numpy as np

from fog_learning.array_type import Array
from fog_learning.data.arrays import FLOAT32_MAX
from fog_learning.data.tables.column_roles import format_column_names
from fog_learning.data.tables.reader.table import Column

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
    float(to(code)): code for code in _CLEAR_CODES + _PLAUSIBLE_CODES for to in (float, np.float32)
}
_EXAMINED_ROWS: Final = 4096
_MIN_ROWS: Final = 30
_MAX_FAR_SHARE: Final = 0.03
_MAX_REPEATED_SHARE: Final = 0.08
"""Up to this share of the rows may hold one value that is ten times the size of the others."""
_MIN_GAP: Final = 8
"""A value that is far out is at least this many times as far from the median as the farthest of the others."""


def find_error_codes(columns: Mapping[str, Column], label: str | None, is_series: bool = False) -> dict[str, Array]:
    """Return the mask of the error codes in each column that has some. All columns have the same rows."""
    numbers = {name: column.values for name, column in columns.items() if column.kind == "number"}
    known, far = {}, {}
    with np.errstate(all="ignore"):  # values may be infinite
        for name, values in numbers.items():
            known[name] = np.isin(values, _codes_in(values))
            if len(far_values := _far_values(values[~known[name]])):
                far[name] = np.isin(values, far_values)
        far = _outside_other_states(numbers, far, known, [*numbers] if is_series else [label])
    words = {name: column.values for name, column in columns.items() if column.kind == "word"}
    masks = known | {name: _unexplained(mask, words.values(), 2) | known[name] for name, mask in far.items()}
    classes = [values for name, values in words.items() if name == label]
    return {name: rest for name, mask in masks.items() if mask.any() and (rest := _unexplained(mask, classes, 1)).any()}


def error_code_notes(location: object, columns: Mapping[str, Column], masks: Mapping[str, Array]) -> list[str]:
    found = [f"{columns[name].values[mask][0]:.10g} in {name[:25]}" for name, mask in masks.items()]
    count = sum(int(mask.sum()) for mask in masks.values())
    note = f"{location}: error codes are left out, in {count} row{'s' * (count > 1)} ({format_column_names(found, 6)})"
    return [note] if found else []


def _far_values(values: Array) -> Array:
    sample = _sorted_sample(values)
    if len(sample) < _MIN_ROWS:
        return sample[:0]
    median = sample[len(sample) // 2]
    shares = (0.1, _MAX_REPEATED_SHARE, _MAX_FAR_SHARE)
    usual, edge, rare = np.sort(abs(sample - median))[[int((1 - share) * len(sample)) - 1 for share in shares]]
    distances = abs(values - median)
    tail = np.sort(distances[distances >= edge])
    # The heavier the tail, the wider the gap must be. For a rare flag, whose usual distance is 0, none is wide enough.
    is_gap = tail[1:] > tail[:-1] * np.maximum(_MIN_GAP, tail[:-1] / usual)
    is_repeated = (tail[1:] == tail[-1]) & (tail[1:] > 10 * (abs(median) + usual))
    last_usual = tail[:-1][is_gap & ((tail[:-1] >= rare) | is_repeated)].min(initial=np.inf)
    return np.unique(values[(distances > last_usual) & (distances <= FLOAT32_MAX)])


def _outside_other_states(
    numbers: Mapping[str, Array], far: Mapping[str, Array], known: Mapping[str, Array], spiky: Collection[str | None]
) -> dict[str, Array]:
    """Return `far` without the values that seem to be measured. The columns in `spiky` may have spikes of their own."""
    is_unusual = {name: _is_unusual(values) & ~known[name] for name, values in numbers.items() if far}
    masks = {}
    for name, mask in far.items():
        values = numbers[name]
        distinct = np.unique(values[mask])
        is_varied = len(distinct) >= 5 or (np.diff(distinct) < 0.01 * abs(distinct[1:])).any()
        mostly_rests = abs(np.nanmedian(values)) < 2 * np.nanstd(values[~mask])
        if not is_varied:
            is_unusual[name] &= ~mask  # one code is no evidence for another
        if not is_varied or not (name in spiky or mostly_rests):
            masks[name] = mask.copy()
    for name, mask in masks.items():
        rows = np.flatnonzero(mask)
        for other, unusual in is_unusual.items():
            if other != name and unusual[rows].sum() > max(1, 2 * len(rows) / 3):
                mask[unusual] = False
    return masks


def _is_unusual(values: Array) -> Array:
    sample = _sorted_sample(values)
    low, high = sample[[len(sample) // 10, len(sample) * 9 // 10]] if len(sample) else (np.nan, np.nan)
    return np.asarray(abs(values - (low + high) / 2) > high - low)


def _unexplained(mask: Array, categories: Collection[Array], min_rows: int) -> Array:
    """Return `mask` without the categories, such as a class, of whose rows it has many, while it has few of the others."""
    for values in categories:
        _, index, sizes = np.unique(values, return_inverse=True, return_counts=True)
        hits = np.bincount(index, mask)
        share = np.where(20 * sizes < len(mask), 0.25, 0.5)  # a rare class has no example to spare
        is_typical = (hits >= share * sizes) & (hits >= min_rows) & (10 * (mask.sum() - hits) < len(mask) - sizes)
        mask = mask & ~is_typical[index]
    return mask


def _sorted_sample(values: Array) -> Array:
    finite = values[np.isfinite(values)]
    return np.sort(finite[:: max(1, len(finite) // _EXAMINED_ROWS) | 1])


def _codes_in(values: Array) -> list[float]:
    """Return the codes that lie far from the column's readings."""
    is_code = np.isin(values, [*_CODE_BY_VALUE])
    readings = _sorted_sample(values[~is_code]) if is_code.any() else values[:0]
    if not readings.any():  # no code, a flag, or a sensor that never answers
        return []
    trimmed = len(readings) // 100
    low, high = readings[trimmed], readings[-1 - trimmed]
    # A column that is mostly one value, such as the 0 of a pixel or of a motor at rest, says little about its range.
    varies = readings[len(readings) // 4] < readings[3 * len(readings) // 4] and len(np.unique(readings)) >= 5
    is_steady = 0 < high - low < 0.25 * low
    is_outside = (values < low) | (values > high)
    outliers = values[is_outside & ~is_code]
    codes = []
    for value, count in zip(*np.unique(values[is_outside & is_code], return_counts=True), strict=True):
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

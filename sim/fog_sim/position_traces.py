"""Reads the tracks of simulated nodes from a CSV trace of their positions."""

from __future__ import annotations

import csv
import io
import re
from bisect import bisect_right
from contextlib import suppress
from pathlib import Path
from typing import Final

from msgspec import Struct

from fog_common.errors import ConfigError
from fog_common.system.text_encoding import decode_text

COLUMNS: Final = ("time_s", "node", "x_m", "y_m")
MAX_TRACE_BYTES: Final = 64_000_000
MAX_MAGNITUDE: Final = 1e12
"""The largest absolute value of a time or a coordinate."""


class Track(Struct, frozen=True):
    """One node's positions over time, as complex numbers with east as the real axis and north as the imaginary one.

    The node moves in a straight line from each point to the next, and stands still before the first and after the last.
    """

    times: list[float]
    points: list[complex]

    def position(self, now: float) -> complex:
        last = max(0, bisect_right(self.times, now) - 1)
        return self.points[last] + self.velocity(now) * (now - self.times[last])

    def velocity(self, now: float) -> complex:
        index = bisect_right(self.times, now)
        if not 0 < index < len(self.times):
            return 0j
        return (self.points[index] - self.points[index - 1]) / (self.times[index] - self.times[index - 1])


def load_tracks(path: Path) -> dict[str, Track]:
    """Return the track of each node, with times shifted so that the file's earliest is 0.

    Raises ConfigError with the file and the line of a mistake.
    """
    # Blank out comments and Excel's "sep=" line, so that line numbers stay right.
    text = re.sub(r"(?m)^(#|sep=)[^\r\n]*", "", _read_text(path)).replace("\N{MINUS SIGN}", "-")
    header_line = text.lstrip().partition("\n")[0]
    separator = max(",;\t", key=header_line.count)
    reader = csv.reader(io.StringIO(text, newline=""), delimiter=separator, skipinitialspace=True, strict=True)
    rows = ([cell.strip() for cell in row] for row in reader if "".join(row).strip())
    points: dict[str, dict[float, complex]] = {}
    try:
        header = [name.lower() for name in next(rows, COLUMNS)]  # an empty file is reported below
        if bad_columns := [name for name in COLUMNS if header.count(name) != 1]:
            raise ValueError(f"expected one column {bad_columns[0]}; the header must name {', '.join(COLUMNS)}")
        for row in rows:
            cells = dict(zip(header, row, strict=False))
            if any(row[len(header) :]) or not all(map(cells.get, COLUMNS)):
                raise ValueError(f"the values do not match the header; give one each for {', '.join(COLUMNS)}")
            time, x, y = (_parse_number(name, cells[name], separator) for name in ("time_s", "x_m", "y_m"))
            position = complex(x, y)
            positions_by_time = points.setdefault(cells["node"], {})
            # Times count to the microsecond. A repeated row is allowed, but not two positions at one time.
            if positions_by_time.setdefault(round(time, 6), position) != position:
                raise ValueError(
                    f"{cells['node'][:40]!r} is already elsewhere at {time:g} s; remove one of the two rows"
                )
    except (ValueError, csv.Error) as error:
        raise ConfigError(f"{path}:{reader.line_num}: {error}") from None
    if not points:
        raise ConfigError(f"{path}: the trace has no positions; give the header {','.join(COLUMNS)} and a row for each")
    start = min(map(min, points.values()))
    return {
        node: Track([time - start for time in sorted(node_points)], [node_points[time] for time in sorted(node_points)])
        for node, node_points in points.items()
    }


def _read_text(path: Path) -> str:
    try:
        with path.open("rb") as file:
            content = file.read(MAX_TRACE_BYTES + 1)
    except OSError as error:
        raise ConfigError(f"{path}: the trace cannot be read ({error.strerror}); correct mobility.trace") from None
    if len(content) > MAX_TRACE_BYTES:
        raise ConfigError(
            f"{path}: a trace may have at most {MAX_TRACE_BYTES // 10**6} MB; "
            "keep fewer positions, since the ways between them are filled in"
        )
    return decode_text(content)


def _parse_number(column: str, cell: str, separator: str) -> float:
    with suppress(ValueError):
        # A file with semicolons may have decimal commas.
        number = float(cell.replace(",", ".") if separator == ";" else cell)
        if abs(number) <= MAX_MAGNITUDE:
            return number
    raise ValueError(f"{column}: expected a number within ±{MAX_MAGNITUDE:g}, got {cell[:40]!r}")

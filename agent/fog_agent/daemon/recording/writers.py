"""Writes a sensor's readings into a table, and a camera's photos into files.

A writer goes on where the recording's JSON file says that it was. `sync` makes what was written durable, and returns
the recording with the new counts.
"""

from __future__ import annotations

import math
import os
from array import array
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from statistics import median
from typing import Final

from msgspec.structs import replace

from fog_agent.daemon.recording.store import TABLE_FILE, Recording, Steps
from fog_agent.sources.base import Photo, Reading
from fog_agent.sources.sensor.roster import MAX_NEWCOMERS, MIN_MACHINE_MESSAGES
from fog_agent.sources.sensor.times import MAX_LATENESS_S
from fog_common.grouping import drop_oldest
from fog_common.system.durable_files import sync_folder, write_durably
from fog_common.wire.data.recorded_tables import COLUMNS
from fog_common.wire.serving.sources import MAX_MACHINES
from fog_common.wire.types import MAX_ITEMS

MAX_PHOTOS: Final = 2000
"""The most frames that one recording takes from a camera. They are spread over its duration."""
MAX_NAME_CHARS: Final = 128
MAX_RESET_SHARE: Final = 0.25
"""A counter that has begun anew has at most this share of its value before."""
MAX_TIMED_VALUES: Final = 200_000
_MAX_FLOAT32: Final = 3.4e38
_LAST_TIME: Final = 2.5e11
"""A later time has a year of five digits."""


class NoRoom(Exception):
    """The next photo or reading does not fit. Nothing of it was written."""


@dataclass(slots=True)
class _Series:
    name: str
    latest: dict[str, tuple[float, float]] = field(default_factory=dict)
    """The time of each quantity's last row, and its value."""
    newest: float = -math.inf

    def takes(self, time: float, values: dict[str, float]) -> bool:
        if time >= self.newest:
            return True
        return all(time >= self.latest[name][0] - MAX_LATENESS_S for name in values.keys() & self.latest.keys())


class TableWriter:
    """Writes a long table, which has a row for each value and so suits any sensor, however its quantities come and go.

    Its column `recording` names the series, so that no window spans two machines, two recordings or a restart. Words
    are left out, because windows hold none. A word in place of a number, such as `error`, is written as missing.
    """

    def __init__(self, folder: Path, recording: Recording) -> None:
        self.size_bytes = recording.size_bytes
        self._count = recording.count
        self._number = recording.number
        self._series = recording.series
        self.surplus_readings = 0
        """Those with more machines or quantities than a recording holds."""
        self._steps = {name: steps._asdict() for name, steps in recording.steps.items()}
        self._aliases = dict(recording.aliases)
        names = list(recording.ranges)
        self._machines = {machine: {names[index] for index in each} for machine, each in recording.machines.items()}
        self._newcomers: dict[str, list[Reading]] = {}
        """The readings of names that may be strays. They are written once enough have come."""
        self._ranges = dict(recording.ranges)
        self._intervals: dict[str, array[float]] = {}
        self._line_end = f",{recording.class_name}\n" if recording.class_name else "\n"
        self._timed_values = 0
        self._header = ",".join(COLUMNS) + (",class\n" if recording.class_name else "\n")
        self._open_series: dict[str, list[_Series]] = {}
        """For each machine, the series that is furthest ahead, and one for a backlog or a clock that was set back."""
        self._file = (folder / TABLE_FILE).open("ab")
        self._file.truncate(self.size_bytes)
        sync_folder(folder)

    def add(self, reading: Reading | Photo, room_bytes: int, left_s: float) -> None:
        assert isinstance(reading, Reading)
        readings = [*self._newcomers.pop(reading.machine, ()), reading]
        if reading.machine and reading.machine not in self._machines and len(readings) < MIN_MACHINE_MESSAGES:
            self._newcomers[reading.machine] = readings
            drop_oldest(self._newcomers, keep=MAX_NEWCOMERS)
            return
        max_size_bytes = self.size_bytes + room_bytes
        for each in readings:
            self._write(each, max_size_bytes - self.size_bytes)

    def _write(self, reading: Reading, room_bytes: int) -> None:
        if reading.machine and reading.machine not in self._machines and len(self._machines) >= MAX_MACHINES:
            self.surplus_readings += 1
            return
        values = self._numbers_of(reading)
        if not (values and 0 <= reading.time < _LAST_TIME):
            return
        open_series = self._open_series.get(reading.machine, [])
        takers = [each for each in reversed(open_series) if each.takes(reading.time, values)]
        series = min(takers, key=lambda each: max(abs(reading.time - each.newest), MAX_LATENESS_S), default=None)
        if series is None:
            series = _Series(_quoted(f"r{self._number}-{self._series + 1} {reading.machine}".rstrip()))
            if open_series:  # a quantity that is sent only on change would be missing from it for a long time
                values = {name: value for name, (_, value) in open_series[-1].latest.items()} | values

        time = datetime.fromtimestamp(reading.time, UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")
        line_start = f"{time},{series.name},"
        lines = [
            f"{line_start}{_quoted(name)},{'' if math.isnan(value) else repr(value)}{self._line_end}"
            for name, value in values.items()
        ]
        content = "".join(lines if self.size_bytes else [self._header, *lines]).encode()
        if len(content) > room_bytes:
            raise NoRoom
        self._file.write(content)
        self.size_bytes += len(content)
        self._count += len(lines)
        if not series.latest:
            self._series += 1
            self._open_series[reading.machine] = [*open_series[:1], series]
        if reading.machine or self._machines:
            if not self._machines:  # the steps so far may be those from one machine to another
                self._steps.clear()
            self._machines.setdefault(reading.machine, set()).update(values)
        if reading.aliases and len(self._aliases) < MAX_ITEMS:
            self._aliases = {**reading.aliases, **self._aliases}
        self._follow(series, reading.time, values)

    def _follow(self, series: _Series, time: float, values: dict[str, float]) -> None:
        series.newest = max(series.newest, time)
        for name, value in values.items():
            time_before, before = series.latest.get(name, (time, math.nan))
            if time > time_before and self._timed_values < MAX_TIMED_VALUES:
                self._intervals.setdefault(name, array("d")).append(time - time_before)
                self._timed_values += 1
            if time >= time_before:
                series.latest[name] = (time, value)
                if value > before or value < before:
                    kind = (
                        "rises" if value > before else "resets" if 0 <= value <= MAX_RESET_SHARE * before else "falls"
                    )
                    self._steps.setdefault(name, {"rises": 0, "falls": 0, "resets": 0})[kind] += 1
            if not math.isnan(value):
                lowest, highest = self._ranges[name] or (value, value)
                self._ranges[name] = (min(lowest, value), max(highest, value))

    def sync(self, recording: Recording) -> Recording:
        self._file.flush()
        os.fsync(self._file.fileno())
        indices = {name: index for index, name in enumerate(self._ranges)}
        intervals = max(self._intervals.values(), key=len, default=array("d"))
        if (rows := len(intervals) // max(1, len(self._machines))) > recording.rows:
            recording = replace(recording, rows=rows, period_s=median(intervals))
        return replace(
            recording,
            count=self._count,
            size_bytes=self.size_bytes,
            series=self._series,
            ranges=dict(self._ranges),
            steps={name: Steps(**steps) for name, steps in self._steps.items()},
            machines={
                machine: tuple(sorted(map(indices.__getitem__, each))) for machine, each in self._machines.items()
            },
            aliases=self._aliases,
        )

    def close(self) -> None:
        self._file.close()

    def _numbers_of(self, reading: Reading) -> dict[str, float]:
        """Return the values to write, with NaN for a missing one, and remember the names of new quantities."""
        numbers = {}
        is_surplus = False
        for name, value in reading.values.items():
            if name not in self._ranges:
                if len(self._ranges) >= MAX_ITEMS or not 0 < len(name) <= MAX_NAME_CHARS or not name.isprintable():
                    is_surplus = True
                    continue
                self._ranges[name] = None
            if not isinstance(value, str) and abs(value) < _MAX_FLOAT32:
                numbers[name] = float(value)
            elif self._ranges[name] is not None:
                numbers[name] = math.nan
        self.surplus_readings += is_surplus
        return numbers


class PhotoWriter:
    """Writes each photo into a numbered file.

    With `spread`, it takes only as many frames as fill half of the room by the end, which leaves the other half for
    the next class, and at most `MAX_PHOTOS`. Otherwise it takes all, as suits a camera that takes one of each part.
    """

    def __init__(self, folder: Path, recording: Recording, spread: bool) -> None:
        self.size_bytes = recording.size_bytes
        self._count = recording.count
        self._folder = folder
        self._spread = spread
        self._next_at_left_s = math.inf
        for file in folder.iterdir():
            if not file.stem.isdecimal() or int(file.stem) > self._count:
                file.unlink()

    def add(self, photo: Reading | Photo, room_bytes: int, left_s: float) -> None:
        assert isinstance(photo, Photo)
        if self._spread and (left_s > self._next_at_left_s or self._count >= MAX_PHOTOS):
            return
        if len(photo.content) > room_bytes:
            raise NoRoom
        write_durably(self._folder / f"{self._count + 1:06}{photo.suffix}", photo.content)
        share_bytes = (room_bytes + self.size_bytes) / 2
        self._count += 1
        self.size_bytes += len(photo.content)
        fitting_photos = int(share_bytes * self._count / max(1, self.size_bytes))
        photos_left = max(0, min(MAX_PHOTOS, fitting_photos) - self._count)
        self._next_at_left_s = left_s - left_s / (photos_left + 1)

    def sync(self, recording: Recording) -> Recording:
        return replace(recording, count=self._count, size_bytes=self.size_bytes)

    def close(self) -> None:
        """Do nothing, since no file stays open."""


def _quoted(name: str) -> str:
    return '"' + name.replace('"', '""') + '"' if any(mark in name for mark in ',";|') else name

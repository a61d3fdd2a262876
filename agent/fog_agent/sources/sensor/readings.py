"""Makes the readings that are recorded or shown, where no model says what each quantity is. Does no I/O."""

from __future__ import annotations

from itertools import starmap
from math import isnan
from typing import Final

from fog_agent.sources.base import Reading
from fog_agent.sources.sensor.messages import MAX_LATEST_VALUES, MAX_NAMES, Faults, RawReading
from fog_agent.sources.sensor.objects import METADATA_KEYS, id_kind, plain_key
from fog_agent.sources.sensor.times import Rhythm, SensorClock
from fog_agent.sources.sensor.values import BAD_QUALITY, Fields, Value, is_timestamp, to_number
from fog_common.wire.data.recorded_tables import recorded_name

_TIME_NAMES: Final = frozenset(["time", "timestamp", "ts", "datetime", "last_seen"])


class PlainReadings:
    """Converts values to numbers where they are, and lets retained values join the next new reading.

    Timestamps are left out, since a model must not learn from them and a reading has its own time.
    """

    def __init__(self, has_timestamps: bool, faults: Faults, by_position: bool = False) -> None:
        self._name_of = _first_format_name if by_position else recorded_name
        self.rhythm = Rhythm()
        """The times of the readings that have measured something."""
        self.is_bad = False
        """Whether the latest reading had nothing but values of bad quality."""
        self._has_timestamps = has_timestamps
        self._faults = faults
        self._retained: dict[str, Fields] = {}
        self._retained_count = 0
        self._clocks: dict[tuple[str, str], SensorClock] = {}

    def add(self, reading: RawReading) -> list[Reading]:
        if self._retained_count > MAX_LATEST_VALUES or len(self._clocks) > MAX_NAMES:
            self._retained, self._clocks, self._retained_count = {}, {}, 0
        values = {}
        for name, value in reading.values.items():
            if name.rpartition(".")[2].lower() not in _TIME_NAMES or not is_timestamp(value):
                number = to_number(value)
                values[self._name_of(name)] = value if number is None else number
        if reading.retained:
            self._retained.setdefault(reading.machine, {}).update(values)
            self._retained_count += len(values)
            return []
        if not values:
            return []
        if self._has_timestamps:
            clock = self._clocks.setdefault((reading.topic, reading.machine), SensorClock())
            if clock.has_jumped(reading.time, reading.arrived_at):
                self._faults.add("clock_jump", f"the clock of the sensor on {reading.topic} has jumped")
        self.is_bad = BAD_QUALITY in reading.values.values() and not any(starmap(_is_measurement, values.items()))
        if not self.is_bad:
            self.rhythm.record(reading.arrived_at)
        return [
            Reading(reading.time, self._retained.pop(reading.machine, {}) | values, reading.machine, reading.aliases)
        ]


def _first_format_name(name: str) -> str:
    return "time.value" if name == "time" else name


def _is_measurement(name: str, value: Value) -> bool:
    is_metadata = plain_key(name.rpartition(".")[2]) in METADATA_KEYS or id_kind(name)
    return isinstance(value, float) and not isnan(value) and not is_metadata

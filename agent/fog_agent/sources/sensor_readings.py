"""Makes the readings that are recorded or shown, where no model says what each quantity is. Does no I/O."""

from __future__ import annotations

from typing import Final

from fog_agent.sources.base import Reading
from fog_agent.sources.sensor_messages import MAX_NAMES, Faults, RawReading
from fog_agent.sources.sensor_payloads import Fields, is_timestamp, to_number
from fog_agent.sources.sensor_times import Rhythm, SensorClock

_TIME_NAMES: Final = frozenset(["time", "timestamp", "ts", "datetime", "last_seen"])


class PlainReadings:
    """Converts values to numbers where they are, and lets retained values join the next new reading.

    Timestamps are left out, since a model must not learn from them and a reading has its own time.
    """

    def __init__(self, has_timestamps: bool, faults: Faults) -> None:
        self.rhythm = Rhythm()
        self._has_timestamps = has_timestamps
        self._faults = faults
        self._retained: Fields = {}
        self._clocks: dict[str, SensorClock] = {}

    def add(self, reading: RawReading) -> list[Reading]:
        if max(len(self._retained), len(self._clocks)) > MAX_NAMES:
            self._retained, self._clocks = {}, {}
        values = {}
        for name, value in reading.values.items():
            if name.rpartition(".")[2].lower() not in _TIME_NAMES or not is_timestamp(value):
                number = to_number(value)
                values["time.value" if name == "time" else name] = value if number is None else number
        if reading.retained:
            self._retained |= values
            return []
        if not values:
            return []
        if self._has_timestamps:
            clock = self._clocks.setdefault(reading.topic, SensorClock())
            if clock.has_jumped(reading.time, reading.arrived_at):
                self._faults.add("clock_jump", f"the clock of the sensor on {reading.topic} has jumped")
        self.rhythm.record(reading.arrived_at)
        values, self._retained = self._retained | values, {}
        return [Reading(reading.time, values)]

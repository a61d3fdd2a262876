"""What a sensor keeps of its windows for a restart, and which gaps it bridges with them (ADR 107)."""

from __future__ import annotations

from typing import Final

from msgspec import Struct

from fog_common.wire.data.windows import Windowing
from fog_learning.sums.baseline.outputs import LongSnapshot

SHORT_GAP_S: Final = 60.0
MAX_GAP_WINDOWS: Final = 6


def longest_bridged_s(window_s: float) -> float:
    """A window that fills within seconds gains too little from rows that are a minute old."""
    return max(window_s, min(SHORT_GAP_S, MAX_GAP_WINDOWS * window_s))


class QuantitySnapshot(Struct, frozen=True, array_like=True):
    topic: str
    value: float
    repeats: int
    rhythm: tuple[int, float, int]
    """See `Rhythm.snapshot`."""


class MachineSnapshot(Struct, frozen=True, array_like=True):
    time: float
    """That of the newest row."""
    window_s: float
    unit_s: float
    """See `Series.unit_s`."""
    columns: tuple[str, ...]
    rows: bytes
    """The latest rows of the current run, as float64."""
    run_length: int
    whole_from: int
    quantities: dict[str, QuantitySnapshot]
    long_window: LongSnapshot | None
    long_s: float
    """The longest gap that the long window bridges."""

    def bridges(self, time: float) -> bool:
        """Whether the rows go on with a reading of this time."""
        return 0 < time - self.time <= longest_bridged_s(self.window_s)

    @property
    def messages(self) -> int:
        """The most that one quantity has come in."""
        return max((each.rhythm[0] for each in self.quantities.values()), default=0)

    @property
    def lifetime_s(self) -> float:
        return max(longest_bridged_s(self.window_s), self.long_s)


class SensorSnapshot(Struct, frozen=True):
    windowing: Windowing
    features: tuple[str, ...]
    id_path: str
    """The field that tells the machines apart, if one does."""
    splits_by_id: bool
    machines: dict[str, MachineSnapshot]

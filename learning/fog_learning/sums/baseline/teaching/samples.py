"""What a node keeps of a machine for refits and tests. None of it leaves the node."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from msgspec import Struct

from fog_common.wire.data.baselines import Baselines, MachinePlace
from fog_common.wire.serving.verdicts import GivenVerdict, LearningPeriod
from fog_learning.models.baseline import Gaussian

MIN_CAUGHT_SHARE: Final = 0.5


class KeptInput(Struct, frozen=True, array_like=True):
    """A window or a photo that was an anomaly."""

    priority: float
    at: float
    """A steady time."""
    content: bytes
    """See `stored_inputs.py`."""


class KeptStates(Struct, frozen=True, array_like=True):
    at: float
    states: tuple[Gaussian, ...]


class AlarmSample(Struct):
    """A bounded sample of the anomalies in an alarm."""

    first_time: float
    last_time: float
    """These two are by the source's clock, like the times in a learning period."""
    features: tuple[str, ...] = ()
    threshold: float = 1.0
    """The machine's own, as a multiple of the learned one."""
    count: int = 0
    inputs: list[KeptInput] = []
    """A fault's test: the windows with the highest scores, or photos that are drawn by their scores."""
    windows: list[KeptInput] = []
    """An even sample. The content is the features of the short and of the long window, as float64."""
    recents: list[KeptStates] = []
    """Of a slow change, the machine's recent baseline at several times. A verdict keeps the last that it covers."""


class Lesson(NamedTuple):
    """An alarm with a verdict, or an episode of a learning period that has none and so counts as normal."""

    key: str
    given: GivenVerdict | None
    first_time: float
    last_time: float
    read: Callable[[], AlarmSample | None]
    """It gives None once the evidence is gone."""
    is_provisional: bool = False
    is_over: bool = True
    learned_count: int = 0
    """That of the baseline which raised it."""


class PeriodRecording(Struct, frozen=True):
    period: LearningPeriod
    is_complete: bool
    count: int
    """The rows or photos that were seen."""
    read: Callable[[], Sequence[bytes]]
    """It gives the parts that a `PeriodSampler` has made, the oldest first."""
    disk_id: str = ""
    """Another disk has another part of the period."""


class MachineData(NamedTuple):
    place: MachinePlace
    series: str
    lessons: Sequence[Lesson] = ()
    recording: PeriodRecording | None = None

    def name_in(self, baselines: Baselines) -> str:
        number = self.place.number_in(baselines, self.series)
        return baselines.machine(number).name if number else self.place.name_of(self.series)


def is_caught(anomalies: Sequence[bool]) -> bool:
    """Take a model's answers to the inputs of a fault."""
    return sum(anomalies) >= MIN_CAUGHT_SHARE * len(anomalies)

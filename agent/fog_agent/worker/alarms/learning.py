"""Keeps the examples of a worker's machines while they are in their learning periods. It reads no clock."""

from __future__ import annotations

import shutil
import threading
from collections.abc import Collection, Container, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from msgspec.structs import replace

from fog_agent.shared.lesson_store import LessonStore, PeriodState, StoredMachine
from fog_agent.shared.record_policy import DISK_RESERVE_BYTES
from fog_agent.sources.base import Example
from fog_agent.worker.alarms.observations import MAX_NAME_CHARS
from fog_agent.worker.alarms.sampling import arrays_in
from fog_common.errors import FogError
from fog_common.wire.serving.deployment import Signature
from fog_common.wire.serving.verdicts import LearningPeriod
from fog_common.wire.text import printable
from fog_learning.sums.baseline.period import RowSampler
from fog_learning.sums.baseline.teaching.interfaces import PeriodSampler

MIN_SAVE_PAUSE_S, MAX_SAVE_PAUSE_S = 2.0, 300.0
ROOM_SHARE: Final = 0.5
"""Of `policy.record.max_mb`, for all learning periods of the node."""


@dataclass
class _Machine:
    state: PeriodState
    sampler: PeriodSampler
    saved_at: float = 0.0
    compacted_bytes: int = 0

    def is_over(self, time: float) -> bool:
        return time >= self.state.period.until and self.sampler.count >= self.sampler.min_count

    def is_due(self, time: float) -> bool:
        pause_s = min(max(MIN_SAVE_PAUSE_S, (time - self.state.period.since) / 20), MAX_SAVE_PAUSE_S)
        return self.is_over(time) or (abs(time - self.saved_at) >= pause_s and self.sampler.count > self.state.count)


class LearningRecorder:
    """The feeds call `follow`, and one other thread the rest. `time` is by the coordinator's clock."""

    def __init__(self, store: LessonStore, max_mb: float, cameras: Container[str]) -> None:
        self.problem = ""
        self._store, self._cameras = store, cameras
        self._room_bytes = self._share_bytes = ROOM_SHARE * max_mb * 1e6
        self._machines: dict[tuple[str, str], _Machine] = {}
        self._signature: Signature | None = None
        self._new_periods: Mapping[StoredMachine, LearningPeriod] | None = None
        self._paused: Collection[str] = ()
        self._lock = threading.Lock()

    def set_periods(self, periods: Mapping[StoredMachine, LearningPeriod], paused: Collection[str] = ()) -> None:
        """`paused` has the names of the stored machines whose periods another node goes on with."""
        self._new_periods, self._paused = periods, paused

    def on_loss(self) -> None:
        """The stored rows are gone, so each period counts anew once it is set again."""
        self._machines = {}

    def _open_periods(self, at: float, periods: Mapping[StoredMachine, LearningPeriod]) -> None:
        states = self._store.periods() if periods or self._paused else []
        stored = {(each.machine.name, each.period.key): replace(each, is_paused=False) for each in states}
        if moved := [each for each in states if each.is_paused != self._is_paused(each, periods)]:
            self._store.add_parts(at, [(replace(each, is_paused=not each.is_paused), []) for each in moved])
        machines = {}
        for machine, period in periods.items():
            key = (machine.place.source, machine.series)
            state = stored.get((machine.name, period.key)) or PeriodState(machine, period)
            late_s = period.since - state.period.since  # a coordinator that was restored may begin it a second time
            state = replace(state, period=replace(period, since=state.period.since, until=period.until - late_s))
            if (known := self._machines.get(key)) and known.state.period.key == period.key:
                known.state, machines[key] = state, known
            elif not state.is_complete:
                machines[key] = _Machine(state, self._sampler(machine.place.source, state.count))
        self._machines, self._new_periods, self.problem = machines, None, ""

    def _is_paused(self, state: PeriodState, periods: Mapping[StoredMachine, LearningPeriod]) -> bool:
        return state.machine.name in self._paused or (state.is_paused and state.machine not in periods)

    def follow(self, time: float, source: str, examples: Sequence[Example], signature: Signature) -> None:
        if not (self._machines and signature.baselines):
            return
        with self._lock:
            self._signature = signature
            for example in examples:
                machine = self._machines.get((source, printable(example.details.get("series", ""), MAX_NAME_CHARS)))
                if machine and not (example.problem or example.spans_restart or machine.is_over(time)):
                    machine.sampler.add(example.time, arrays_in(example), signature)

    def save(self, time: float, at: float, is_last: bool = False) -> None:
        """What the disk refuses is dropped, so that memory stays bounded."""
        with self._lock:
            due = [each for each in self._machines.values() if is_last or each.is_due(time)]
            additions = [
                (replace(each.state, count=each.sampler.count, is_complete=each.is_over(time)), each.sampler.take())
                for each in due
            ]
        for machine in due:
            machine.saved_at = time
        try:
            if due:
                self._write(at, due, additions)
            if self._new_periods is not None:
                self._open_periods(at, self._new_periods)
            self._compact_one(at)
        except (FogError, OSError) as error:
            self.problem = str(error)

    def _write(self, at: float, due: list[_Machine], additions: list[tuple[PeriodState, list[bytes]]]) -> None:
        if shutil.disk_usage(self._store.file.parent).free < DISK_RESERVE_BYTES:
            raise FogError(f"less than {DISK_RESERVE_BYTES / 1e6:g} MB of its disk are free; free some space there")
        for machine, state in zip(due, self._store.add_parts(at, additions), strict=True):
            machine.state = state
        self._machines = {key: each for key, each in self._machines.items() if not each.state.is_complete}
        self._share_bytes = self._room_bytes / max(1, len(self._store.periods()))
        self.problem = ""

    def _compact_one(self, at: float) -> None:
        """Only one at a time, because the same thread reports the alarms."""
        for machine in self._machines.values():
            max_bytes = min(machine.sampler.max_bytes, self._share_bytes)
            if self._signature and machine.state.size_bytes > max(max_bytes, 1.5 * machine.compacted_bytes):
                parts = machine.sampler.compact(
                    self._store.parts(machine.state.machine), int(max_bytes / 2), self._signature
                )
                (machine.state,) = self._store.add_parts(at, [(replace(machine.state, size_bytes=0), parts)])
                machine.compacted_bytes = machine.state.size_bytes
                return

    def _sampler(self, source: str, count: int) -> PeriodSampler:
        if source not in self._cameras:
            return RowSampler(count)
        from fog_learning.sums.baseline.photos.period import PhotoSampler

        return PhotoSampler(count)

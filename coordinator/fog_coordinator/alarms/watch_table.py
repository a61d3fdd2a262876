"""The stored state of `fogctl watch`: each watch, and the learning period of each of its machines (ADR 100)."""

from __future__ import annotations

import re
from collections.abc import Iterable
from math import ceil
from typing import Any, Final, Literal

import msgspec
from blake3 import blake3
from msgspec import Struct

from fog_common.wire.serving.verdicts import LearningPeriod
from fog_coordinator.state.effects import EffectQueue, JournalRow

TABLE: Final = "watches"
MAX_EARLIER_RECORDINGS: Final = 16
_REFIT_TOKEN: Final = re.compile(r"[^/]*/refit-[0-9a-f]{24}")
_UNITS: Final = (("day", 86_400), ("hour", 3600), ("minute", 60), ("second", 1))


def short_digest(*parts: object) -> str:
    return blake3(repr(parts).encode()).hexdigest(12)


def refit_token(model: str, now: float) -> str:
    return f"refit-{short_digest(model, now)}"


def is_refit_job(job_token: str) -> bool:
    return _REFIT_TOKEN.fullmatch(job_token) is not None


class SourceWatch(Struct, kw_only=True, tag="watch"):
    """See `StartWatch` for the first fields. Its times are the coordinator's own."""

    model: str
    user: str
    training: dict[str, Any]
    serving: dict[str, Any]
    learning_s: float
    notify_provisional: bool = False
    started_at: float
    stopped_at: float | None = None
    phase: Literal["recording", "ending", "training", "serving"] = "recording"
    starts: int = 0
    """How often it has gone on after a stop."""
    recording_number: int = 0
    attempt: int = 0
    """How many first recordings have given no model."""
    failure: str = ""
    """Why the last one has not, or why it has stopped by itself."""
    earlier_recordings: tuple[str, ...] = ()
    """Nodes are told to delete them."""
    trains_on: list[str] = []
    chosen_data: dict[str, Any] = {}
    """The keys of the first job's `data` that follow from the recording."""
    notes: tuple[str, ...] = ()
    job: str = ""
    """The one that serves."""

    @property
    def source(self) -> str:
        return str(self.serving["method"]["sources"][0])

    @property
    def recording(self) -> str:
        return f"{self.model[:25]}-{self.token('recording')[-6:]}"

    def token(self, step: str) -> str:
        """With it, a step that is repeated after a crash has no further effect."""
        return f"watch-{short_digest(self.model, self.started_at, self.recording_number, step)}"

    def record_again(self) -> None:
        self.earlier_recordings = (*self.earlier_recordings, self.recording)[-MAX_EARLIER_RECORDINGS:]
        self.phase, self.recording_number = "recording", self.recording_number + 1


class MachinePeriod(Struct, kw_only=True, tag="period"):
    """A machine's latest learning period. Its times are Unix times."""

    model: str
    machine: str
    period: LearningPeriod
    refitted_at: float = 0.0
    count: int = 0
    """The rows or photos of it that the served version has learned."""
    final_version: int = 0
    """The first that has seen all of it. It is set before the rollout, since nodes switch before that ends."""
    ended_at: float | None = None
    held_by: tuple[int, ...] = ()
    """The faults that keep the machine from taking what it has learned."""
    lasting: str = ""
    """The key of an episode that it has not learned, because the machine has not come back from it."""

    def covers(self, started_at: float, version: int) -> bool:
        """Whether an alarm is provisional."""
        has_begun = self.period.is_first or started_at >= self.period.since
        is_over = 0 < self.final_version <= version or (self.ended_at is not None and started_at >= self.ended_at)
        return has_begun and not is_over

    def text(self, time: float) -> str:
        elapsed_s, length_s = time - self.period.since, self.period.until - self.period.since
        if elapsed_s >= length_s:
            return "learning, until its last refit is done"
        unit, unit_s = next((pair for pair in _UNITS if length_s >= 2 * pair[1]), _UNITS[-1])
        return f"learning, {unit} {max(0, int(elapsed_s // unit_s)) + 1} of {ceil(round(length_s / unit_s, 3))}"


class RefitFailure(Struct):
    at: float
    count: int
    text: str


class Progress(Struct):
    """What is known of one model's way to its next version. A restart works it out again."""

    line: str = ""
    version: int = 0
    """The served one whose outcomes were read last."""
    finished_token: str = ""
    """That of the last refit that needs nothing more."""
    failures: dict[str, RefitFailure] = {}
    """By node."""
    problems: dict[str, str] = {}
    """By node, why it makes no first recording."""
    record_at: float = 0.0
    next_order_at: dict[str, float] = {}
    """By the token of an order about recordings."""


class WatchTable:
    def __init__(self, rows: Iterable[SourceWatch | MachinePeriod], effects: EffectQueue) -> None:
        self._effects = effects
        self.by_model: dict[str, SourceWatch] = {}
        self.periods: dict[str, dict[str, MachinePeriod]] = {}
        """By model and machine."""
        self.next_step_at = 0.0
        self._progress: dict[str, Progress] = {}
        for row in rows:
            self._index(row)

    def progress(self, model: str) -> Progress:
        return self._progress.setdefault(model, Progress())

    def running(self, model: str) -> SourceWatch | None:
        watch = self.by_model.get(model)
        return watch if watch and watch.stopped_at is None else None

    def open_period(self, model: str, machine: str) -> MachinePeriod | None:
        period = self.periods.get(model, {}).get(machine)
        return period if period and period.ended_at is None and self.running(model) else None

    def begin_period(self, model: str, machine: str, time: float, learning_s: float) -> None:
        is_first = machine not in self.periods.get(model, ())
        period = LearningPeriod(f"p{short_digest(model, machine, time)}", time, time + learning_s, is_first)
        self.save(MachinePeriod(model=model, machine=machine, period=period))

    def forget_periods(self, model: str) -> None:
        self._progress.pop(model, None)
        for machine in self.periods.pop(model, ()):
            self._effects.write(JournalRow(TABLE, (short_digest(model, machine),), None))

    def save(self, row: SourceWatch | MachinePeriod) -> None:
        self._index(row)
        key = short_digest(row.model, row.machine if isinstance(row, MachinePeriod) else None)
        self._effects.write(JournalRow(TABLE, (key,), msgspec.msgpack.encode(row)))

    def _index(self, row: SourceWatch | MachinePeriod) -> None:
        if isinstance(row, SourceWatch):
            self.by_model[row.model] = row
        else:
            self.periods.setdefault(row.model, {})[row.machine] = row

"""The node's SQLite file with what refits need: samples of alarms, their verdicts, and the learning periods.

The serving worker writes it, a refit's worker reads it, and the daemon erases what has expired.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import partial
from pathlib import Path
from typing import Final

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from fog_agent.shared.alarm_policy import lesson_store_file
from fog_agent.shared.alarm_store import keys_to_erase
from fog_agent.shared.databases import Store, load
from fog_agent.shared.disk_id import read_disk_id
from fog_agent.shared.state_files import empty_set_aside
from fog_common.grouping import grouped
from fog_common.wire.data.baselines import MachinePlace
from fog_common.wire.serving.verdicts import MAX_KEPT_VERDICTS, GivenVerdict, LearningPeriod
from fog_learning.sums.baseline.teaching.samples import AlarmSample, Lesson, MachineData, PeriodRecording

STORE_FORMAT: Final = 2
"""The samples of format 1 lack recent baselines."""
MAX_UNASKED: Final = 200
"""A refit looks at so many of a learning machine's latest episodes."""
_SCHEMA: Final = (
    "CREATE TABLE entries (key TEXT PRIMARY KEY, model TEXT, is_verdict INTEGER, at REAL, body BLOB)",
    "CREATE TABLE samples (key TEXT PRIMARY KEY, body BLOB)",
    "CREATE TABLE periods (name TEXT PRIMARY KEY, model TEXT, at REAL, body BLOB)",
    "CREATE TABLE parts (name TEXT, body BLOB)",
    "CREATE INDEX parts_by_name ON parts (name)",
)
_VERDICTS: Final = "SELECT body FROM entries WHERE is_verdict ORDER BY at"
_encode = msgspec.msgpack.encode


class StoredMachine(Struct, frozen=True):
    model: str
    place: MachinePlace
    series: str

    @property
    def name(self) -> str:
        return f"{self.model} {self.place.source} {self.series}"


class Entry(Struct, frozen=True, kw_only=True):
    """Describes the sample of an episode or of a verdict. It holds no readings, so that of a verdict may outlast them."""

    key: str
    machine: StoredMachine
    at: float
    """The steady time from which its sample's age counts. That of a verdict which stands does not expire."""
    first_time: float
    last_time: float
    period: str = ""
    """The key of the learning period in which it began."""
    learned_count: int = 0
    is_over: bool = True
    given: GivenVerdict | None = None


class PeriodState(Struct, frozen=True):
    machine: StoredMachine
    period: LearningPeriod
    count: int = 0
    size_bytes: int = 0
    is_complete: bool = False
    is_paused: bool = False
    """Another node has the machine, so no refit learns from these rows."""


class LessonStore(Store):
    def __init__(self, state_dir: Path) -> None:
        super().__init__(lesson_store_file(state_dir), _SCHEMA, STORE_FORMAT, "its verdicts and their samples")
        self._state_dir = state_dir

    def machines(self, model: str) -> list[MachineData]:
        """Return those that have a verdict or a learning period."""
        if not self.file.exists():
            return []
        periods = {state.machine.name: state for state in self.periods() if state.machine.model == model}
        by_machine: dict[str, list[Entry]] = {name: [] for name in periods}
        for entry in self._load(Entry, "SELECT body FROM entries WHERE model = ? ORDER BY at", model):
            by_machine.setdefault(entry.machine.name, []).append(entry)
        disk_id = read_disk_id(self._state_dir)
        machines = (self._machine(own, periods.get(name), disk_id) for name, own in by_machine.items())
        return [each for each in machines if each.lessons or each.recording]

    def _machine(self, entries: list[Entry], state: PeriodState | None, disk_id: str) -> MachineData:
        period, by_key = state and state.period.key, {entry.key: entry for entry in entries}
        judged = {key for each in entries if each.given and each.given.verdict for key in each.given.episodes}
        unasked = [each for each in entries if not each.given and each.period == period and each.key not in judged]
        lessons = []
        for entry in (*unasked[-MAX_UNASKED:], *(each for each in entries if each.given)):
            # An alarm may go on after its verdict.
            last_time = max(
                by_key.get(key, entry).last_time for key in (entry.given.episodes if entry.given else [entry.key])
            )
            read = partial(self.sample, entry.key)
            lessons.append(
                Lesson(
                    entry.key,
                    entry.given,
                    entry.first_time,
                    last_time,
                    read,
                    entry.period == period,
                    entry.is_over,
                    entry.learned_count,
                )
            )
        machine = (state or entries[-1]).machine
        recording = (
            None
            if state is None or state.is_paused
            else PeriodRecording(state.period, state.is_complete, state.count, partial(self.parts, machine), disk_id)
        )
        return MachineData(machine.place, machine.series, lessons, recording)

    def entry(self, key: str) -> Entry | None:
        return self._load_one(Entry, "SELECT body FROM entries WHERE key = ?", key)

    def sample(self, key: str) -> AlarmSample | None:
        return self._load_one(AlarmSample, "SELECT body FROM samples WHERE key = ?", key)

    def verdicts(self) -> list[Entry]:
        return self._load(Entry, _VERDICTS)

    def save(self, entries: Iterable[tuple[Entry, AlarmSample | None]]) -> None:
        """An entry without a sample keeps the one that it has."""
        with self._open() as database:
            for entry, sample in entries:
                row = (entry.key, entry.machine.model, bool(entry.given), entry.at, _encode(entry))
                database.execute("REPLACE INTO entries VALUES (?, ?, ?, ?, ?)", row)
                if sample:
                    database.execute("REPLACE INTO samples VALUES (?, ?)", (entry.key, _encode(sample)))

    def erase(self, episodes: Sequence[str]) -> None:
        copies = (each.key for each in self.verdicts() if each.given and {*episodes} & {*each.given.episodes})
        with self._open() as database:
            database.executemany("DELETE FROM samples WHERE key = ?", ((key,) for key in (*episodes, *copies)))
            empty_set_aside(self.file)

    def fault_episodes(self) -> set[str]:
        """Return the keys of the episodes that a person has confirmed as faults."""
        verdicts = [each.given for each in self.verdicts()] if self.file.exists() else []
        return {key for given in verdicts if given and given.verdict == "fault" for key in given.episodes}

    def periods(self) -> list[PeriodState]:
        return self._load(PeriodState, "SELECT body FROM periods")

    def parts(self, machine: StoredMachine) -> list[bytes]:
        with self._open() as database:
            return [
                body
                for (body,) in database.execute("SELECT body FROM parts WHERE name = ? ORDER BY rowid", (machine.name,))
            ]

    def add_parts(self, at: float, additions: Iterable[tuple[PeriodState, Sequence[bytes]]]) -> list[PeriodState]:
        """Return the states with their new sizes. One whose size is 0 loses its earlier parts."""
        states = []
        with self._open() as database:
            for state, parts in additions:
                name = state.machine.name
                if not state.size_bytes:
                    database.execute("DELETE FROM parts WHERE name = ?", (name,))
                database.executemany("INSERT INTO parts VALUES (?, ?)", ((name, part) for part in parts))
                states.append(replace(state, size_bytes=state.size_bytes + sum(map(len, parts))))
                database.execute(
                    "REPLACE INTO periods VALUES (?, ?, ?, ?)", (name, state.machine.model, at, _encode(states[-1]))
                )
        return states

    def expire(self, at: float, evidence_days: float) -> None:
        """Erase what is too old, and then the oldest of what is too much.

        The samples of verdicts do not expire unless no evidence is kept. They go last, and of them the tests of faults.
        """
        if not self.file.exists():
            return
        too_old = at - evidence_days * 86_400
        with self._open() as database:
            verdicts = load(database, Entry, _VERDICTS)
            ranks = {
                each.key: 2 if each.given.verdict == "fault" else 1
                for each in verdicts
                if each.given and each.given.verdict
            }
            verdicts.sort(key=lambda each: ranks.get(each.key) == 2)
            by_machine = grouped((entry.machine.name, entry.key) for entry in verdicts)
            database.execute("DELETE FROM periods WHERE at <= ?", (too_old,))
            database.execute("DELETE FROM parts WHERE name NOT IN (SELECT name FROM periods)")
            surplus = ((key,) for keys in by_machine.values() for key in keys[:-MAX_KEPT_VERDICTS])
            database.executemany("DELETE FROM entries WHERE key = ?", surplus)
            database.execute("DELETE FROM samples WHERE key NOT IN (SELECT key FROM entries)")
            samples = database.execute(
                "SELECT key, at, length(samples.body) FROM samples JOIN entries USING (key) ORDER BY at DESC"
            )
            erased = keys_to_erase(samples, ranks if evidence_days else {}, too_old)
            database.executemany("DELETE FROM samples WHERE key = ?", erased)
            database.execute("DELETE FROM entries WHERE NOT is_verdict AND key NOT IN (SELECT key FROM samples)")

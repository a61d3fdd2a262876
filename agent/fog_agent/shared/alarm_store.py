"""The node's SQLite file with episodes, their evidence and the machines' history. All times in it are steady times.

Workers write these. The daemon delivers the episodes and erases what has expired, so that both go on without a worker.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from contextlib import closing
from pathlib import Path
from typing import Final, TypeVar

import msgspec

from fog_agent.shared.alarm_policy import alarm_store_file
from fog_agent.shared.databases import Store, load
from fog_agent.shared.state_files import empty_set_aside
from fog_common.wire.data.evidence import HISTORY_S
from fog_common.wire.serving.alarms import KEEP_HANDOVER_S, Episode, MachineId

T = TypeVar("T")

STORE_FORMAT: Final = 2
"""Format 1 lacks slow and standing episodes, and the table of handovers."""
MAX_TABLE_BYTES: Final = 200_000_000
"""Of the evidence, of the history, and of the samples in the lesson store."""
MAX_STORED_EPISODES: Final = 20_000
KEEP_EPISODES_S: Final = 90 * 86_400.0
_SCHEMA: Final = (
    "CREATE TABLE facts (name TEXT PRIMARY KEY, body BLOB)",
    "CREATE TABLE episodes (key TEXT PRIMARY KEY, job TEXT, at REAL, revision INTEGER, sent INTEGER, body BLOB)",
    "CREATE TABLE evidence (key TEXT PRIMARY KEY, at REAL, body BLOB)",
    "CREATE TABLE history (hour INTEGER, machine TEXT, at REAL, body BLOB)",
    # The hour comes first, so that a write changes one page of the index, and not one for each machine.
    "CREATE INDEX history_by_hour ON history (hour, machine)",
    "CREATE TABLE IF NOT EXISTS handovers (model TEXT, machine BLOB, at REAL, body BLOB, PRIMARY KEY (model, machine))",
)


class AlarmStore(Store):
    def __init__(self, state_dir: Path) -> None:
        super().__init__(alarm_store_file(state_dir), _SCHEMA, STORE_FORMAT, "its alarms and their evidence")

    def fact(self, name: str, kind: type[T]) -> T | None:
        return self._load_one(kind, "SELECT body FROM facts WHERE name = ?", name)

    def set_facts(self, facts: Mapping[str, object]) -> None:
        with self._open() as database:
            database.executemany(
                "INSERT INTO facts VALUES (?1, ?2) ON CONFLICT (name) DO UPDATE SET body = ?2 WHERE body != ?2",
                ((name, msgspec.msgpack.encode(value)) for name, value in facts.items()),
            )

    def handovers(self, model: str) -> dict[MachineId, bytes]:
        return dict(self._load(tuple[MachineId, bytes], "SELECT body FROM handovers WHERE model = ?", model))

    def save_handovers(self, model: str, at: float, handovers: Mapping[MachineId, bytes]) -> None:
        with self._open() as database:
            rows = (
                (model, msgspec.msgpack.encode(pair[0]), at, msgspec.msgpack.encode(pair)) for pair in handovers.items()
            )
            database.executemany("REPLACE INTO handovers VALUES (?, ?, ?, ?)", rows)

    def latest_time(self) -> float:
        with self._open() as database:
            queries = ("SELECT at FROM episodes ORDER BY at DESC", "SELECT at FROM history ORDER BY rowid DESC")
            return max((at for query in queries for (at,) in database.execute(f"{query} LIMIT 1")), default=0.0)

    def save(
        self, job: str, at: float, episodes: Sequence[tuple[Episode, bytes]], history: Iterable[tuple[str, bytes]]
    ) -> None:
        """Store episodes with their evidence, if they have any, and append a stretch to each machine's history."""
        with self._open() as database:
            database.executemany(
                "INSERT INTO episodes VALUES (?1, ?2, ?3, ?4, 0, ?5) "
                "ON CONFLICT (key) DO UPDATE SET at = ?3, revision = ?4, body = ?5",
                ((each.key, job, at, each.revision, msgspec.msgpack.encode(each)) for each, _ in episodes),
            )
            database.executemany(
                "REPLACE INTO evidence VALUES (?, ?, ?)", ((each.key, at, body) for each, body in episodes if body)
            )
            database.executemany(
                "INSERT INTO history VALUES (?, ?, ?, ?)", ((int(at // 3600), name, at, body) for name, body in history)
            )

    def episodes_of(self, job: str) -> list[tuple[float, Episode]]:
        """Return each with the time at which it was saved."""
        with self._open() as database:
            rows = database.execute("SELECT at, body FROM episodes WHERE job = ? ORDER BY rowid", (job,))
            return [(at, msgspec.msgpack.decode(body, type=Episode)) for at, body in rows]

    def unsent(self) -> list[Episode]:
        return self._load(Episode, "SELECT body FROM episodes WHERE sent < revision ORDER BY rowid")

    def mark_sent(self, revisions: Mapping[str, int]) -> None:
        with self._open() as database:
            database.executemany("UPDATE episodes SET sent = max(sent, ?2) WHERE key = ?1", revisions.items())

    def evidence(self, key: str, kind: type[T]) -> T | None:
        return self._load_one(kind, "SELECT body FROM evidence WHERE key = ?", key)

    def erase_evidence(self, keys: Iterable[str]) -> None:
        with self._open() as database:
            database.executemany("DELETE FROM evidence WHERE key = ?", ((key,) for key in keys))
            empty_set_aside(self.file)

    def history(self, machine: str, since: float, until: float, kind: type[T]) -> list[T]:
        with self._open() as database:
            query = "SELECT body FROM history WHERE hour = ? AND machine = ? ORDER BY rowid"
            hours = range(int(since // 3600), int(until // 3600) + 1)
            return [each for hour in hours for each in load(database, kind, query, hour, machine)]

    def expire(self, at: float, evidence_days: float, faults: Iterable[str] = ()) -> None:
        """Erase what is too old, and then the oldest of what is too much.

        The evidence of the episodes in `faults`, which a person has confirmed, does not expire unless none is kept.
        """
        evidence_s = evidence_days * 86_400
        with self._open() as database:
            evidence = database.execute("SELECT key, at, length(body) FROM evidence ORDER BY rowid DESC")
            erased = keys_to_erase(evidence, dict.fromkeys(faults if evidence_days else (), 1), at - evidence_s)
            database.executemany("DELETE FROM evidence WHERE key = ?", erased)
            database.execute("DELETE FROM history WHERE at <= ?", (at - min(evidence_s, HISTORY_S),))
            database.execute("DELETE FROM handovers WHERE at < ?", (at - KEEP_HANDOVER_S,))
            total_bytes = 0
            with closing(database.execute("SELECT rowid, length(body) FROM history ORDER BY rowid DESC")) as rows:
                surplus = next(
                    (rowid for rowid, size in rows if (total_bytes := total_bytes + size) > MAX_TABLE_BYTES), 0
                )
            database.execute("DELETE FROM history WHERE rowid <= ?", (surplus,))
            database.execute("DELETE FROM episodes WHERE sent >= revision AND at < ?", (at - KEEP_EPISODES_S,))
            database.execute(
                "DELETE FROM episodes WHERE key IN (SELECT key FROM episodes ORDER BY at DESC LIMIT -1 OFFSET ?)",
                (MAX_STORED_EPISODES,),
            )


def keys_to_erase(rows: Iterable[tuple[str, float, int]], ranks: Mapping[str, int], too_old: float) -> list[tuple[str]]:
    """Choose what goes from a table whose rows are given as key, time and size, the newest first.

    `ranks` has the keys of what a person has judged. That never expires, and the highest rank is the last to give way.
    The rest always has some room, or else a full table would leave no alarm to judge.
    """
    erased, total_bytes, max_bytes = [], 0, MAX_TABLE_BYTES
    for key, at, size in sorted(rows, key=lambda row: -ranks.get(row[0], 0)):
        if total_bytes + size > (MAX_TABLE_BYTES if key in ranks else max_bytes) or (
            key not in ranks and at <= too_old
        ):
            erased.append((key,))
            continue
        total_bytes += size
        if key in ranks:
            max_bytes = max(max_bytes, total_bytes + MAX_TABLE_BYTES // 4)
    return erased

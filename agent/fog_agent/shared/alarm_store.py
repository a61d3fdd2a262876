"""The node's SQLite file with episodes, their evidence and the machines' history. All times in it are steady times.

Workers write these. The daemon delivers the episodes and erases what has expired, so that both go on without a worker.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, closing, contextmanager
from pathlib import Path
from typing import Final, TypeVar

import msgspec

from fog_agent.shared.alarm_policy import alarm_store_file
from fog_common.compat.formats import check_format
from fog_common.errors import FogError
from fog_common.wire.data.evidence import HISTORY_S
from fog_common.wire.serving.alarms import Episode

T = TypeVar("T")

STORE_FORMAT: Final = 1
MAX_TABLE_BYTES: Final = 200_000_000
"""Of the evidence, and of the history."""
MAX_STORED_EPISODES: Final = 20_000
KEEP_EPISODES_S: Final = 90 * 86_400.0
_SCHEMA: Final = (
    "CREATE TABLE facts (name TEXT PRIMARY KEY, body BLOB)",
    "CREATE TABLE episodes (key TEXT PRIMARY KEY, job TEXT, at REAL, revision INTEGER, sent INTEGER, body BLOB)",
    "CREATE TABLE evidence (key TEXT PRIMARY KEY, at REAL, body BLOB)",
    "CREATE TABLE history (hour INTEGER, machine TEXT, at REAL, body BLOB)",
    # The hour comes first, so that a write changes one page of the index, and not one for each machine.
    "CREATE INDEX history_by_hour ON history (hour, machine)",
)
_decode_episode = msgspec.msgpack.Decoder(Episode).decode


class AlarmStore:
    """Each call is one transaction, from any thread or process, and raises a FogError if it fails."""

    def __init__(self, state_dir: Path) -> None:
        self.file = alarm_store_file(state_dir)

    def fact(self, name: str, kind: type[T]) -> T | None:
        with self._open() as database:
            row = database.execute("SELECT body FROM facts WHERE name = ?", (name,)).fetchone()
            return None if row is None else msgspec.msgpack.decode(row[0], type=kind)

    def set_facts(self, facts: Mapping[str, object]) -> None:
        with self._open() as database:
            database.executemany(
                "INSERT INTO facts VALUES (?1, ?2) ON CONFLICT (name) DO UPDATE SET body = ?2 WHERE body != ?2",
                ((name, msgspec.msgpack.encode(value)) for name, value in facts.items()),
            )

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
            return [(at, _decode_episode(body)) for at, body in rows]

    def unsent(self) -> list[Episode]:
        with self._open() as database:
            rows = database.execute("SELECT body FROM episodes WHERE sent < revision ORDER BY rowid")
            return [_decode_episode(body) for (body,) in rows]

    def mark_sent(self, revisions: Mapping[str, int]) -> None:
        with self._open() as database:
            database.executemany("UPDATE episodes SET sent = max(sent, ?2) WHERE key = ?1", revisions.items())

    def evidence(self, key: str, kind: type[T]) -> T | None:
        with self._open() as database:
            row = database.execute("SELECT body FROM evidence WHERE key = ?", (key,)).fetchone()
            return None if row is None else msgspec.msgpack.decode(row[0], type=kind)

    def erase_evidence(self, keys: Iterable[str]) -> None:
        with self._open() as database:
            database.executemany("DELETE FROM evidence WHERE key = ?", ((key,) for key in keys))

    def history(self, machine: str, since: float, until: float, kind: type[T]) -> list[T]:
        with self._open() as database:
            query = "SELECT body FROM history WHERE hour = ? AND machine = ? ORDER BY rowid"
            hours = range(int(since // 3600), int(until // 3600) + 1)
            rows = (row for hour in hours for row in database.execute(query, (hour, machine)))
            return [msgspec.msgpack.decode(body, type=kind) for (body,) in rows]

    def expire(self, at: float, evidence_days: float) -> None:
        """Erase what is too old, and then the oldest of what is too much."""
        evidence_s = evidence_days * 86_400
        with self._open() as database:
            for table, keep_s in (("evidence", evidence_s), ("history", min(evidence_s, HISTORY_S))):
                database.execute(f"DELETE FROM {table} WHERE at <= ?", (at - keep_s,))
                total_bytes = 0
                rows = database.execute(f"SELECT rowid, length(body) FROM {table} ORDER BY rowid DESC")
                surplus = next(
                    (rowid for rowid, size in rows if (total_bytes := total_bytes + size) > MAX_TABLE_BYTES), 0
                )
                rows.close()
                database.execute(f"DELETE FROM {table} WHERE rowid <= ?", (surplus,))
            database.execute("DELETE FROM episodes WHERE sent >= revision AND at < ?", (at - KEEP_EPISODES_S,))
            database.execute(
                "DELETE FROM episodes WHERE key IN (SELECT key FROM episodes ORDER BY at DESC LIMIT -1 OFFSET ?)",
                (MAX_STORED_EPISODES,),
            )

    def _open(self) -> AbstractContextManager[sqlite3.Connection]:
        return transaction(self.file, _SCHEMA, STORE_FORMAT)


@contextmanager
def transaction(file: Path, schema: Sequence[str], format: int) -> Iterator[sqlite3.Connection]:
    try:
        if not file.exists():
            file.parent.mkdir(0o700, exist_ok=True)
            file.touch(0o600)
        with closing(sqlite3.connect(file, timeout=10, isolation_level=None)) as database:
            database.execute("PRAGMA secure_delete = ON")
            database.execute("BEGIN IMMEDIATE")
            if format_version := database.execute("PRAGMA user_version").fetchone()[0]:
                check_format(str(file), format_version, format)
            else:
                for statement in (*schema, f"PRAGMA user_version = {format}"):
                    database.execute(statement)
            yield database
            database.execute("COMMIT")
    except (sqlite3.OperationalError, OSError) as error:
        raise FogError(
            f"its alarms and their evidence cannot be stored ({error}); "
            "check the space and the owner of the state folder"
        ) from None
    except (sqlite3.Error, msgspec.MsgspecError, TypeError, UnicodeDecodeError) as error:
        raise FogError(f"its stored alarms are damaged ({error}); move {file} away to begin anew") from None

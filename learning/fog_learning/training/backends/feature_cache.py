"""Keeps the features that a pretrained base has computed on a node's disk, for later rounds, workers and jobs."""

from __future__ import annotations

import logging
import shutil
import sqlite3
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Final

from fog_common.system.sqlite_size import used_bytes

log = logging.getLogger(__name__)
MAX_CACHE_BYTES: Final = 1_000_000_000
"""This holds the patches of about 5,000 photos, a detector's features of about 3,200, or the pooled features of several
hundred thousand.
"""
MAX_DISK_SHARE: Final = 0.25
"""The most that the cache takes of the space that the disk would have free without it."""


class FeatureCache:
    """An SQLite cache of features with a limit in bytes. It is a no-op without a usable file, and replaces a damaged one.

    Only entries from before this object's first write are evicted, the oldest first. Once they are gone, a full cache
    takes nothing more. A job reads its examples in the same order in every round, so evicting its own entries would
    remove each one just before it is needed again.
    """

    def __init__(self, file: Path | None, max_bytes: int = MAX_CACHE_BYTES) -> None:
        self._file = file
        self._max_bytes = max_bytes
        self._last_old_row: int | None = None

    def get(self, keys: list[bytes]) -> dict[bytes, bytes]:
        values: dict[bytes, bytes] = {}
        if self._file is None:
            return values
        with self._survive_errors(), _transaction(self._file) as database:
            for key in keys:
                values.update(database.execute("SELECT key, value FROM features WHERE key = ?", (key,)))
        return values

    def put(self, values: Mapping[bytes, bytes]) -> None:
        if self._file is None:
            return
        with self._survive_errors(), _transaction(self._file) as database:
            if self._last_old_row is None:
                (self._last_old_row,) = database.execute("SELECT coalesce(max(rowid), 0) FROM features").fetchone()
            available_bytes = shutil.disk_usage(self._file).free + self._file.stat().st_size
            max_bytes = min(self._max_bytes, MAX_DISK_SHARE * available_bytes)
            # Inserting first keeps the table from becoming empty, after which SQLite would number its rows afresh.
            database.executemany("INSERT OR REPLACE INTO features VALUES (?, ?)", values.items())
            evict = "DELETE FROM features WHERE rowid = (SELECT min(rowid) FROM features) AND rowid <= ?"
            while used_bytes(database) > max_bytes:
                if not database.execute(evict, (self._last_old_row,)).rowcount:
                    database.rollback()
                    return

    @contextmanager
    def _survive_errors(self) -> Iterator[None]:
        try:
            yield
        except (sqlite3.Error, OSError) as error:
            if self._file is not None and type(error) is sqlite3.DatabaseError:  # it has subclasses for all but damage
                with suppress(OSError):
                    self._file.unlink(missing_ok=True)
                    self._last_old_row = None
                    log.warning("the cache of features %s was damaged, and begins anew", self._file)
                    return
            log.warning("features are not kept in %s: %s", self._file, error)
            self._file = None


@contextmanager
def _transaction(file: Path) -> Iterator[sqlite3.Connection]:
    file.touch(0o600)
    # The connection is entered a second time to commit the transaction.
    with closing(sqlite3.connect(file)) as database, database:
        database.execute("CREATE TABLE IF NOT EXISTS features (key BLOB PRIMARY KEY, value BLOB)")
        yield database

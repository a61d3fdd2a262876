"""Opens a node's SQLite files for one transaction at a time, and sets aside those that turn out to be damaged.

Every transaction holds a shared lock on the file's folder, and setting aside needs that lock alone. SQLite finds a
journal by its path, so a connection that outlived the renaming could otherwise damage the new file.
"""

from __future__ import annotations

import fcntl
import os
import sqlite3
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from typing import TypeVar

import msgspec

from fog_agent.shared.state_files import set_aside
from fog_common.compat.formats import check_format
from fog_common.errors import FogError

T = TypeVar("T")


class StoreError(FogError):
    """A store could not be used. The call has stored nothing, and may be repeated."""


class SetAside(StoreError):
    """A store was damaged. The next call finds an empty one, and the daemon tells the operator."""


class Store:
    """A file whose rows hold msgpack. Each call is one transaction, from any thread or process, and may raise a FogError."""

    def __init__(self, file: Path, schema: Sequence[str], format: int, contents: str) -> None:
        self.file = file
        self._open = partial(transaction, file, schema, format, contents)

    def _load(self, kind: type[T], query: str, *parameters: object) -> list[T]:
        with self._open() as database:
            return load(database, kind, query, *parameters)

    def _load_one(self, kind: type[T], query: str, *parameters: object) -> T | None:
        return next(iter(self._load(kind, query, *parameters)), None)


def load(database: sqlite3.Connection, kind: type[T], query: str, *parameters: object) -> list[T]:
    """Decode the one column that the query selects."""
    return [msgspec.msgpack.decode(body, type=kind) for (body,) in database.execute(query, parameters)]


@contextmanager
def transaction(
    file: Path, schema: Sequence[str], format: int, contents: str, *, create: bool = True, timeout_s: float = 10.0
) -> Iterator[sqlite3.Connection]:
    """Open the file, whose `contents` are named in errors. Without `create`, a missing one reads as an empty store.

    Raises:
        StoreError: The file is damaged or stays locked, or its disk is full or read-only.
        FormatError: A later release wrote the file.
    """
    try:
        if create or file.exists():
            with _guarded(file, contents), _begun(file, schema, format, timeout_s) as database:
                yield database
        else:
            with _begun(":memory:", schema, format, timeout_s) as database:
                yield database
    except (sqlite3.Error, OSError) as error:
        raise StoreError(
            f"{contents} cannot be stored or read ({error}); check the disk and the owner of the state folder"
        ) from None


@contextmanager
def _begun(location: Path | str, schema: Sequence[str], format: int, timeout_s: float) -> Iterator[sqlite3.Connection]:
    with closing(sqlite3.connect(location, timeout=timeout_s, isolation_level=None)) as database:
        # The default's error looks like that of a locked file, and quotes the text.
        database.text_factory = bytes.decode
        database.execute("PRAGMA secure_delete = ON")
        database.execute("BEGIN IMMEDIATE")
        if format_version := database.execute("PRAGMA user_version").fetchone()[0]:
            check_format(str(location), format_version, format)
        if format_version < format:  # an older file gains only what is created IF NOT EXISTS
            missing = (each for each in schema if not format_version or "IF NOT EXISTS" in each)
            for statement in (*missing, f"PRAGMA user_version = {format}"):
                database.execute(statement)
        yield database
        database.execute("COMMIT")


@contextmanager
def _guarded(file: Path, contents: str) -> Iterator[None]:
    """Create the file if it is missing, keep it in place during the block, and set it aside if that finds damage."""
    file.parent.mkdir(0o700, exist_ok=True)
    folder = os.open(file.parent, os.O_RDONLY)
    try:
        fcntl.flock(folder, fcntl.LOCK_SH)
        if not file.exists():
            file.touch(0o600)
        inode = file.stat().st_ino
        try:
            yield
        except Exception as error:
            if not _is_damaged(file, error):
                raise
            fcntl.flock(folder, fcntl.LOCK_UN)
            fcntl.flock(folder, fcntl.LOCK_EX)
            if file.exists() and file.stat().st_ino == inode:  # or another caller has been faster
                set_aside(file)
            raise SetAside(f"{contents} were in a damaged file, which is set aside; a new one begins") from None
    finally:
        os.close(folder)


def _is_damaged(file: Path, error: Exception) -> bool:
    """Only SQLITE_CORRUPT and SQLITE_NOTADB raise a plain DatabaseError. Locks and disks raise an OperationalError."""
    if type(error) is sqlite3.DatabaseError or isinstance(error, msgspec.DecodeError | UnicodeDecodeError):
        return True
    if isinstance(error, sqlite3.OperationalError | OSError | FogError):
        return getattr(error, "sqlite_errorcode", None) == sqlite3.SQLITE_IOERR_SHORT_READ  # it has lost its end
    # SQLite has no checksums, so a damaged page may give a row that only its reader stumbles over.
    try:
        with closing(sqlite3.connect(file)) as database:
            return bool(database.execute("PRAGMA integrity_check(1)").fetchone() != ("ok",))
    except sqlite3.DatabaseError as failure:
        return type(failure) is sqlite3.DatabaseError

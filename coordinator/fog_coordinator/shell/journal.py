"""The coordinator's tables, durable: SQLAlchemy Core, SQLite by default. Rows are keys and a msgpack body; the core knows what is in them."""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path
from typing import Any, Final

import sqlalchemy as sql
from sqlalchemy.engine import Connection, Engine
from sqlalchemy.exc import OperationalError, SQLAlchemyError

from fog_common.compat.formats import FORMAT, check_format
from fog_common.errors import ConfigError, FogError
from fog_common.system.disk_full import is_full
from fog_common.system.redaction import redacted
from fog_common.urls import without_password
from fog_coordinator.registry.version_records import VERSION_COPIES, VERSION_ROWS
from fog_coordinator.restart import journal_migrations
from fog_coordinator.shell.database import UNUSABLE, create_engine, reason, unusable
from fog_coordinator.shell.lease import RENEW_S, Lease
from fog_coordinator.shell.version_copies import VersionCopies
from fog_coordinator.state.effects import Row, Tables

JOURNAL_FILE: Final = "journal.sqlite"
_metadata = sql.MetaData()


def _table(name: str, *keys: sql.Column[Any]) -> sql.Table:
    return sql.Table(name, _metadata, *keys, sql.Column("body", sql.LargeBinary, nullable=False))


def _text(name: str) -> sql.Column[Any]:
    return sql.Column(name, sql.String(128), primary_key=True)


def _integer(name: str) -> sql.Column[Any]:
    return sql.Column(name, sql.BigInteger().with_variant(sql.Integer, "sqlite"), primary_key=True, autoincrement=False)


NODES = _table("nodes", _text("node"))
JOBS = _table("jobs", _text("job"))
ROUNDS = _table("rounds", _text("job"), _integer("round"))
LOG = _table("log", _text("job"), _integer("number"))
COUNTS = _table("counts", _text("job"))
USAGE = _table("usage", _text("job"), _integer("page"))
RECORDS = _table("records", _text("node"))
LOOPS = _table("loops", _text("model"))
LABELS = _table("labels", _text("node"))
STANDINGS = _table("standings", _text("name"))
TICKETS = _table("tickets", _text("node"))
KEYS = _table("keys", _text("node"))
AUDIT = _table("audit", _integer("number"))
VERSIONS = _table(VERSION_ROWS, _text("model"), _integer("number"))
CHECKS = _table("checks", _integer("number"))
TABLES: Final = {
    table.name: table
    for table in (NODES, JOBS, ROUNDS, LOG, COUNTS, USAGE, RECORDS, LABELS, STANDINGS, TICKETS, KEYS, AUDIT, VERSIONS, CHECKS, LOOPS)
}
_META = sql.Table("meta", _metadata, _text("name"), sql.Column("value", sql.String(128), nullable=False))
_BALLAST = _table("ballast", _integer("number"))
"""Holds a row only while `Journal.probe` runs."""
BALLAST_BYTES: Final = 256 * 1024
_OFFSET: Final = "offset from "
"""Begins the name of a row of _META, which goes on with the coordinator's time."""


class JournalError(FogError):
    """The journal cannot be used now (a full disk). It has nothing of the transaction, unless its server was lost in the commit. Try again."""


class Journal:
    """One writer. boots: how often a coordinator began with it. clock: the latest time that was ever recorded in it. offsets: see WallClock."""

    def __init__(self, url: str, copies: VersionCopies | None = None, lease: Lease | None = None) -> None:
        """url: of SQLAlchemy. An older journal is converted in one transaction. ConfigError if it cannot be opened, FormatError if it is newer.

        lease: that this coordinator holds. Every transaction that writes checks it, and raises LeaseLost.
        """
        self.lease = lease
        self._abandoned = 0
        self._writer = ThreadPoolExecutor(1, "journal")
        self._committed: dict[str, dict[tuple[str | int, ...], bytes]] = {}
        """The rows of a journal on a server, from which questions are answered while that is away."""
        self._copies, self._url, self._shown = copies, url, without_password(url)
        self._unwritten: dict[str, str] = {}
        self._refused_bytes, self.clock = 0, 0.0
        self.problem: str | None = None
        """Set if the disk was too full to note this start. The journal can only be read until `probe` succeeds."""
        try:
            self._engine: Engine = create_engine(url) if lease is None else create_engine(url, lease.name, pool_pre_ping=True)
            if self._engine.dialect.name == "sqlite":
                sql.event.listen(self._engine, "connect", _durable)
            try:
                self._begin()
            except SQLAlchemyError as error:
                if not self._is_full(error):
                    raise
                self.problem = str(self._error(error, "written"))
                with self._reading() as connection:
                    self._read_meta(connection)
        except UNUSABLE as error:
            if lease is not None and isinstance(error, OperationalError):  # the database was there a moment ago
                raise self._error(error, "opened") from None
            remedy = "free some space on its disk" if self.problem else "check state_dir (or `journal`) of the coordinator's configuration"
            raise ConfigError(f"journal {self._shown}: {reason(error, url)}; {remedy}") from None

    @classmethod
    def in_folder(cls, folder: Path) -> Journal:
        return cls(f"sqlite:///{folder / JOURNAL_FILE}", VersionCopies(folder))

    def load(self, failing: bool = False) -> Tables:
        """JournalError if that is not possible now. failing: nothing will be decided from the rows, so a server need not be asked."""
        if failing and self._committed:
            return {name: sorted(rows.items()) for name, rows in self._committed.items()}
        if self.problem and self._version < FORMAT:
            raise JournalError(self.problem)
        try:
            with self._reading() as connection:
                tables = _load(connection)
        except SQLAlchemyError as error:
            raise self._error(error, "read") from None
        if self.lease is not None:
            self._committed = {name: dict(rows) for name, rows in tables.items()}
        if self._copies is not None:
            tables[VERSION_COPIES] = self._copies.load()
        return tables

    def write(self, rows: tuple[Row, ...], clock: float) -> None:
        """All of them or none; durable when it returns. JournalError if that is not possible now.

        A failure costs the caller its core, so a write is tried twice: a server may have closed the connection since the last one, or have
        committed without its answer arriving. Writing the rows again changes nothing.
        """
        try:
            try:
                self._while_leased(lambda: self._commit(rows, clock))
            except SQLAlchemyError:
                self._while_leased(lambda: self._commit(rows, clock))
        except SQLAlchemyError as error:
            self._refused_bytes = sum(len(row.body or b"") for row in rows)
            raise self._error(error, "written") from None
        self.clock, self._unwritten = max(clock, self.clock), {}
        for row in rows if self._committed else ():
            known = self._committed[row.table]
            if row.body is not None:
                known[row.key] = row.body
            elif known.pop(row.key, None) is None:
                self._committed[row.table] = {key: body for key, body in known.items() if key[: len(row.key)] != row.key}
        if self._copies is not None:
            self._copies.write(rows)

    def note_term(self, term: int) -> None:
        """A higher term, which is stored with the next rows."""
        self._unwritten["term"] = str(term)

    def note_offset(self, began: float, offset_s: float) -> None:
        """The wall clock minus the coordinator's time, for all times from `began` on. It is stored with the next rows."""
        if offset_s != self.offsets.get(max(self.offsets, default=began), 0.0):
            self.offsets[began], self._unwritten[f"{_OFFSET}{began!r}"] = offset_s, repr(offset_s)

    def probe(self) -> None:
        """JournalError unless there is room for more than the last write that failed. Changes no row."""
        self._while_leased(self._probe)

    def _probe(self) -> None:
        try:
            if self.problem:
                self._begin()
                self.problem = None
            with self._transaction() as connection:
                connection.execute(sql.delete(_BALLAST))
                connection.execute(sql.insert(_BALLAST).values(number=0, body=b"\xff" * (BALLAST_BYTES + self._refused_bytes)))
            with self._transaction() as connection:
                connection.execute(sql.delete(_BALLAST))
        except SQLAlchemyError as error:
            raise self._error(error, "written") from None

    def close(self) -> None:
        self._writer.shutdown(wait=False)
        self._engine.dispose()

    def _while_leased(self, write: Callable[[], None]) -> None:
        """Wait for a server that hangs only as long as the lease lasts. Writes share one thread, so `probe` succeeds only after an abandoned one."""
        if self.lease is None:
            return write()
        self._check_lease()
        future = self._writer.submit(write)
        try:
            while not wait([future], RENEW_S).done:
                self._check_lease()
        except JournalError:
            self._abandoned += 1
            raise
        return future.result()

    def _check_lease(self) -> None:
        if self.lease is not None and (problem := self.lease.problem()):
            raise JournalError(problem)

    @contextlib.contextmanager
    def _transaction(self) -> Iterator[Connection]:
        abandoned = self._abandoned
        with self._engine.begin() as connection:
            if self.lease is not None:
                self.lease.fence(connection)
            yield connection
            if abandoned != self._abandoned:
                raise JournalError("the change has been refused meanwhile")

    def _commit(self, rows: tuple[Row, ...], clock: float) -> None:
        with self._transaction() as connection:
            _write(connection, rows)
            for name, value in {**self._unwritten, "clock": repr(max(clock, self.clock))}.items():
                _set(connection, name, value)

    def _begin(self) -> None:
        with self._transaction() as connection:
            self._read_meta(connection)
            _metadata.create_all(connection)
            if self._version < FORMAT:  # versions 1 and 2 both wrote the mark 1
                _write(connection, journal_migrations.converted(_load(connection)))
            _set(connection, "format", str(FORMAT))
            _set(connection, "boots", str(self.boots))
            _set(connection, "term", str(self.term))

    def _read_meta(self, connection: Connection) -> None:
        begun = sql.inspect(connection).has_table(_META.name)
        meta = {row.name: row.value for row in connection.execute(sql.select(_META))} if begun else {}
        mark = meta.get("format", str(FORMAT))
        self._version = check_format(f"the journal {self._shown}", int(mark) if mark.isdecimal() else mark)
        self.boots = int(meta.get("boots", "0")) + 1
        self.term = int(meta.get("term", "0")) + 1
        self.clock = float(meta.get("clock", "0"))
        self.offsets = {
            float(name.removeprefix(_OFFSET)): float(value) for name, value in (meta | self._unwritten).items() if name.startswith(_OFFSET)
        }

    @contextlib.contextmanager
    def _reading(self) -> Iterator[Connection]:
        """SQLite needs room for the index of its write-ahead log even to read, unless one connection has the file to itself."""
        alone = bool(self.problem) and self._file is not None
        if alone:
            self._engine.dispose()
        with (sql.create_engine(self._url, poolclass=sql.NullPool) if alone else self._engine).connect() as connection:
            if alone:
                connection.exec_driver_sql("PRAGMA locking_mode=EXCLUSIVE")
            yield connection

    @property
    def _file(self) -> Path | None:
        """None for a database on a server."""
        name = self._engine.url.database
        return Path(name) if name and self._engine.dialect.name == "sqlite" else None

    def _is_full(self, error: SQLAlchemyError) -> bool:
        """SQLite reports some failures to grow a file as an I/O error."""
        why = reason(error, self._url)
        return "disk is full" in why or "No space left" in why or (self._file is not None and is_full(self._file.parent))

    def _error(self, error: SQLAlchemyError, done: str) -> JournalError:
        journal = f"the coordinator's journal {self._file or self._shown}"
        if self._is_full(error):
            return JournalError(f"the disk of {journal} is full; free some space there")
        return JournalError(f"{journal} cannot be {done} ({reason(error, self._url)}); repair its disk or database")


def count_rows(url: str) -> dict[str, int]:
    """The number of rows by table. Writes nothing, so a leader may run. ConfigError if the journal cannot be read."""
    try:
        with create_engine(url, poolclass=sql.NullPool).connect() as connection:
            present, count = sql.inspect(connection).get_table_names(), sql.select(sql.func.count())
            return {name: connection.execute(count.select_from(table)).scalar_one() if name in present else 0 for name, table in TABLES.items()}
    except UNUSABLE as error:
        raise unusable(error, url) from None


def copy_journal(url: str, file: Path | str) -> dict[str, int]:
    """Copy a journal as of one moment into a new SQLite file, or the empty journal at a URL, while a coordinator may write it.

    Nothing is converted. Returns the number of rows by table. JournalError if that fails, FormatError if the journal is newer.
    """
    counts, to = {}, file if isinstance(file, str) else f"sqlite:///{file}"
    try:
        source, target = (create_engine(each, poolclass=sql.NullPool) for each in (url, to))
        with source.connect() as reading, target.begin() as writing:
            if source.dialect.name == "sqlite":
                reading.exec_driver_sql("BEGIN")  # its driver begins no transaction for reading
            else:
                reading.execution_options(isolation_level="REPEATABLE READ")
            mark = reading.scalar(sql.select(_META.c.value).where(_META.c.name == "format")) or str(FORMAT)
            check_format(f"the journal {without_password(url)}", int(mark) if mark.isdecimal() else mark)
            _metadata.create_all(writing)
            writing.execute(sql.delete(_META))
            for table in (_META, *TABLES.values()):
                counts[table.name] = 0
                if sql.inspect(reading).has_table(table.name):
                    for rows in reading.execute(sql.select(table)).mappings().partitions(1000):
                        writing.execute(sql.insert(table), [dict(row) for row in rows])
                        counts[table.name] += len(rows)
    except (SQLAlchemyError, ImportError, ValueError) as error:
        raise JournalError(f"the journal {without_password(url)} cannot be copied: {redacted(reason(error, url), to)}") from None
    return counts


def _load(connection: Connection) -> Tables:
    tables: Tables = {}
    present = sql.inspect(connection).get_table_names()  # on a full disk, an older journal has not got the newer tables
    for name, table in TABLES.items():
        rows = connection.execute(sql.select(table)) if name not in (LABELS.name, LOOPS.name) or name in present else ()
        tables[name] = sorted((tuple(row[:-1]), bytes(row[-1])) for row in rows)  # a server would sort by its locale
    return tables


def _write(connection: Connection, rows: Iterable[Row]) -> None:
    for (name, length, removed), group in itertools.groupby(rows, key=lambda row: (row.table, len(row.key), row.body is None)):
        table, alike = TABLES[name], list(group)
        keys = list(table.primary_key.columns)[:length]
        names = [*(key.name for key in keys), "body"]
        values = [dict(zip(names, (*row.key, row.body), strict=True)) for row in alike]
        connection.execute(sql.delete(table).where(*(key == sql.bindparam(key.name) for key in keys)), values)
        if not removed:
            connection.execute(sql.insert(table), values)


def _set(connection: Connection, name: str, value: str) -> None:
    connection.execute(sql.delete(_META).where(_META.c.name == name))
    connection.execute(sql.insert(_META).values(name=name, value=value))


def _durable(connection: Any, _: Any) -> None:
    """A view that was told must be in the file after a power cut: write-ahead log, synced at every commit."""
    cursor = connection.cursor()
    cursor.execute("PRAGMA journal_mode=WAL")
    cursor.execute("PRAGMA synchronous=FULL")
    cursor.execute("PRAGMA busy_timeout=2000")
    cursor.close()

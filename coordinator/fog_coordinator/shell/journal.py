"""The journal. It uses SQLAlchemy Core, by default on SQLite.

Each row consists of key columns and a msgpack body. Only the coordinator's core, its in-memory state and logic,
interprets the body. Several coordinators can share a journal in PostgreSQL, where only the holder of a lease may write.
If that database loses commits in a failover, the leader writes them again from its memory.

Some stored names need explaining: "counts" holds jobs' counters, "usage" their bytes and energy, "records" the nodes'
admission records, "loops" the automatic retraining of served models, "standings" certificates and revocations,
"tickets" enrolment tokens, "keys" the nodes' public keys, "checks" the pending validations of model files, and "boots"
the number of starts.
"""

from __future__ import annotations

import contextlib
import itertools
import logging
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path
from typing import Any, Final

import sqlalchemy as sql
from sqlalchemy.engine import Connection, Engine
from sqlalchemy.exc import OperationalError, SQLAlchemyError

from fog_common.compat.formats import JOURNAL_FORMAT, check_format
from fog_common.errors import ConfigError, FogError
from fog_common.system.disk_full import is_full
from fog_common.system.redaction import redact_url_secrets
from fog_common.urls import without_password
from fog_common.wire.clocks import format_utc
from fog_coordinator.registry.version_records import VERSION_COPIES, VERSION_ROWS
from fog_coordinator.restart import journal_migrations
from fog_coordinator.shell.commit_counter import describe_commits
from fog_coordinator.shell.database import DATABASE_ERRORS, create_engine, describe_error, unusable_journal_error
from fog_coordinator.shell.lease import RENEW_INTERVAL_S, Lease
from fog_coordinator.shell.version_copies import VersionCopies
from fog_coordinator.state.effects import JournalRow, JournalTables

log = logging.getLogger(__name__)

JOURNAL_FILE: Final = "journal.sqlite"
_metadata = sql.MetaData()


class JournalMirror:
    """All rows as of the last commit. `meta` holds those of the table `meta`, by name.

    Read requests are answered from it while the server is unreachable, and a database that has lost commits is repaired
    from it.
    """

    def __init__(self, tables: JournalTables, meta: Mapping[str, str]) -> None:
        self.meta = dict(meta)
        self._rows = {name: dict(rows) for name, rows in tables.items()}

    def tables(self) -> JournalTables:
        return {name: sorted(rows.items()) for name, rows in self._rows.items()}

    def apply(self, rows: Iterable[JournalRow], meta: Mapping[str, str]) -> None:
        """Follow a commit."""
        self.meta |= meta
        for row in rows:
            table = self._rows[row.table]
            if row.body is not None:
                table[row.key] = row.body
            elif row.key in table:
                del table[row.key]
            else:  # the key is a prefix, and deletes every row whose key begins with it
                self._rows[row.table] = {key: body for key, body in table.items() if key[: len(row.key)] != row.key}

    def repairs(self, stored_tables: JournalTables) -> list[JournalRow]:
        """Return the deletions and writes that make the stored tables equal to these."""
        repairs = []
        for name, rows in self._rows.items():
            stored = dict(stored_tables[name])
            repairs += [JournalRow(name, key, None) for key in stored if key not in rows]
            repairs += [JournalRow(name, key, body) for key, body in rows.items() if stored.get(key) != body]
        return repairs


def _table(name: str, *keys: sql.Column[Any]) -> sql.Table:
    return sql.Table(name, _metadata, *keys, sql.Column("body", sql.LargeBinary, nullable=False))


def _text_key(name: str) -> sql.Column[Any]:
    return sql.Column(name, sql.String(128), primary_key=True)


def _integer_key(name: str) -> sql.Column[Any]:
    return sql.Column(name, sql.BigInteger().with_variant(sql.Integer, "sqlite"), primary_key=True, autoincrement=False)


TABLES: Final = {
    table.name: table
    for table in (
        _table("nodes", _text_key("node")),
        _table("jobs", _text_key("job")),
        _table("rounds", _text_key("job"), _integer_key("round")),
        _table("log", _text_key("job"), _integer_key("number")),
        _table("counts", _text_key("job")),
        _table("usage", _text_key("job"), _integer_key("page")),
        _table("records", _text_key("node")),
        _table("labels", _text_key("node")),
        _table("standings", _text_key("name")),
        _table("tickets", _text_key("node")),
        _table("keys", _text_key("node")),
        _table("audit", _integer_key("number")),
        _table(VERSION_ROWS, _text_key("model"), _integer_key("number")),
        _table("checks", _integer_key("number")),
        _table("loops", _text_key("model")),
        _table("alarms", _integer_key("number")),
        _table("machines", _text_key("key")),
        _table("notices", _integer_key("number")),
        _table("watches", _text_key("key")),
        _table("losses", _text_key("key")),
    )
}
_META = sql.Table("meta", _metadata, _text_key("name"), sql.Column("value", sql.String(128), nullable=False))
_PROBE_TABLE = _table("ballast", _integer_key("number"))
"""`Journal.probe` tests for free space by writing a large row here, which it deletes again."""
PROBE_BYTES: Final = 256 * 1024
_OFFSET_PREFIX: Final = "offset from "
"""The prefix of the rows in _META that hold a clock offset. The rest of the name is the time from which it applies."""
_TABLES_WITHOUT_FILES: Final = frozenset(
    {"nodes", "rounds", "log", "counts", "usage", "audit", "alarms", "machines", "notices", "watches", "losses"}
)
"""The tables that change often and never refer to a stored file."""
_LOSS_WARNINGS: Final = {
    "commits rewritten": (
        "the journal's database had lost its last {commits} at {time}, and the leader wrote all of it again; "
        "make its replication synchronous, so that this does not depend on the leader"
    ),
    "commits lost": (
        "the journal's database had lost its last {commits} at {time}, and no coordinator had a copy; "
        "repeat the changes that `fogctl audit` lacks, above all revocations"
    ),
}
"""By the name of the row in _META that records a loss as "UNIX_TIME COUNT", what operators are told about it."""
LOSS_WARNING_S: Final = 86_400.0


class JournalError(FogError):
    """The journal cannot be used now, for example because the disk is full. The caller may try again.

    Nothing of the transaction was stored, unless the connection to the server was lost during the commit.
    """


class Journal:
    """Reads and writes the journal's tables. There is only one writer at a time.

    `start_count` is how often a coordinator has started with this journal, and `term` numbers this period of
    leadership. `clock` is the latest time ever recorded in it, by the coordinator's own clock, which never goes back.
    `offsets` holds how far the wall clock was ahead of that clock, by the time from which each offset applies.
    """

    def __init__(self, url: str, version_copies: VersionCopies | None = None, lease: Lease | None = None) -> None:
        """Open the journal, and convert an older format in one transaction.

        Args:
            url: The database's SQLAlchemy URL.
            version_copies: Keeps the record of each version in the model registry outside the database as well.
            lease: The lease that this coordinator holds. Every write checks it, and raises LeaseLost if it is gone.

        Raises:
            ConfigError: The journal cannot be opened.
            FormatError: The journal has a newer format.
        """
        self.lease = lease
        self._abandoned_writes = 0
        self._writer = ThreadPoolExecutor(1, "journal")
        self._counter = lease.counter if lease else None
        self._mirror: JournalMirror | None = None
        """With a lease, it exists from the first `load` on. Only the writer's thread applies commits to it."""
        self._losses: dict[str, str] = {}
        """The rows of _META that record lost commits."""
        self._version_copies = version_copies
        self._url = url
        self._display_url = without_password(url)
        self._pending_meta: dict[str, str] = {}
        self._failed_write_bytes = 0
        self.clock = 0.0
        self.problem: str | None = None
        """Set if the disk was too full to record this start. The journal is then read-only until `probe` succeeds."""
        try:
            self._engine: Engine = (
                create_engine(url) if lease is None else create_engine(url, lease.name, pool_pre_ping=True)
            )
            if self._engine.dialect.name == "sqlite":
                sql.event.listen(self._engine, "connect", _make_sqlite_durable)
            try:
                self._initialise()
            except SQLAlchemyError as error:
                if not self._is_disk_full(error):
                    raise
                self.problem = str(self._journal_error(error, "written"))
                with self._read_connection() as connection:
                    self._read_meta(connection)
        except DATABASE_ERRORS as error:
            if lease is not None and isinstance(error, OperationalError):  # the database was there a moment ago
                raise self._journal_error(error, "opened") from None
            if self.problem:
                remedy = "free some space on its disk"
            else:
                remedy = "check state_dir (or `journal`) of the coordinator's configuration"
            raise ConfigError(f"journal {self._display_url}: {describe_error(error, url)}; {remedy}") from None
        if lease is not None:
            lease.on_lost_commits = self._start_repair

    @classmethod
    def in_folder(cls, folder: Path) -> Journal:
        return cls(f"sqlite:///{folder / JOURNAL_FILE}", VersionCopies(folder))

    def load(self, allow_cached: bool = False) -> JournalTables:
        """Return all tables, or raise JournalError if they cannot be read now.

        Pass `allow_cached` only if nothing will be decided from the rows, because they may then be out of date.
        """
        if allow_cached and self._mirror is not None:
            return self._mirror.tables()
        if self.problem and self._format_version < JOURNAL_FORMAT:
            raise JournalError(self.problem)
        try:
            with self._read_connection() as connection:
                tables = self._load_and_mirror(connection)
        except SQLAlchemyError as error:
            raise self._journal_error(error, "read") from None
        if self._version_copies is not None:
            tables[VERSION_COPIES] = self._version_copies.load()
        return tables

    def _load_and_mirror(self, connection: Connection) -> JournalTables:
        if self._counter is None:
            return _load(connection)
        if self._counter.check(connection):  # the database lacks commits until the next transaction repairs it
            return _load(connection) if self._mirror is None else self._mirror.tables()
        tables = _load(connection)
        self._mirror = JournalMirror(tables, _load_meta(connection))
        return tables

    def warnings(self) -> list[str]:
        """Return a line for an operator about each recent loss of commits."""
        return [
            _describe_loss(name, value)
            for name, value in self._losses.items()
            if time.time() < int(value.split()[0]) + LOSS_WARNING_S
        ]

    def write(self, rows: tuple[JournalRow, ...], clock: float) -> None:
        """Write the rows atomically and durably, or raise JournalError.

        A failure forces the caller to rebuild its core, so the write is tried twice. The server may have closed an idle
        connection, or may have committed without its answer arriving. Writing the same rows again is harmless.
        """
        try:
            try:
                self._while_leased(lambda: self._commit(rows, clock))
            except SQLAlchemyError:
                self._while_leased(lambda: self._commit(rows, clock))
        except SQLAlchemyError as error:
            self._failed_write_bytes = sum(len(row.body or b"") for row in rows)
            raise self._journal_error(error, "written") from None
        self.clock = max(clock, self.clock)
        self._pending_meta = {}
        if self._version_copies is not None:
            self._version_copies.write(rows)

    def set_term(self, term: int) -> None:
        """Store a higher term together with the next write."""
        self._pending_meta["term"] = str(term)

    def set_clock_offset(self, started_at: float, offset_s: float) -> None:
        """Store with the next write how far the wall clock is ahead of the coordinator's clock from `started_at` on."""
        latest_offset_s = self.offsets.get(max(self.offsets, default=started_at), 0.0)
        if offset_s != latest_offset_s:
            self.offsets[started_at] = offset_s
            self._pending_meta[f"{_OFFSET_PREFIX}{started_at!r}"] = repr(offset_s)

    def probe(self) -> None:
        """Raise JournalError unless the journal has room for more than the last failed write. No row changes."""
        self._while_leased(self._probe)

    def _probe(self) -> None:
        try:
            if self.problem:
                self._initialise()
                self.problem = None
            with self._transaction() as connection:
                connection.execute(sql.delete(_PROBE_TABLE))
                connection.execute(
                    sql.insert(_PROBE_TABLE).values(number=0, body=b"\xff" * (PROBE_BYTES + self._failed_write_bytes))
                )
            with self._transaction() as connection:
                connection.execute(sql.delete(_PROBE_TABLE))
        except SQLAlchemyError as error:
            raise self._journal_error(error, "written") from None

    def close(self) -> None:
        self._writer.shutdown(wait=False)
        self._engine.dispose()

    def _while_leased(self, write: Callable[[], None]) -> None:
        """Run a write, but wait for a hanging server only as long as the lease is valid.

        All writes share one thread, so `probe` can succeed only after an abandoned write has ended.
        """
        if self.lease is None:
            return write()
        self._check_lease()
        future = self._writer.submit(write)
        try:
            while not wait([future], RENEW_INTERVAL_S).done:
                self._check_lease()
        except JournalError:
            self._abandoned_writes += 1
            raise
        return future.result()

    def _check_lease(self) -> None:
        if self.lease and (problem := self.lease.problem()):
            raise JournalError(problem)

    @contextlib.contextmanager
    def _transaction(self, changes_files: bool = False) -> Iterator[Connection]:
        """Open a transaction that blocks any takeover of the lease, and rolls back if its caller has abandoned it.

        It first repairs a database that has lost commits. `changes_files` says that its rows may refer to new files.
        """
        abandoned = self._abandoned_writes
        losses: dict[str, str] = {}
        with self._engine.begin() as connection:
            if self.lease is not None:
                self.lease.fence(connection)  # raises LeaseLost unless this coordinator still holds the lease
            if self._counter is not None:
                commit_number, lost_commits = self._counter.advance(connection, changes_files)
                if lost_commits:
                    losses = self._repair(connection, lost_commits)
            yield connection
            if abandoned != self._abandoned_writes:
                raise JournalError("the change has been refused meanwhile")
        if self._counter is not None:
            self._counter.record(commit_number)
        for name, value in losses.items():
            self._losses = self._losses | {name: value}  # a new dict, because another thread reads it
            log.error("%s", _describe_loss(name, value))

    def _repair(self, connection: Connection, lost_commits: int) -> dict[str, str]:
        """Make the database equal to the mirror, if there is one. Return the row of _META that records the loss."""
        _metadata.create_all(connection)
        record = f"{time.time():.0f} {lost_commits}"
        if self._mirror is None:
            losses = meta = {"commits lost": record}
        else:
            _write(connection, self._mirror.repairs(_load(connection)))
            losses = {"commits rewritten": record}
            meta = self._mirror.meta | self._losses | losses
        _set_meta(connection, meta)
        return losses

    def _start_repair(self) -> None:
        """Repair the database without waiting for the next write. If that fails, the lease calls this again."""

        def commit_nothing() -> None:
            with self._transaction():
                pass

        with contextlib.suppress(RuntimeError):  # the journal is closed
            self._writer.submit(commit_nothing)

    def _commit(self, rows: tuple[JournalRow, ...], clock: float) -> None:
        meta = {**self._pending_meta, "clock": repr(max(clock, self.clock))}
        changes_files = any(row.table not in _TABLES_WITHOUT_FILES for row in rows)
        with self._transaction(changes_files) as connection:
            _write(connection, rows)
            _set_meta(connection, meta)
        if self._mirror is not None:
            self._mirror.apply(rows, meta)

    def _initialise(self) -> None:
        with self._transaction() as connection:
            self._read_meta(connection)
            _metadata.create_all(connection)
            if self._format_version < JOURNAL_FORMAT:  # formats 1 and 2 are both marked as 1
                _write(connection, journal_migrations.migrate_rows(_load(connection)))
            _set_meta(
                connection, {"format": str(JOURNAL_FORMAT), "boots": str(self.start_count), "term": str(self.term)}
            )

    def _read_meta(self, connection: Connection) -> None:
        meta = _load_meta(connection)
        self._losses = {name: meta[name] for name in _LOSS_WARNINGS if name in meta}
        self._format_version = _check_journal_format(self._url, meta.get("format", str(JOURNAL_FORMAT)))
        self.start_count = int(meta.get("boots", "0")) + 1
        self.term = int(meta.get("term", "0")) + 1
        self.clock = float(meta.get("clock", "0"))
        self.offsets = {
            float(name.removeprefix(_OFFSET_PREFIX)): float(value)
            for name, value in (meta | self._pending_meta).items()
            if name.startswith(_OFFSET_PREFIX)
        }

    @contextlib.contextmanager
    def _read_connection(self) -> Iterator[Connection]:
        """Open a connection for reading, which is exclusive if SQLite's disk is full.

        SQLite needs disk space for the index of its write-ahead log even to read, unless one connection has the file to
        itself.
        """
        is_exclusive = bool(self.problem) and self._sqlite_path is not None
        if is_exclusive:
            self._engine.dispose()
        engine = sql.create_engine(self._url, poolclass=sql.NullPool) if is_exclusive else self._engine
        with engine.connect() as connection:
            if is_exclusive:
                connection.exec_driver_sql("PRAGMA locking_mode=EXCLUSIVE")
            yield connection

    @property
    def _sqlite_path(self) -> Path | None:
        """The SQLite file, or None for a database on a server."""
        name = self._engine.url.database
        return Path(name) if name and self._engine.dialect.name == "sqlite" else None

    def _is_disk_full(self, error: SQLAlchemyError) -> bool:
        """Whether the error means a full disk. SQLite reports some failures to grow a file as a plain I/O error."""
        reason = describe_error(error, self._url)
        return (
            "disk is full" in reason
            or "No space left" in reason
            or (self._sqlite_path is not None and is_full(self._sqlite_path.parent))
        )

    def _journal_error(self, error: SQLAlchemyError, action: str) -> JournalError:
        journal = f"the coordinator's journal {self._sqlite_path or self._display_url}"
        if self._is_disk_full(error):
            return JournalError(f"the disk of {journal} is full; free some space there")
        return JournalError(
            f"{journal} cannot be {action} ({describe_error(error, self._url)}); repair its disk or database"
        )


def count_rows(url: str) -> dict[str, int]:
    """Return the number of rows in each table, or raise ConfigError. It writes nothing, so a leader may be running."""
    try:
        with create_engine(url, poolclass=sql.NullPool).connect() as connection:
            existing_tables = sql.inspect(connection).get_table_names()
            count = sql.select(sql.func.count())
            return {
                name: connection.execute(count.select_from(table)).scalar_one() if name in existing_tables else 0
                for name, table in TABLES.items()
            }
    except DATABASE_ERRORS as error:
        raise unusable_journal_error(error, url) from None


def copy_journal(url: str, file: Path | str) -> dict[str, int]:
    """Copy a consistent snapshot of a journal, unconverted. A coordinator may keep writing to it.

    Args:
        file: The path of a new SQLite file, or the URL of an empty journal.

    Returns:
        The number of rows in each table.

    Raises:
        JournalError: The copy has failed.
        FormatError: The journal has a newer format.
    """
    counts = {}
    target_url = file if isinstance(file, str) else f"sqlite:///{file}"
    try:
        source, target = (create_engine(database, poolclass=sql.NullPool) for database in (url, target_url))
        with source.connect() as source_connection, target.begin() as target_connection:
            if source.dialect.name == "sqlite":
                source_connection.exec_driver_sql("BEGIN")  # its driver begins no transaction for reading
            else:
                source_connection.execution_options(isolation_level="REPEATABLE READ")
            format_query = sql.select(_META.c.value).where(_META.c.name == "format")
            _check_journal_format(url, source_connection.scalar(format_query) or str(JOURNAL_FORMAT))
            _metadata.create_all(target_connection)
            target_connection.execute(sql.delete(_META))
            for table in (_META, *TABLES.values()):
                counts[table.name] = 0
                if sql.inspect(source_connection).has_table(table.name):
                    for rows in source_connection.execute(sql.select(table)).mappings().partitions(1000):
                        target_connection.execute(sql.insert(table), [dict(row) for row in rows])
                        counts[table.name] += len(rows)
    except (SQLAlchemyError, ImportError, ValueError) as error:
        raise JournalError(
            f"the journal {without_password(url)} cannot be copied: "
            f"{redact_url_secrets(describe_error(error, url), target_url)}"
        ) from None
    return counts


def _check_journal_format(url: str, stored: str) -> int:
    return check_format(
        f"the journal {without_password(url)}", int(stored) if stored.isdecimal() else stored, JOURNAL_FORMAT
    )


def _load(connection: Connection) -> JournalTables:
    tables: JournalTables = {}
    # If the disk is full, the newer tables could not be added to an older journal.
    existing_tables = sql.inspect(connection).get_table_names()
    for name, table in TABLES.items():
        is_missing = (
            name in ("labels", "loops", "alarms", "machines", "notices", "watches", "losses")
            and name not in existing_tables
        )
        rows = () if is_missing else connection.execute(sql.select(table))
        # Each row is its key columns followed by the body. Sort here, because a server would sort by its locale.
        tables[name] = sorted((tuple(row[:-1]), bytes(row[-1])) for row in rows)
    return tables


def _load_meta(connection: Connection) -> dict[str, str]:
    if not sql.inspect(connection).has_table(_META.name):
        return {}
    return {row.name: row.value for row in connection.execute(sql.select(_META))}


def _describe_loss(name: str, value: str) -> str:
    noticed_at, count = map(int, value.split())
    return _LOSS_WARNINGS[name].format(commits=describe_commits(count), time=format_utc(noticed_at))


def _write(connection: Connection, rows: Iterable[JournalRow]) -> None:
    """Replace or delete rows in order. A row without a body deletes every row whose key begins with its key."""
    for (name, key_length, is_deletion), group in itertools.groupby(
        rows, key=lambda row: (row.table, len(row.key), row.body is None)
    ):
        table = TABLES[name]
        keys = list(table.primary_key.columns)[:key_length]
        names = [*(key.name for key in keys), "body"]
        values = [dict(zip(names, (*row.key, row.body), strict=True)) for row in group]
        connection.execute(sql.delete(table).where(*(key == sql.bindparam(key.name) for key in keys)), values)
        if not is_deletion:
            connection.execute(sql.insert(table), values)


def _set_meta(connection: Connection, meta: Mapping[str, str]) -> None:
    for name, value in meta.items():
        connection.execute(sql.delete(_META).where(_META.c.name == name))
        connection.execute(sql.insert(_META).values(name=name, value=value))


def _make_sqlite_durable(connection: Any, _: Any) -> None:
    """Sync the write-ahead log at every commit, because what nodes have been told must survive a power cut."""
    cursor = connection.cursor()
    cursor.execute("PRAGMA journal_mode=WAL")
    cursor.execute("PRAGMA synchronous=FULL")
    cursor.execute("PRAGMA busy_timeout=2000")
    cursor.close()

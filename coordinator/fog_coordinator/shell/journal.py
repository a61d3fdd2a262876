"""The coordinator's tables, durable: SQLAlchemy Core, SQLite by default. Rows are keys and a msgpack body; the core knows what is in them."""

from __future__ import annotations

import itertools
from collections.abc import Iterable
from pathlib import Path
from typing import Any, Final

import sqlalchemy as sql
from sqlalchemy.engine import Connection, Engine
from sqlalchemy.exc import SQLAlchemyError

from fog_common.errors import ConfigError, FogError
from fog_common.formats import FORMAT, check_format
from fog_common.urls import redacted, without_password
from fog_coordinator.models.records import VERSION_COPIES, VERSION_ROWS
from fog_coordinator.shell.version_copies import VersionCopies
from fog_coordinator.state import migrations
from fog_coordinator.state.effects import Row, Tables

_metadata = sql.MetaData()


def _table(name: str, *keys: sql.Column[Any]) -> sql.Table:
    return sql.Table(name, _metadata, *keys, sql.Column("body", sql.LargeBinary, nullable=False))


def _text(name: str) -> sql.Column[Any]:
    return sql.Column(name, sql.String(128), primary_key=True)


def _integer(name: str) -> sql.Column[Any]:
    return sql.Column(name, sql.Integer, primary_key=True, autoincrement=False)


NODES = _table("nodes", _text("node"))
JOBS = _table("jobs", _text("job"))
ROUNDS = _table("rounds", _text("job"), _integer("round"))
LOG = _table("log", _text("job"), _integer("number"))
COUNTS = _table("counts", _text("job"))
USAGE = _table("usage", _text("job"), _integer("page"))
RECORDS = _table("records", _text("node"))
STANDINGS = _table("standings", _text("name"))
TICKETS = _table("tickets", _text("node"))
KEYS = _table("keys", _text("node"))
AUDIT = _table("audit", _integer("number"))
VERSIONS = _table(VERSION_ROWS, _text("model"), _integer("number"))
CHECKS = _table("checks", _integer("number"))
TABLES: Final = {table.name: table for table in (NODES, JOBS, ROUNDS, LOG, COUNTS, USAGE, RECORDS, STANDINGS, TICKETS, KEYS, AUDIT, VERSIONS, CHECKS)}
_META = sql.Table("meta", _metadata, _text("name"), sql.Column("value", sql.String(128), nullable=False))


class JournalError(FogError):
    """The journal cannot be written now (a full disk); nothing of the transaction is in it. Try again."""


class Journal:
    """One writer. boots: how often a coordinator began with it. clock: the latest time that was ever recorded in it."""

    def __init__(self, url: str, copies: VersionCopies | None = None) -> None:
        """url: of SQLAlchemy. An older journal is converted in one transaction. ConfigError if it cannot be opened, FormatError if it is newer."""
        self._copies, self._url, shown = copies, url, without_password(url)
        try:
            self._engine: Engine = sql.create_engine(url)
            if self._engine.dialect.name == "sqlite":
                sql.event.listen(self._engine, "connect", _durable)
            with self._engine.begin() as connection:
                begun = sql.inspect(connection).has_table(_META.name)
                meta = {row.name: row.value for row in connection.execute(sql.select(_META))} if begun else {}
                mark = meta.get("format", str(FORMAT))
                version = check_format(f"the journal {shown}", int(mark) if mark.isdecimal() else mark)
                _metadata.create_all(connection)
                if version < FORMAT:  # versions 1 and 2 both wrote the mark 1
                    _write(connection, migrations.converted(_load(connection)))
                self.boots = int(meta.get("boots", "0")) + 1
                self.clock = float(meta.get("clock", "0"))
                _set(connection, "format", str(FORMAT))
                _set(connection, "boots", str(self.boots))
        except (SQLAlchemyError, ImportError, ValueError, TypeError) as error:
            raise ConfigError(f"journal {shown}: {_reason(error, url)}; check state_dir (or `journal`) of the coordinator's configuration") from None

    @classmethod
    def in_folder(cls, folder: Path) -> Journal:
        return cls(f"sqlite:///{folder / 'journal.sqlite'}", VersionCopies(folder))

    def load(self) -> Tables:
        with self._engine.connect() as connection:
            tables = _load(connection)
        if self._copies is not None:
            tables[VERSION_COPIES] = self._copies.load()
        return tables

    def write(self, rows: tuple[Row, ...], clock: float) -> None:
        """All of them or none; durable when it returns. JournalError if that is not possible now."""
        try:
            with self._engine.begin() as connection:
                _write(connection, rows)
                _set(connection, "clock", repr(max(clock, self.clock)))
        except SQLAlchemyError as error:
            raise JournalError(f"the journal cannot be written: {_reason(error, self._url)}") from None
        self.clock = max(clock, self.clock)
        if self._copies is not None:
            self._copies.write(rows)

    def close(self) -> None:
        self._engine.dispose()


def _load(connection: Connection) -> Tables:
    tables: Tables = {}
    for name, table in TABLES.items():
        rows = connection.execute(sql.select(table).order_by(*table.primary_key.columns))
        tables[name] = [(tuple(row[:-1]), bytes(row[-1])) for row in rows]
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


def _reason(error: Exception, url: str) -> str:
    return redacted(str(getattr(error, "orig", None) or error), url).split("\n", maxsplit=1)[0]

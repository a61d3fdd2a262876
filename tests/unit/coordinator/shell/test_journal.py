"""The journal on its database: transactions, restarts, refusals."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from pathlib import Path

import msgspec
import pytest

from fog_common.compat.formats import FormatError
from fog_common.errors import ConfigError
from fog_coordinator.shell.journal import Journal, JournalError
from fog_coordinator.state.effects import JournalRecord, JournalRow, merge_records


def test_rows_are_there_after_a_restart(tmp_path: Path):
    journal = Journal.in_folder(tmp_path)
    journal.write(
        (
            JournalRow("jobs", ("a",), b"1"),
            JournalRow("rounds", ("a", 1), b"x"),
            JournalRow("rounds", ("a", 10), b"z"),
            JournalRow("rounds", ("a", 2), b"y"),
        ),
        5.0,
    )
    journal.write((JournalRow("jobs", ("a",), b"2"), JournalRow("rounds", ("a", 2), b"Y")), 7.5)
    journal.close()
    again = Journal.in_folder(tmp_path)
    assert again.load()["jobs"] == [(("a",), b"2")]
    assert again.load()["rounds"] == [(("a", 1), b"x"), (("a", 2), b"Y"), (("a", 10), b"z")]
    assert (again.clock, again.start_count, journal.start_count) == (7.5, 2, 1)
    again.close()


def test_a_key_prefix_removes_all_rows_under_it(tmp_path: Path):
    journal = Journal.in_folder(tmp_path)
    journal.write(
        (JournalRow("log", ("a", 1), b"x"), JournalRow("log", ("a", 2), b"x"), JournalRow("log", ("ab", 1), b"x")), 1.0
    )
    journal.write((JournalRow("log", ("a",), None),), 1.0)
    assert journal.load()["log"] == [(("ab", 1), b"x")]
    journal.close()


def test_merged_records_have_the_same_effect_as_sequential_ones(tmp_path: Path):
    journal = Journal.in_folder(tmp_path)
    rows = [
        JournalRow("log", ("a", 1), b"old"),
        JournalRow("log", ("a", 2), b"old"),
        JournalRow("log", ("a",), None),
        *(JournalRow("log", ("a", 1), body) for body in (b"x", b"y")),
    ]
    journal.write(merge_records(JournalRecord((row,)) for row in rows), 1.0)
    assert journal.load()["log"] == [(("a", 1), b"y")]
    journal.close()


def test_a_transaction_is_all_or_nothing(tmp_path: Path):
    journal = Journal.in_folder(tmp_path)
    journal.write((JournalRow("jobs", ("a",), b"1"),), 1.0)
    blocker = sqlite3.connect(tmp_path / "journal.sqlite")
    blocker.execute("CREATE TRIGGER full BEFORE INSERT ON rounds BEGIN SELECT RAISE(ABORT, 'disk full'); END")
    with pytest.raises(JournalError, match="disk full"):
        journal.write((JournalRow("jobs", ("a",), b"2"), JournalRow("rounds", ("a", 1), b"x")), 9.0)
    assert journal.load()["jobs"] == [(("a",), b"1")]
    blocker.execute("DROP TRIGGER full")
    blocker.close()
    journal.write((JournalRow("jobs", ("a",), b"2"), JournalRow("rounds", ("a", 1), b"x")), 9.0)
    assert journal.load()["jobs"] == [(("a",), b"2")]
    journal.close()


def test_the_sqlite_file_is_synced_at_every_commit(tmp_path: Path):
    journal = Journal.in_folder(tmp_path)
    with journal._engine.connect() as connection:
        assert connection.exec_driver_sql("PRAGMA journal_mode").scalar() == "wal"
        assert connection.exec_driver_sql("PRAGMA synchronous").scalar() == 2
    journal.close()


@pytest.mark.parametrize("url", ["nonsense", "sqlite:////no/such/folder/x.sqlite", "nosuchdb://x"])
def test_a_journal_that_cannot_be_opened_says_where(url: str):
    with pytest.raises(ConfigError, match="journal"):
        Journal(url)


@pytest.mark.parametrize("format_version", ["5", "next"])
def test_a_journal_of_an_unknown_version_is_refused_and_left_as_it_is(tmp_path: Path, format_version: str):
    Journal.in_folder(tmp_path).close()
    with closing(sqlite3.connect(tmp_path / "journal.sqlite")) as connection:
        connection.executescript(f"UPDATE meta SET value = '{format_version}' WHERE name = 'format'; DROP TABLE usage;")
        before = list(connection.iterdump())
        with pytest.raises(
            FormatError,
            match=f"journal.sqlite has format version '?{format_version}'?, and this foglearn reads versions 1 to 4",
        ):
            Journal.in_folder(tmp_path)
        assert list(connection.iterdump()) == before


def test_an_older_journal_is_marked_and_keeps_the_rows_that_cannot_be_converted(tmp_path: Path):
    rows = [(("a",), b"torn"), (("b",), msgspec.msgpack.encode({"top": 2}))]
    with closing(Journal.in_folder(tmp_path)) as journal:
        journal.write(tuple(JournalRow("jobs", key, body) for key, body in rows), 1.0)
    with closing(sqlite3.connect(tmp_path / "journal.sqlite")) as connection:
        connection.executescript("UPDATE meta SET value = '1' WHERE name = 'format'")
        with closing(Journal.in_folder(tmp_path)) as journal:
            assert journal.load()["jobs"] == rows
        assert connection.execute("SELECT value FROM meta WHERE name = 'format'").fetchall() == [("4",)]

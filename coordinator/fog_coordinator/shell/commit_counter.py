"""Counts the commits to a journal in PostgreSQL, so that a coordinator notices when the database has lost some.

That happens after a failover to a replica that was lagging. The count has a table of its own, which backups omit.
"""

from __future__ import annotations

import threading
from typing import Final

import sqlalchemy as sql

COMMITS: Final = sql.Table(
    "commits",
    sql.MetaData(),
    sql.Column("number", sql.BigInteger, nullable=False),
    sql.Column("files_changed_in", sql.BigInteger, nullable=False),
)
"""The table has one row: the number of the last commit, and that of the last one that may refer to a new file."""


class CommitCounter:
    """The highest commit number that this coordinator has written or seen. Any thread may use it."""

    def __init__(self) -> None:
        self.files_changed_in = 0
        """The last commit that may refer to a new file in the store, as of the last `check`."""
        self.is_enabled = True
        """False if the database's user may not have the table. Nothing is counted then, and no loss is noticed."""
        self._highest = 0
        self._lock = threading.Lock()

    def check(self, connection: sql.Connection) -> int:
        """Return the number of known commits that the database lacks."""
        if not self.is_enabled:
            return 0
        expected = self._highest  # read first, because another thread may commit during the query
        stored, self.files_changed_in = connection.execute(sql.select(COMMITS)).one()
        self.record(stored)
        return max(0, expected - int(stored))

    def advance(self, connection: sql.Connection, changes_files: bool) -> tuple[int, int]:
        """Count the connection's transaction. Call `record` with its number once it has been committed.

        Returns:
            The transaction's number, and the number of known commits that the database lacks.
        """
        if not self.is_enabled:
            return 0, 0
        expected = self._highest
        values = {"number": COMMITS.c.number + 1}
        if changes_files:
            values["files_changed_in"] = COMMITS.c.number + 1
        number: int = connection.execute(sql.update(COMMITS).values(values).returning(COMMITS.c.number)).scalar_one()
        if number > expected:
            return number, 0
        connection.execute(sql.update(COMMITS).values(number=expected + 1, files_changed_in=expected + 1))
        return expected + 1, expected + 1 - number

    def record(self, number: int) -> None:
        with self._lock:
            self._highest = max(self._highest, number)


def describe_commits(count: int) -> str:
    return "commit" if count == 1 else f"{count} commits"

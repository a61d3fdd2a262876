"""Leader election among the coordinators that share a journal in PostgreSQL (ADR 69).

Only the database's clock decides when a lease expires. The holder measures the lease from the moment before it sent its
request, so it stops acting before another coordinator can begin.

After a failover of the database, the lease has usually expired, and the latest commits may exist only in the leader's
memory. A standby therefore gives the leader time to renew the lease and to write them again.
"""

from __future__ import annotations

import contextlib
import logging
import secrets
import socket
import threading
import time
from collections.abc import Callable
from datetime import datetime, timedelta
from typing import Final

import sqlalchemy as sql
from sqlalchemy.exc import SQLAlchemyError

from fog_common.errors import Refused
from fog_common.urls import without_password
from fog_coordinator.shell.commit_counter import COMMITS, CommitCounter, describe_commits
from fog_coordinator.shell.database import DATABASE_ERRORS, create_engine, describe_error, unusable_journal_error

log = logging.getLogger(__name__)

LEASE_S: Final = 5.0
RENEW_INTERVAL_S: Final = 1.0
FAILOVER_GRACE_S: Final = 10.0
"""How long a leader has to find the database again. It covers the timeouts of a connection to a dead server."""
_LEASE: Final = sql.Table(
    "lease",
    sql.MetaData(),
    sql.Column("holder", sql.String(128), primary_key=True),
    sql.Column("until", sql.DateTime(timezone=True), nullable=False),
)
"""The table has one row, which `fence` locks FOR KEY SHARE.

That lock blocks only changes of the key, `holder`. So it blocks a takeover, but not a renewal.
"""
_NOW: Final = sql.func.clock_timestamp()
_LEASE_AND_SERVER: Final = sql.select(
    _LEASE.c.holder,
    _LEASE.c.until < _NOW,
    sql.cast(_LEASE.c.until, sql.Text),  # a datetime cannot hold the first row's -infinity
    sql.func.pg_postmaster_start_time(),
    sql.func.pg_is_in_recovery(),
)
_SETUP_LOCK: Final = 0x666F67
"""The id of the advisory lock under which the tables are created."""


class LeaseLost(Refused):
    def __init__(self) -> None:
        super().__init__("another coordinator has taken over")


class Lease:
    """The lease for one term of leadership, from the wait for it until `close`.

    After `acquire` has succeeded, a thread renews it. If renewals fail, the lease lapses, and becomes valid again with
    the next one that succeeds. Once another coordinator has taken it, it is lost for good.
    """

    def __init__(self, url: str, grace_s: float = FAILOVER_GRACE_S) -> None:
        """`grace_s` is how long `acquire` leaves the lease to its holder after an outage or a change of server."""
        self.name = f"{socket.gethostname()[:40]} {secrets.token_hex(8)}"
        """The holder's unique name, which also labels its database sessions."""
        self.leader = ""
        """The machine that held the lease at the last `acquire`."""
        self.counter = CommitCounter()
        self.on_lost_commits: Callable[[], None] = lambda: None
        """Called on the renewing thread, after each renewal that finds the database without a known commit."""
        self._url = url
        self._grace_s = grace_s
        self._server: tuple[object, ...] | None = None
        """What identified the server at the last `acquire`. It is empty if that failed, and None before the first."""
        self._grace: tuple[str, float] = ("", 0.0)
        """The expiry that the lease had when the server changed, and until when such a lease is left to its holder."""
        self._first_expiry: datetime | None = None
        self._lacks_commits = False
        self._valid_until = 0.0
        self._lost = False
        self._error: str | None = None
        self._renewal_attempted = threading.Condition()
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._renew_until_closed, name="lease", daemon=True)
        try:
            self._engine = create_engine(url, self.name, isolation_level="AUTOCOMMIT", pool_pre_ping=True)
        except DATABASE_ERRORS as error:
            raise unusable_journal_error(error, url) from None

    def acquire(self) -> bool:
        """Take the lease if it is free, start renewing it, and return whether that succeeded.

        Raises:
            ConfigError: The database cannot be used.
        """
        try:
            with self._engine.connect() as connection:
                self._create_missing_tables(connection)
                holder, expired, expiry, *server = connection.execute(_LEASE_AND_SERVER).one()
                self.leader = holder.rpartition(" ")[0]
                self._check_commits(connection, "the leader is given time to repair it")
                is_reserved = self._is_reserved_for_holder(connection, expiry, tuple(server))
                if is_reserved or not expired:
                    return False
                if holder != self.name:  # a former leader that froze inside a transaction would keep its locks
                    sessions = "pg_stat_activity WHERE application_name = :holder AND usename = current_user"
                    connection.execute(
                        sql.text(f"SELECT pg_terminate_backend(pid) FROM {sessions}"), {"holder": holder}
                    )
                if not self._extend(connection, _LEASE.c.until < _NOW):
                    return False
        except DATABASE_ERRORS as error:
            self._server = ()
            raise unusable_journal_error(error, self._url) from None
        self._thread.start()
        return True

    def _create_missing_tables(self, connection: sql.Connection) -> None:
        """The counter's table is optional, because the user may have rights only to the tables of an earlier release."""
        existing_tables = sql.inspect(connection).get_table_names()
        if _LEASE.name not in existing_tables:
            _create_table(connection, _LEASE, "'nobody', '-infinity'")
        if not self.counter.is_enabled:
            return
        if COMMITS.name in existing_tables:
            privileges = [sql.func.has_table_privilege(COMMITS.name, right) for right in ("SELECT", "UPDATE")]
            self.counter.is_enabled = bool(connection.scalar(sql.select(sql.and_(*privileges))))
        elif connection.scalar(sql.select(sql.func.has_schema_privilege(sql.func.current_schema(), "CREATE"))):
            _create_table(connection, COMMITS, "0, 0")
        else:
            self.counter.is_enabled = False
        if not self.counter.is_enabled:
            log.warning(
                "the user in `journal` may not create or update the table `commits`, so commits that a failover of "
                "the database loses go unnoticed; grant it that, and restart the coordinator"
            )

    def _is_reserved_for_holder(self, connection: sql.Connection, expiry: str, server: tuple[object, ...]) -> bool:
        """Whether the server has just changed or returned, and the holder has not renewed the lease since."""
        is_new_server = _was_renewed_before_recovery(connection) if self._server is None else server != self._server
        self._server = server
        if is_new_server:
            self._grace = (expiry, time.monotonic() + self._grace_s)
        reserved_expiry, reserved_until = self._grace
        return expiry == reserved_expiry and time.monotonic() < reserved_until

    def _check_commits(self, connection: sql.Connection, outlook: str) -> None:
        """Compare the database's commits with the known ones, and log a loss once."""
        lost = self.counter.check(connection)
        if lost and not self._lacks_commits:
            log.error("the journal's database has lost its last %s; %s", describe_commits(lost), outlook)
        self._lacks_commits = bool(lost)

    def is_held(self) -> bool:
        return not self._lost and time.monotonic() < self._valid_until

    def problem(self) -> str | None:
        """Return the reason why this coordinator may not act, or None if it may.

        If the lease has lapsed, as after a pause of the process, wait briefly for the next renewal.

        Raises:
            LeaseLost: Another coordinator has taken over.
        """
        with self._renewal_attempted:
            has_outcome = self._renewal_attempted.wait_for(
                lambda: self.is_held() or self._lost or self._error, 3 * RENEW_INTERVAL_S
            )
            if not has_outcome:
                self._error = "no answer"
        if self._lost:
            raise LeaseLost
        if self.is_held():
            return None
        return (
            f"the coordinator's journal {without_password(self._url)} is away ({self._error or ''}); "
            "bring PostgreSQL back"
        )

    def fence(self, connection: sql.Connection) -> None:
        """Block any takeover until the connection's transaction ends. Call this first in the transaction.

        Raises:
            LeaseLost: Another coordinator has taken over already.
        """
        held_row = sql.select(_LEASE.c.holder).where(_LEASE.c.holder == self.name)
        if connection.scalar(held_row.with_for_update(read=True, key_share=True)):
            return
        if not connection.execute(sql.update(_LEASE).where(self._predates_term()).values(holder=self.name)).rowcount:
            self._lost = True
            raise LeaseLost

    def close(self) -> None:
        """Release the lease, so that a standby need not wait for it to expire."""
        self._lost = True
        self._closed.set()
        if self._thread.ident is not None:
            self._thread.join(LEASE_S)
        self._engine.dispose()

    def _predates_term(self) -> sql.ColumnElement[bool]:
        """The condition that the row is older than this term, as it is on a replica that lagged since before then."""
        if self._first_expiry is None:
            return sql.false()
        return _LEASE.c.until < sql.func.least(self._first_expiry, _NOW)

    def _extend(self, connection: sql.Connection, condition: sql.ColumnElement[bool], seconds: float = LEASE_S) -> bool:
        requested_at = time.monotonic()
        update = sql.update(_LEASE).where(condition).values(holder=self.name, until=_NOW + timedelta(seconds=seconds))
        if (expiry := connection.scalar(update.returning(_LEASE.c.until))) is None:
            return False
        self._first_expiry = self._first_expiry or expiry
        self._valid_until = requested_at + seconds
        return True

    def _renew_until_closed(self) -> None:
        closed = False
        while not closed:
            closed = self._closed.wait(RENEW_INTERVAL_S)
            try:
                with self._engine.connect() as connection:
                    # The last pass releases the lease, by making it expire now.
                    self._renew(connection, 0.0 if closed else LEASE_S)
                self._error = None
            except SQLAlchemyError as error:
                self._error = describe_error(error, self._url)
            with self._renewal_attempted:
                self._renewal_attempted.notify_all()

    def _renew(self, connection: sql.Connection, seconds: float) -> None:
        if self._error:  # a replica may be older than a table
            self._create_missing_tables(connection)
        if not self._extend(connection, (_LEASE.c.holder == self.name) | self._predates_term(), seconds):
            self._lost = True
            self._check_commits(connection, "another coordinator leads now, so repeat the latest changes")
            return
        self._check_commits(connection, "this coordinator repairs it from its memory")
        if self._lacks_commits:
            self.on_lost_commits()


def _was_renewed_before_recovery(connection: sql.Connection) -> bool:
    """Whether the server has the lease's last renewal from a replayed log, as a promoted replica has."""
    written_at = _LEASE.c.until - timedelta(seconds=LEASE_S)
    query = sql.select(sql.func.isfinite(written_at) & (written_at <= sql.func.pg_last_xact_replay_timestamp()))
    with contextlib.suppress(sql.exc.NotSupportedError, sql.exc.ProgrammingError):  # a hosted service may forbid it
        return bool(connection.scalar(query))
    return False


def _create_table(connection: sql.Connection, table: sql.Table, first_row: str) -> None:
    """Create the table and its row in one statement, because two coordinators may start at once."""
    create = sql.schema.CreateTable(table, if_not_exists=True).compile(connection)
    insert = f"INSERT INTO {table.name} SELECT {first_row} WHERE NOT EXISTS (SELECT FROM {table.name})"
    lock = f"PERFORM pg_advisory_xact_lock({_SETUP_LOCK})"
    connection.exec_driver_sql(f"DO $$ BEGIN {lock}; {create}; {insert}; END $$")

"""Leader election among the coordinators that share a journal (their database) in PostgreSQL (ADR 69).

Only the database's clock decides when a lease expires. The holder measures the lease from the moment before it sent its
request, so it stops acting before another coordinator can begin.
"""

from __future__ import annotations

import secrets
import socket
import threading
import time
from datetime import timedelta
from typing import Final

import sqlalchemy as sql
from sqlalchemy.exc import SQLAlchemyError

from fog_common.errors import Refused
from fog_common.urls import without_password
from fog_coordinator.shell.database import DATABASE_ERRORS, create_engine, describe_error, unusable_journal_error

LEASE_S: Final = 5.0
RENEW_INTERVAL_S: Final = 1.0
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
_SETUP_LOCK: Final = 0x666F67
"""The id of the advisory lock under which the table is created."""


class LeaseLost(Refused):
    def __init__(self) -> None:
        super().__init__("another coordinator has taken over")


class Lease:
    """The lease for one term of leadership, from the wait for it until `close`.

    After `acquire` has succeeded, a thread renews it. If renewals fail, the lease lapses, and becomes valid again with
    the next one that succeeds. Once another coordinator has taken it, it is lost for good.
    """

    def __init__(self, url: str) -> None:
        self.name = f"{socket.gethostname()[:40]} {secrets.token_hex(8)}"
        """The holder's unique name, which also labels its database sessions."""
        self.leader = ""
        """The machine that held the lease at the last `acquire`."""
        self._url = url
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
                if not sql.inspect(connection).has_table(_LEASE.name):
                    _create_lease_table(connection)
                holder, expired = connection.execute(sql.select(_LEASE.c.holder, _LEASE.c.until < _NOW)).one()
                self.leader = holder.rpartition(" ")[0]
                if not expired:
                    return False
                if holder != self.name:  # a former leader that froze inside a transaction would keep its locks
                    sessions = "pg_stat_activity WHERE application_name = :holder AND usename = current_user"
                    connection.execute(
                        sql.text(f"SELECT pg_terminate_backend(pid) FROM {sessions}"), {"holder": holder}
                    )
                if not self._extend(connection, _LEASE.c.until < _NOW):
                    return False
        except DATABASE_ERRORS as error:
            raise unusable_journal_error(error, self._url) from None
        self._thread.start()
        return True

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
        if not connection.scalar(held_row.with_for_update(read=True, key_share=True)):
            self._lost = True
            raise LeaseLost

    def close(self) -> None:
        """Release the lease, so that a standby need not wait for it to expire."""
        self._lost = True
        self._closed.set()
        if self._thread.ident is not None:
            self._thread.join(LEASE_S)
        self._engine.dispose()

    def _extend(self, connection: sql.Connection, condition: sql.ColumnElement[bool], seconds: float = LEASE_S) -> bool:
        requested_at = time.monotonic()
        update = sql.update(_LEASE).where(condition).values(holder=self.name, until=_NOW + timedelta(seconds=seconds))
        if not connection.execute(update).rowcount:
            return False
        self._valid_until = requested_at + seconds
        return True

    def _renew_until_closed(self) -> None:
        closed = False
        while not closed:
            closed = self._closed.wait(RENEW_INTERVAL_S)
            try:
                with self._engine.connect() as connection:
                    # The last pass releases the lease, by making it expire now.
                    if not self._extend(connection, _LEASE.c.holder == self.name, 0.0 if closed else LEASE_S):
                        self._lost = True
                self._error = None
            except SQLAlchemyError as error:
                self._error = describe_error(error, self._url)
            with self._renewal_attempted:
                self._renewal_attempted.notify_all()


def _create_lease_table(connection: sql.Connection) -> None:
    """Create the table and its row in one statement, because two coordinators may start at once."""
    table = sql.schema.CreateTable(_LEASE, if_not_exists=True).compile(connection)
    row = "INSERT INTO lease SELECT 'nobody', '-infinity' WHERE NOT EXISTS (SELECT FROM lease)"
    connection.exec_driver_sql(f"DO $$ BEGIN PERFORM pg_advisory_xact_lock({_SETUP_LOCK}); {table}; {row}; END $$")

"""Starts private PostgreSQL servers for a test. They need only Debian's package `postgresql`."""

from __future__ import annotations

import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sql

from fog_common.system.ports import free_port
from fog_coordinator.shell.database import create_engine
from fog_coordinator.shell.journal import count_rows
from fog_testkit.fleets import engines
from support.broker import require_program


@pytest.fixture
def postgresql_url() -> Iterator[str]:
    """Yield the URL of an empty database, whose server listens on a free loopback port until the test ends."""
    require_program("postgresql", engines.find_postgres())
    with engines.scratch_folder() as folder:
        server, url = engines.postgresql(folder / "postgresql")
        with engines.running(server):
            yield url


def execute(url: str, statement: str) -> Any:
    """Run a statement, and return the first value of its result, if it has one."""
    with create_engine(url, poolclass=sql.NullPool, isolation_level="AUTOCOMMIT").connect() as connection:
        result = connection.exec_driver_sql(statement)
        return result.scalar() if result.returns_rows else None


class ReplicatedDatabase:
    """A primary server and its streaming replica, neither started yet. `url` lists both, the primary first."""

    def __init__(self, folder: Path, original: engines.ServerProcess) -> None:
        """Both servers get a copy of the data of `original`, which must not be running."""
        primary_port, replica_port = free_port(), free_port()
        self.primary, self.primary_url = _copy_server(original, folder / "primary", primary_port)
        self.replica, self.replica_url = _copy_server(original, folder / "replica", replica_port)
        self.url = f"{self.primary_url.removesuffix('/postgres')},127.0.0.1:{replica_port}/postgres"
        (self.replica.folder / "data/standby.signal").touch()
        with (self.replica.folder / "data/postgresql.conf").open("a") as config:
            config.write(f"primary_conninfo = '{self.primary_url}'\nwal_retrieve_retry_interval = 50ms\n")

    def hold_back(self) -> None:
        """Let the replica catch up, and then cut it off from the primary."""
        position = execute(self.primary_url, "SELECT pg_current_wal_flush_lsn()")
        self._wait_for_replica(f"SELECT pg_last_wal_replay_lsn() >= '{position}'")
        execute(self.replica_url, "ALTER SYSTEM SET primary_conninfo = ''")
        execute(self.replica_url, "SELECT pg_reload_conf()")
        self._wait_for_replica("SELECT count(*) = 0 FROM pg_stat_wal_receiver")

    def promote(self) -> None:
        assert execute(self.replica_url, "SELECT pg_promote()")

    def _wait_for_replica(self, query: str) -> None:
        engines.wait_until(lambda: execute(self.replica_url, query), query)


def _copy_server(original: engines.ServerProcess, folder: Path, port: int) -> tuple[engines.ServerProcess, str]:
    url = f"postgresql://fog:database-secret@127.0.0.1:{port}/postgres"
    command = [engines.find_postgres(), "-D", "data", "-h", "127.0.0.1", "-p", port, "-k", "", "-F"]
    user = original.options["user"]
    server = engines.ServerProcess(folder, command, lambda: count_rows(url), user)
    if user:
        shutil.chown(folder, user)
    subprocess.run(["cp", "-a", original.folder / "data", folder], check=True)
    return server, url

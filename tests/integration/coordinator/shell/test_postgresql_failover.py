"""The journal on a real PostgreSQL server whose streaming replica is held back and then promoted.

The tests renew each lease by hand, so that they decide who reaches the new server first.
"""

import contextlib
import time

import pytest

from fog_common.errors import ConfigError
from fog_coordinator.shell import journal as journal_module
from fog_coordinator.shell.journal import Journal, copy_journal, count_rows
from fog_coordinator.shell.lease import Lease, LeaseLost
from fog_coordinator.state.effects import JournalRow
from fog_testkit.fleets import engines
from support.broker import require_program
from support.postgresql import ReplicatedDatabase, execute

REVOCATION = JournalRow("standings", ("pi-1",), b"revoked")


@pytest.fixture(scope="module")
def original():
    require_program("postgresql", engines.find_postgres())
    with engines.scratch_folder() as folder:
        yield engines.postgresql(folder / "original")[0]


@pytest.fixture
def database(original):
    with engines.scratch_folder() as folder:
        pair = ReplicatedDatabase(folder, original)
        with engines.running(pair.primary, pair.replica):
            yield pair


@pytest.fixture
def new_lease(database, monkeypatch):
    monkeypatch.setattr("fog_coordinator.shell.lease.RENEW_INTERVAL_S", 3600.0)
    monkeypatch.setattr("fog_coordinator.shell.lease.LEASE_S", 3600.0)
    with contextlib.ExitStack() as stack:
        yield lambda url=database.url, grace_s=3600.0: stack.enter_context(contextlib.closing(Lease(url, grace_s)))


def lead(lease):
    assert lease.acquire()
    journal = Journal(lease._url, lease=lease)
    journal.load()
    return journal


def renew(journal):
    """Renew the journal's lease, and wait for any repair that this starts."""
    with journal.lease._engine.connect() as connection:
        journal.lease._renew(connection, 3600.0)
    journal._writer.submit(lambda: None).result()


def fail_over(database):
    """Promote the replica, on which the lease has expired by then."""
    database.primary.kill()
    database.promote()
    execute(database.url, "UPDATE lease SET until = until - interval '2 hours'")


def stored(database):
    with contextlib.closing(Journal(database.url)) as journal:
        return journal.load()


def test_standbys_wait_while_the_leader_writes_the_lost_commits_again(database, new_lease, caplog, monkeypatch):
    journal, standby = lead(new_lease()), new_lease()
    journal.write((JournalRow("tickets", ("pi-2",), b"unused"), JournalRow("rounds", ("job", 1), b"old")), 1.0)
    database.hold_back()
    journal.set_term(7)
    journal.write((REVOCATION, JournalRow("tickets", ("pi-2",), None)), 2.0)
    journal.write((JournalRow("rounds", ("job",), None), JournalRow("rounds", ("job", 2), b"new")), 3.0)
    acknowledged = journal.load()
    assert not standby.acquire()

    fail_over(database)
    started_afterwards = new_lease()
    assert not standby.acquire() and not started_afterwards.acquire()
    assert "has lost its last 2 commits" in caplog.text
    assert journal.load() == acknowledged
    renew(journal)

    journal.lease.close()
    successor = lead(standby)
    assert (successor.load(), successor.clock, successor.term) == (acknowledged, 3.0, 8)
    (warning,) = successor.warnings()
    assert "had lost its last 2 commits" in warning and "the leader wrote all of it again" in warning
    assert warning in caplog.text
    monkeypatch.setattr(journal_module.time, "time", lambda now=time.time(): now + 86_401)
    assert not successor.warnings()


def test_a_write_repairs_a_replica_that_is_older_than_the_leaders_term(database, new_lease):
    with contextlib.closing(new_lease()) as former:
        lead(former)
    database.hold_back()
    journal = lead(new_lease())
    journal.write((REVOCATION,), 1.0)
    fail_over(database)
    journal.write((JournalRow("jobs", ("job",), b"later"),), 2.0)
    tables = stored(database)
    assert (tables["standings"], tables["jobs"]) == ([(("pi-1",), b"revoked")], [(("job",), b"later")])


def test_a_standby_that_outlives_the_leader_takes_over_and_reports_the_loss(database, new_lease, caplog):
    old, standby = lead(new_lease()), new_lease(grace_s=0.0)
    database.hold_back()
    old.write((REVOCATION,), 1.0)
    assert not standby.acquire()
    fail_over(database)
    journal = lead(standby)
    (warning,) = journal.warnings()
    assert "had lost its last commit" in warning and "no coordinator had a copy" in warning and warning in caplog.text

    journal.write((JournalRow("jobs", ("job",), b"of the new leader"),), 2.0)
    renew(old)
    with pytest.raises(LeaseLost):
        old.write((REVOCATION,), 3.0)
    assert stored(database)["jobs"] == [(("job",), b"of the new leader")]


def test_the_writable_server_is_found_and_a_failover_without_loss_is_not_reported(database, new_lease):
    primary, replica = database.url.partition("@")[2].removesuffix("/postgres").split(",")
    replica_first = database.url.replace(f"{primary},{replica}", f"{replica},{primary}")
    journal = lead(new_lease(replica_first))
    journal.write((REVOCATION,), 1.0)
    database.hold_back()
    database.primary.kill()
    with pytest.raises(ConfigError, match=f"{replica}: .*read-only.*; {primary}: Connection refused") as caught:
        count_rows(replica_first)
    assert "database-secret" not in str(caught.value)
    database.promote()
    renew(journal)
    journal.write((JournalRow("jobs", ("job",), b"later"),), 2.0)
    assert not journal.warnings() and stored(database)["standings"]


def test_a_user_with_rights_only_to_the_tables_of_an_earlier_release_can_lead(database, new_lease, caplog):
    with contextlib.closing(new_lease()) as lease:
        lead(lease)
    execute(database.url, "DROP TABLE commits")
    execute(database.url, "CREATE ROLE limited LOGIN PASSWORD 'database-secret'")
    execute(database.url, "REVOKE CREATE ON SCHEMA public FROM PUBLIC")
    execute(database.url, "GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA public TO limited")
    for name in ("without the table", "with the table of another user"):
        caplog.clear()
        with contextlib.closing(new_lease(database.url.replace("//fog:", "//limited:"))) as lease:
            journal = lead(lease)
            journal.write((JournalRow("jobs", (name,), b"job"),), 1.0)
            renew(journal)
            assert caplog.text.count("the table `commits`") == 1
            assert not new_lease().acquire()  # the owner creates the table
    journal = lead(new_lease())
    assert len(journal.load()["jobs"]) == 2 and not journal.warnings()


def test_a_backup_of_a_counted_journal_can_be_migrated_to_another_database(database, new_lease, tmp_path):
    journal = lead(new_lease())
    journal.write((REVOCATION,), 1.0)
    copy_journal(database.url, tmp_path / "backup.sqlite")
    execute(database.url, 'CREATE DATABASE "fog@hall"')
    url = database.primary_url.removesuffix("postgres") + "fog@hall"
    with contextlib.closing(new_lease(url)) as lease:
        assert lease.acquire()
        copy_journal(f"sqlite:///{tmp_path / 'backup.sqlite'}", url)
    migrated = lead(new_lease(url))
    assert migrated.load() == journal.load() and not migrated.warnings()


def test_a_database_in_sql_ascii_works_and_the_standby_learns_only_of_commits_with_files(database, new_lease):
    execute(database.url, "CREATE DATABASE plain ENCODING SQL_ASCII LOCALE 'C' TEMPLATE template0")
    url = database.primary_url.removesuffix("postgres") + "plain"
    journal, standby = lead(new_lease(url)), new_lease(url)
    versions = []
    for row in (
        JournalRow("jobs", ("größe",), b"\xff"),
        JournalRow("counts", ("job",), b""),
        JournalRow("jobs", ("b",), b""),
    ):
        journal.write((row,), 1.0)
        assert not standby.acquire()
        versions.append(standby.counter.files_changed_in)
    assert versions[0] == versions[1] < versions[2]
    assert journal.load()["jobs"] == [(("b",), b""), (("größe",), b"\xff")]

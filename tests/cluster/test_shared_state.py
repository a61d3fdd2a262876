"""The lease, `migrate`, backups and wrong settings, on PostgreSQL and SeaweedFS."""

import itertools
import os
import shutil
from contextlib import closing

import msgspec
import pytest
import sqlalchemy as sql
from msgspec.structs import replace

from compat.test_fleets import ALL
from fog_common.files.folder import FolderFileStore
from fog_common.files.store import stored_file
from fog_coordinator.shell import app
from fog_coordinator.shell.journal import Journal
from fog_coordinator.shell.lease import Lease, LeaseLost
from fog_coordinator.shell.object_store import open_store
from fog_coordinator.state.effects import JournalRow
from fog_testkit.fleets import engines
from foglearn.fleet.identities import Identities
from support.postgresql import execute
from support.recordings import Recording

UNIQUE_IDS = itertools.count()


@pytest.fixture(scope="module")
def servers():
    with engines.scratch_folder() as folder:
        (database, url), (store, access) = (
            engines.postgresql(folder / "db"),
            engines.seaweedfs(folder / "s3", Identities(folder, "main")),
        )
        with engines.running(database, store):
            yield url, access


@pytest.fixture
def url(servers):
    execute(servers[0], f"CREATE DATABASE {(name := f'fog{next(UNIQUE_IDS)}')}")
    return servers[0].removesuffix("postgres") + name


@pytest.fixture
def store(servers):
    return replace(servers[1], url=f"s3://fog/test{next(UNIQUE_IDS)}")


def run(folder, url, store, *words):
    (folder / "shared.yaml").write_bytes(
        msgspec.json.encode({"journal": url, "store": store, "state_dir": str(folder / "state")})
    )
    return app._run([*words, "--config", str(folder / "shared.yaml")])


def test_a_deposed_leader_writes_no_row_even_if_it_froze_in_a_transaction(url, monkeypatch):
    monkeypatch.setattr("fog_coordinator.shell.lease.RENEW_INTERVAL_S", 3600.0)
    with closing(Lease(url)) as old, closing(Lease(url)) as new:
        assert old.acquire() and not new.acquire()
        old._valid_until = float("inf")
        first = Journal(url, lease=old)
        first.write((JournalRow("rounds", ("job", 1 << 40), b"before"),), 1.0)
        with pytest.raises(sql.exc.OperationalError), first._transaction() as frozen:  # noqa: PT012
            frozen.exec_driver_sql("DELETE FROM rounds")
            execute(url, "UPDATE lease SET until = now()")
            assert new.acquire()
        second = Journal(url, lease=new)
        with pytest.raises(LeaseLost):
            first.write((JournalRow("rounds", ("job", 2), b"after"),), 2.0)
        assert (second.term, second.load()["rounds"]) == (first.term + 1, [(("job", 1 << 40), b"before")])
    with closing(Lease(url)) as third:
        assert third.acquire()


def test_the_rows_in_memory_are_those_of_the_database(url):
    with closing(Lease(url)) as lease:
        assert lease.acquire()
        journal = Journal(url, lease=lease)
        journal.load()
        journal.write(
            tuple(JournalRow("rounds", (job, number), b"x") for job in ("ab", "a-c", "a") for number in (10, 2)), 1.0
        )
        journal.write(
            (
                JournalRow("rounds", ("a",), None),
                JournalRow("rounds", ("ab", 2), None),
                JournalRow("rounds", ("ab", 10), b"y"),
            ),
            2.0,
        )
        assert journal.load(allow_cached=True) == journal.load()


def test_migrate_copies_all_rows_or_none_and_a_backup_restores_them(url, store, tmp_path, capsys):
    (results := tmp_path / "state" / "results").mkdir(parents=True)
    with closing(Journal.in_folder(tmp_path / "state")) as journal:
        journal.write(tuple(JournalRow("rounds", ("job", number), os.urandom(9)) for number in range(2500)), 7.0)
        rounds = journal.load()["rounds"]
    (results / "job.3.safetensors").write_bytes(b"an earlier round")
    files = [
        stored_file(b"an earlier round"),
        *map(FolderFileStore.in_state_dir(tmp_path / "state").put, (os.urandom(20_000_000), b"")),
    ]
    assert run(tmp_path, url, replace(store, secret_key="wrong"), "migrate") == 2
    assert [run(tmp_path, url, store, "migrate") for _ in range(2)] == [0, 4], capsys.readouterr()
    assert open_store(store, "main").sizes() == {file.digest: file.size_bytes for file in files}
    shutil.rmtree(tmp_path / "state")
    assert run(tmp_path, url, store, "backup", str(tmp_path / "all.tgz")) == 0
    assert app._run(["restore", str(tmp_path / "all.tgz"), "--state-only", "--state-dir", str(tmp_path / "back")]) == 0
    restored = Journal.in_folder(tmp_path / "back")
    assert (restored.load()["rounds"], restored.clock, restored.term) == (rounds, 7.0, 2)
    assert [
        stored_file(FolderFileStore.in_state_dir(tmp_path / "back").path(file.digest).read_bytes()) for file in files
    ] == files


@pytest.mark.parametrize(
    ("edit", "keys", "words"),
    [
        (lambda url: url.replace("database-", "wrong-"), {}, "password authentication failed"),
        (lambda url: url.replace("database-", "data@base-"), {}, "%40"),
        (lambda url: url + "x", {}, "does not exist"),
        (lambda url: url + "?sslmode=require", {}, "SSL"),
        (lambda url: url.rpartition(":")[0] + ":1/fog", {}, "refused"),
        (lambda url: url.rpartition(":")[0] + ":port/fog", {}, "journal postgresql://fog:***@"),
        (str, {"secret_key": "wrong-secret"}, "secret_key is wrong"),
        (str, {"access_key": "nobody"}, "access_key"),
        (str, {"access_key": "a\nb"}, "access_key"),
        (str, {"secret_key": ""}, "needs endpoint, access_key and secret_key"),
        (str, {"url": "s3://absent"}, "the bucket does not exist"),
        (str, {"url": "s3://fog:store-secret@fog"}, "expected s3://BUCKET"),
        (str, {"endpoint": "https://127.0.0.1:1"}, "connection refused"),
        (str, {"endpoint": "https://127.0.0.1:99999"}, "store.endpoint"),
        (str, {"endpoint": "https://fog:store-secret@127.0.0.1:1"}, "store.endpoint"),
        (str, {"tls_ca": ""}, "certificate"),
        (str, {"tls_ca": "shared.yaml"}, "certificate"),
    ],
)
def test_a_wrong_setting_gives_a_one_line_error_without_the_secret(url, store, tmp_path, capfd, edit, keys, words):
    assert run(tmp_path, edit(url), replace(store, **keys), "check") == 2
    stderr = capfd.readouterr().err
    assert words in stderr and "-secret" not in stderr and stderr.count("\n") == 1


@pytest.mark.parametrize(("version", "name"), ALL)
def test_a_state_of_an_earlier_format_is_migrated_completely(url, store, tmp_path, version, name):
    state = Recording(version, name, tmp_path).folder / "coordinator"
    digests = {stored_file(path.read_bytes()).digest for path in state.glob("results/*.safetensors")} | set(
        FolderFileStore.in_state_dir(state).names()
    )
    assert run(tmp_path, url, store, "migrate", "--state-dir", str(state)) == 0
    with closing(Journal(url)) as moved, closing(Journal(f"sqlite:///{state}/journal.sqlite")) as original:
        assert moved.load() == original.load() and moved.load()["rounds"]
    assert set(open_store(store, "main").sizes()) == digests

"""Two coordinators' folders and a shared one, synchronised by hand."""

import shutil
from types import SimpleNamespace

import pytest

from fog_common.files.store import load_file
from fog_coordinator.shell import shared_files
from fog_coordinator.shell.object_store import FolderStore
from fog_coordinator.shell.result_folder import ResultFolder
from fog_coordinator.shell.shared_files import SharedFiles


@pytest.fixture
def store(tmp_path):
    (tmp_path / "share").mkdir()
    return FolderStore(tmp_path / "share", "main")


@pytest.fixture
def leader(tmp_path, store):
    return SharedFiles(tmp_path / "a", store, lambda: True)


@pytest.fixture
def standby(tmp_path, store):
    return SharedFiles(tmp_path / "b", store, lambda: False)


def sync(*folders):
    for files in folders:
        files._wake.clear()
        files.sync()


def test_a_standby_reads_a_file_from_the_store_and_then_from_its_own_copy(leader, standby, tmp_path):
    file = leader.put(b"weights")
    assert not leader.is_shared(file.digest)
    sync(leader)
    standby.refresh()
    assert leader.is_shared(file.digest) and not standby.names() and load_file(standby, file) == b"weights"
    sync(standby)
    shutil.rmtree(tmp_path / "share")
    with pytest.raises(FileNotFoundError):
        sync(leader)
    assert load_file(standby, file) == b"weights"


def test_only_the_leader_changes_the_store(leader, standby, store, monkeypatch):
    file, local_file = leader.put(b"weights"), standby.put(b"of a deposed leader")
    sync(leader, standby)
    standby.delete(file.digest)
    sync(standby)
    assert list(store.sizes()) == [file.digest]
    leader.delete(file.digest)
    sync(leader, standby)
    assert not store.sizes() and not leader.names() and standby.size(file.digest)
    monkeypatch.setattr(shared_files, "STANDBY_RETENTION_S", 0.0)
    sync(standby)
    assert standby.names() == [local_file.digest]


def test_a_re_added_file_is_not_deleted_and_an_emptied_store_is_refilled(leader, store):
    file = leader.put(b"weights")
    sync(leader)
    leader.delete(file.digest)
    leader.put(b"weights")
    assert not leader.is_shared(file.digest)
    for _ in range(2):
        sync(leader)
        assert list(store.sizes()) == [file.digest]
        store.delete(file.digest)


def test_damage_spreads_in_neither_direction_and_a_new_upload_repairs_it(leader, store, tmp_path):
    here, there = leader.put(b"here"), leader.put(b"there")
    leader.path(here.digest).write_bytes(b"hare")
    store.write(there.digest, leader.path(here.digest))
    leader.path(there.digest).unlink()
    sync(leader)
    assert (leader.damaged, leader.names(), list(store.sizes())) == (
        {here.digest, there.digest},
        [here.digest],
        [there.digest],
    )
    leader.put(b"there")
    sync(leader)
    assert store.read(there.digest, 0, 5) == b"there"


def test_a_result_kept_only_as_a_stored_file_is_claimed_without_a_shared_store_too(leader, tmp_path):
    results, last, kept = ResultFolder(tmp_path / "a" / "results"), leader.put(b"last"), leader.put(b"kept")
    results.save("job", b"last", {}, last.digest)
    job_table = SimpleNamespace(jobs=[SimpleNamespace(id="job", digest=last.digest, kept_digests={3: kept.digest})])
    assert [list(results.claimed_digests(job_table, shared)) for shared in (False, True)] == [
        [kept.digest],
        [last.digest, kept.digest],
    ]

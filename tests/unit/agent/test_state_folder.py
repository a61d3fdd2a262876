"""The agent's state folder on a full or read-only disk, and with a damaged certificate."""

from __future__ import annotations

import errno
import os
from contextlib import closing
from pathlib import Path

import pytest

from fog_agent.daemon.certificate import renewer, stored_cas
from fog_agent.daemon.certificate.renewer import prepare_for_renewal, with_renewed_certificate
from fog_agent.daemon.node.state_folder import StateDir
from fog_agent.daemon.worker_processes import WorkerProcesses
from fog_agent.shared.config import AgentConfig
from fog_common.errors import Refused
from fog_common.identity.keyring import Keyring
from fog_common.identity.keys import certificate_pem
from fog_common.identity.pem_files import read_certificate_der
from fog_common.system.credentials import write_text_atomically
from fog_common.system.memory_files import memory_file
from foglearn.fleet.identities import Identities
from support.identities import FAR_FUTURE


def no_room(*_: object, **__: object) -> None:
    raise OSError(errno.ENOSPC, "No space left on device")


def test_a_state_folder_that_a_full_disk_prevented_is_created_and_locked_later(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    folder = tmp_path / "state"
    with monkeypatch.context() as patch:
        patch.setattr(Path, "mkdir", no_room)
        state = StateDir(folder)
        WorkerProcesses(AgentConfig("pi-1"), folder, {}, lambda _: None)
        assert f"{folder} is full" in state.disk_full_warning()
        with pytest.raises(OSError, match="No space"):
            state.save_incarnations({"a": 1})
    with closing(state):
        assert state.disk_full_warning() is None
        with pytest.raises(Refused, match=f"pid {os.getpid()}"):
            StateDir(folder)


@pytest.mark.parametrize(("blocks", "inodes", "full"), [(0, 50, True), (5000, 0, True), (5000, 50, False)])
def test_a_disk_is_full_without_free_bytes_or_free_inodes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, blocks: int, inodes: int, full: bool
):
    monkeypatch.setattr(
        os, "statvfs", lambda _: os.statvfs_result((4096, 4096, 9000, blocks, blocks, 100, inodes, inodes, 0, 255))
    )
    with closing(StateDir(tmp_path)) as state:
        assert bool(state.disk_full_warning()) == full


def test_a_disk_that_opens_files_but_takes_no_write_is_read_only(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    def read_only(**_: object) -> None:
        raise OSError(errno.EROFS, "Read-only file system")

    with closing(StateDir(tmp_path)) as state:
        assert state.read_only_warning(has_write_failed=True) is None
        monkeypatch.setattr("tempfile.TemporaryFile", read_only)
        assert state.read_only_warning() is None and "read-only" in state.read_only_warning(has_write_failed=True)


def test_a_certificate_without_room_for_its_copy_can_still_be_renewed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    files = Identities(tmp_path / "keys", "main").issue("pi-1", "node")
    configured = read_certificate_der(files.certificate, "")
    monkeypatch.setattr(renewer, "write_text_atomically", no_room)
    monkeypatch.setattr(stored_cas, "write_text_atomically", no_room)
    kept = Path(prepare_for_renewal(AgentConfig("pi-1", identity=files), tmp_path).identity.certificate)
    assert kept.parent == tmp_path and read_certificate_der(str(kept), "") == configured
    write_text_atomically(kept, "renewed", secret=False)
    assert read_certificate_der(files.certificate, "") == configured


@pytest.mark.parametrize("damage", ["emptied", "zeroed", pytest.param("one bit", marks=pytest.mark.thorough)])
def test_a_damaged_certificate_is_set_aside(tmp_path: Path, damage: str):
    identities = Identities(tmp_path / "keys", "main")
    config = AgentConfig("pi-1", identity=(files := identities.issue("pi-1", "node")))
    kept = Path(prepare_for_renewal(config, tmp_path).identity.certificate)
    new = identities.authority.issue("pi-1", "node", Keyring.read(files).local_holder.public_key, FAR_FUTURE)
    text = {"emptied": "", "zeroed": "\0" * 600, "one bit": certificate_pem(new[:-1] + bytes([new[-1] ^ 1]))}[damage]
    kept.write_text(text)
    assert with_renewed_certificate(config, tmp_path).identity.certificate == files.certificate
    assert Keyring.read(prepare_for_renewal(config, tmp_path).identity).certificate == read_certificate_der(
        files.certificate, ""
    )
    assert kept.with_suffix(".damaged").read_text() == text


@pytest.mark.thorough
def test_a_damaged_key_does_not_cost_the_renewed_certificate(tmp_path: Path):
    identities = Identities(tmp_path / "keys", "main")
    config = AgentConfig("pi-1", identity=(files := identities.issue("pi-1", "node")))
    kept = Path(prepare_for_renewal(config, tmp_path).identity.certificate)
    kept.write_text(
        text := certificate_pem(
            identities.authority.issue("pi-1", "node", Keyring.read(files).local_holder.public_key, FAR_FUTURE)
        )
    )
    Path(files.key).write_text("")
    prepare_for_renewal(config, tmp_path)
    assert (kept.read_text(), Path(files.key).read_text()) == (text, "")


def test_a_file_in_memory_needs_no_temporary_folder(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("tempfile.TemporaryFile", no_room)
    monkeypatch.delattr(os, "memfd_create", raising=False)
    with memory_file() as file:
        assert file.write(b"flags") == 5 and os.pread(file.fileno(), 9, 0) == b"flags"
        assert not os.get_inheritable(file.fileno())

"""When checkpoint files are reused for new content, and when they must not be."""

from __future__ import annotations

import errno
import os
from pathlib import Path

import pytest
from blake3 import blake3

from fog_agent.worker.checkpoint_store import CheckpointStore
from fog_agent.worker.durable_folder import MAX_SPARE_FILES, DurableFolder
from fog_common.runtime.checkpoints.record import CheckpointRecord
from fog_common.runtime.machine import Blob


def write_checkpoint(store: CheckpointStore, label: int) -> str:
    content = bytes([label]) * (1000 - label)
    blob = Blob(blake3(content).hexdigest(), len(content))
    store.write(
        CheckpointRecord("server", "server", label, 0.0, bytes(50 - label), b"", b"", (blob,)),
        False,
        lambda _: memoryview(content),
    )
    return blob.digest


def test_after_a_few_checkpoints_files_are_reused_rather_than_created_or_removed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    store = CheckpointStore(tmp_path, "job")
    with monkeypatch.context() as patch:
        patch.setattr(os, "unlink", lambda path: pytest.fail(f"{path} is removed"))
        digests = [write_checkpoint(store, label) for label in range(12)]
    assert sum(path.is_file() for path in tmp_path.rglob("*")) == 8
    again = CheckpointStore(tmp_path, "job")
    assert again.load().labels("server") == (10, 11)
    assert blake3(again.read(digests[-1])).hexdigest() == digests[-1]
    assert not list(tmp_path.rglob("*.spare"))


def test_mapped_or_hard_linked_files_are_not_overwritten(tmp_path: Path):
    store = CheckpointStore(tmp_path, "job")
    mapped = store.read(write_checkpoint(store, 0))
    os.link(store.folder / "blobs" / write_checkpoint(store, 1), tmp_path / "backup")
    for label in range(2, 9):
        write_checkpoint(store, label)
    assert mapped == bytes(1000)
    assert (tmp_path / "backup").read_bytes() == b"\1" * 999


def test_a_spare_is_written_only_once_its_old_name_is_durably_gone(tmp_path: Path):
    folder = DurableFolder(tmp_path)
    folder.write("a", b"old")
    with (tmp_path / "a").open("rb") as file:
        folder.recycle("a")
        folder.write("b", b"new")
        assert os.pread(file.fileno(), 9, 0) == b"old"
        folder.sync()
        folder.write("c", b"new")
        assert os.pread(file.fileno(), 9, 0) == b"new"


def test_the_number_of_spare_files_is_bounded(tmp_path: Path):
    folder = DurableFolder(tmp_path)
    for _ in range(2 * MAX_SPARE_FILES):
        folder.write("a", b"old")
        folder.recycle("a")
    assert len(list(tmp_path.iterdir())) == MAX_SPARE_FILES


def test_spare_files_are_deleted_when_the_disk_is_full(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    def full(fd: int) -> None:
        raise OSError(errno.ENOSPC, "No space left")

    store = CheckpointStore(tmp_path, "job")
    for label in range(6):
        write_checkpoint(store, label)
    monkeypatch.setattr(os, "fdatasync", full)
    with pytest.raises(OSError, match="No space"):
        write_checkpoint(store, 6)
    assert not list(tmp_path.rglob("*.spare"))
    assert store.load().labels("server") == (4, 5)

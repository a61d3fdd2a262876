"""Files that are written again: when, and when never."""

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


def save(store: CheckpointStore, label: int) -> str:
    content = bytes([label]) * (1000 - label)
    blob = Blob(blake3(content).hexdigest(), len(content))
    store.write(
        CheckpointRecord("server", "server", label, 0.0, bytes(50 - label), b"", b"", (blob,)),
        False,
        lambda _: memoryview(content),
    )
    return blob.digest


def test_after_a_few_saves_no_file_is_made_or_removed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    store = CheckpointStore(tmp_path, "job")
    with monkeypatch.context() as patch:
        patch.setattr(os, "unlink", lambda path: pytest.fail(f"{path} is removed"))
        digests = [save(store, label) for label in range(12)]
    assert sum(path.is_file() for path in tmp_path.rglob("*")) == 8
    again = CheckpointStore(tmp_path, "job")
    assert again.load().labels("server") == (10, 11)
    assert blake3(again.read(digests[-1])).hexdigest() == digests[-1]
    assert not list(tmp_path.rglob("*.spare"))


def test_bytes_that_are_mapped_or_linked_stay_as_they_are(tmp_path: Path):
    store = CheckpointStore(tmp_path, "job")
    mapped = store.read(save(store, 0))
    os.link(store.folder / "blobs" / save(store, 1), tmp_path / "backup")
    for label in range(2, 9):
        save(store, label)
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


def test_spares_are_few(tmp_path: Path):
    folder = DurableFolder(tmp_path)
    for _ in range(2 * MAX_SPARE_FILES):
        folder.write("a", b"old")
        folder.recycle("a")
    assert len(list(tmp_path.iterdir())) == MAX_SPARE_FILES


def test_a_full_disk_gets_the_spares_back(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    def full(fd: int) -> None:
        raise OSError(errno.ENOSPC, "No space left")

    store = CheckpointStore(tmp_path, "job")
    for label in range(6):
        save(store, label)
    monkeypatch.setattr(os, "fdatasync", full)
    with pytest.raises(OSError, match="No space"):
        save(store, 6)
    assert not list(tmp_path.rglob("*.spare"))
    assert store.load().labels("server") == (4, 5)

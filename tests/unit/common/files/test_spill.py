"""Large blobs on their way into files and memory, on disks that are full or fail."""

from __future__ import annotations

import errno
import os
import random
import re
from pathlib import Path

import pytest

from fog_agent.worker.checkpoint_store import CheckpointStore
from fog_common import buffers
from fog_common.buffers import MappedFile, content_digest, map_file
from fog_common.files import spill_to_disk
from fog_common.files.folder import FolderFileStore
from fog_common.files.spill_to_disk import SpillFolder
from fog_common.runtime.checkpoints.record import CheckpointRecord
from fog_common.runtime.machine import Blob
from fog_common.transfer.endpoint import Endpoint
from fog_common.transfer.messages import MessageContent, TransferLimits
from support.faulty_network import JOB, FaultyNetwork, NetworkFaults

MODEL = random.Random(0).randbytes(60_000)


@pytest.fixture(autouse=True)
def everything_is_large(monkeypatch):
    monkeypatch.setattr(buffers, "LARGE_BYTES", 10_000)


def receiver(net, space, purpose):
    bob = net.add_host("bob")
    bob.endpoint = Endpoint(bob.address, "main", JOB, 1, bob.blobs, bob.limits, bob.address_of, space=space)
    bob.endpoint.purpose_of = lambda node, offer: purpose
    return bob


def send(net, name, bob, content=MODEL):
    site = net.add_host(name, limits=TransferLimits().for_max_payload(1024))
    site.endpoint.send(net.now, bob.address, MessageContent(name, "server", b"", (site.add(content),)), 1)
    return site


def received(space, purpose="store", content=MODEL):
    sink = space.open(len(content), purpose)
    sink.write(0, memoryview(content))
    return sink.content()


@pytest.mark.parametrize("purpose", ["use", "wait"])
@pytest.mark.parametrize("seed", range(4))
def test_a_blob_arrives_intact_over_a_bad_link_and_no_chunk_is_written_twice(tmp_path, purpose, seed):
    net, space = (
        FaultyNetwork(seed, NetworkFaults(loss=0.2, repeat=0.2, corrupt=0.05, reorder=True)),
        SpillFolder(tmp_path),
    )
    ada = send(net, "ada", bob := receiver(net, space, purpose))
    net.run()
    (content,) = bob.blobs.values()
    assert ada.acked and content == MODEL and not list(tmp_path.iterdir())
    assert space.written_bytes == (len(MODEL) if purpose == "wait" else 0)


@pytest.mark.parametrize("short", [False, True])
def test_a_blob_goes_on_in_memory_when_the_disk_fills_in_its_middle(tmp_path, monkeypatch, short):
    def pwrite(fd, content, offset, real=os.pwrite):
        if offset > 30_000 and not short:
            raise OSError(errno.ENOSPC, "full")
        return real(fd, content[:7] if offset > 30_000 else content, offset)

    monkeypatch.setattr(os, "pwrite", pwrite)
    net = FaultyNetwork(1, NetworkFaults(reorder=True))
    send(net, "ada", bob := receiver(net, SpillFolder(tmp_path), "wait"))
    net.run()
    (content,) = bob.blobs.values()
    assert content == MODEL and not isinstance(content.obj, MappedFile)


def test_without_disk_space_an_update_waits_at_its_sender_until_memory_is_free(tmp_path, monkeypatch):
    monkeypatch.setattr(spill_to_disk, "spare_disk_bytes", lambda folder: 0)
    net = FaultyNetwork()
    bob = receiver(net, SpillFolder(tmp_path), "wait")
    ada, eve = send(net, "ada", bob), send(net, "eve", bob, MODEL[::-1])
    net.run(100.0)
    assert ada.acked and not eve.acked and "waits at its sender; free some space" in bob.endpoint.problems[0]
    bob.blobs.clear()
    net.run()
    assert eve.acked and not bob.endpoint.problems


@pytest.mark.parametrize(
    ("spare", "purpose", "in_file"), [(10**9, "wait", False), (100_000, "wait", True), (10**9, "store", True)]
)
def test_on_an_sd_card_updates_wait_in_memory_while_there_is_plenty(tmp_path, spare, purpose, in_file):
    assert (
        isinstance(received(SpillFolder(tmp_path, lambda: spare, prefer_memory=True), purpose).obj, MappedFile)
        == in_file
    )


@pytest.mark.parametrize("links", [True, False])
def test_a_received_file_becomes_a_replica_without_being_rewritten_or_overwritten(tmp_path, monkeypatch, links):
    if not links:
        monkeypatch.setattr(os, "O_TMPFILE", os.O_DIRECTORY)  # as on a file system without it
    store, contents = CheckpointStore(tmp_path, JOB), []
    for label in range(6):
        contents.append(
            received(SpillFolder(store.folder), content=MODEL[label:]) if label < 3 else memoryview(MODEL[label:])
        )
        blob = Blob(content_digest(contents[-1]), len(contents[-1]))
        store.write(
            CheckpointRecord("server", "server", label, 0.0, b"", b"", b"", (blob,)), True, lambda _: contents[-1]
        )
        assert (store.folder / "blobs" / blob.digest).read_bytes() == MODEL[label:]
    assert round(store.written_bytes / len(MODEL)) == (3 if links else 6)
    assert contents == [MODEL[label:] for label in range(6)]


def test_a_received_result_is_stored_without_copying_its_file(tmp_path):
    content, files = received(SpillFolder(tmp_path, sync_writes=True)), FolderFileStore.in_state_dir(tmp_path)
    inode = os.fstat(content.obj.temporary_file.fileno()).st_ino
    assert files.path(files.put(content).digest).stat().st_ino == inode


def test_a_mapped_file_does_not_stay_resident_when_it_is_read_in_pieces(tmp_path):
    (path := tmp_path / "model").write_bytes(bytes(32 << 20))
    with path.open("rb") as file:
        content_digest(content := map_file(file))
    resident_kib = int(
        re.search(rf"{re.escape(str(path))}.*?Rss: +(\d+)", Path("/proc/self/smaps").read_text(), re.DOTALL)[1]
    )
    assert resident_kib << 10 <= len(content) // 8


@pytest.mark.parametrize(("free_bytes", "is_in_file"), [(100_000, True), (1_000_000, False)])
def test_a_frugal_worker_encodes_into_a_file_only_while_memory_is_short(tmp_path, free_bytes, is_in_file):
    space = SpillFolder(tmp_path, lambda: free_bytes, is_frugal=True)
    blob = space.join([memoryview(MODEL[:7]), memoryview(b""), memoryview(MODEL[7:])])
    assert blob == MODEL
    assert isinstance(blob.obj, MappedFile) == is_in_file

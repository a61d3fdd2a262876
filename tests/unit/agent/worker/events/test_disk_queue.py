"""The queue of events keeps its order through restarts, damage and a failing disk."""

from __future__ import annotations

import errno
import os
import random
import shutil
import zlib
from pathlib import Path

import pytest

from fog_agent.worker.events.disk_queue import DiskQueue

SMALL = 100_000
"""A bound with which a segment holds about twenty events."""


def events(start: int, stop: int) -> list[bytes]:
    return [b'{"id":"a-%04d"}' % number for number in range(start, stop)]


def deliver(queue: DiskQueue, count: int = 10**6) -> list[bytes]:
    delivered: list[bytes] = []
    while taken := queue.take(min(7, count - len(delivered))):
        for event in taken:
            delivered.append(event.payload)
            queue.remove(event)
    return delivered


def test_a_restart_without_closing_repeats_only_what_was_acknowledged_since_the_last_save(tmp_path: Path) -> None:
    queue = DiskQueue(tmp_path)
    queue.append(events(0, 100))
    deliver(queue, 30)
    queue.save(sync=False)
    deliver(queue, 5)
    restarted = DiskQueue(tmp_path)
    restarted.append(events(100, 110))
    assert len(restarted) == 80
    assert deliver(restarted) == events(30, 110)
    restarted.close()
    assert list(tmp_path.iterdir()) == []


def test_the_first_format_is_read(tmp_path: Path) -> None:
    lines = [b'{"format":1,"offset":89}'.ljust(54), *events(0, 3)]
    (tmp_path / "000000000001-0123abcd.events").write_bytes(
        b"".join(b"%08x %b\n" % (zlib.crc32(line), line) for line in lines)
    )
    assert deliver(DiskQueue(tmp_path)) == events(1, 3)


def test_a_file_of_a_later_release_is_named_and_left_alone(tmp_path: Path) -> None:
    header = b'{"format":2,"offset":[1,2]}'
    content = b"%08x %b\nanything" % (zlib.crc32(header), header)
    (path := tmp_path / "000000000001-0123abcd.events").write_bytes(content)
    queue = DiskQueue(tmp_path)
    queue.append(events(0, 3))
    assert deliver(queue) == events(0, 3)
    queue.close()
    assert "format version 2" in queue.problem
    assert path.read_bytes() == content


def test_an_event_stays_until_it_and_all_before_it_are_acknowledged(tmp_path: Path) -> None:
    queue = DiskQueue(tmp_path)
    queue.append(events(0, 3))
    first, _, third = queue.take(3)
    queue.remove(first)
    queue.remove(third)
    queue.rewind()
    assert deliver(queue) == events(1, 3)


def test_a_full_queue_drops_and_counts_its_oldest_events(tmp_path: Path) -> None:
    queue = DiskQueue(tmp_path, SMALL)
    queue.append(events(0, 1))
    (under_way,) = queue.take(1)
    queue.append(events(1, 9000))
    queue.remove(under_way)
    assert 0.99 * SMALL < sum(path.stat().st_size for path in tmp_path.iterdir()) <= SMALL
    assert queue.dropped > 0
    assert deliver(queue) == events(queue.dropped, 9000)


@pytest.mark.parametrize(
    ("damage", "lost"),
    [
        (lambda content: content[:-5], [9]),
        (lambda content: content.replace(b"a-0004", b"a-0005"), [4]),
        (lambda content: b"\xff" * 20 + content[20:], []),
        (lambda content: content[:-25] + bytes(25), [9]),
    ],
    ids=["torn", "changed", "header", "zeros"],
)
def test_damage_costs_only_the_events_that_it_touches(damage, lost: list[int], tmp_path: Path) -> None:
    DiskQueue(tmp_path).append(events(0, 10))
    (path,) = tmp_path.iterdir()
    path.write_bytes(damage(path.read_bytes()))
    queue = DiskQueue(tmp_path)
    queue.append(events(10, 12))
    assert deliver(queue) == [event for number, event in enumerate(events(0, 12)) if number not in lost]
    assert (queue.dropped, len(queue)) == (len(lost), 0)


@pytest.mark.parametrize("content", [b"", b"\n", bytes(500), random.Random(1).randbytes(5000)], ids=len)
def test_a_file_of_noise_gives_no_event(content: bytes, tmp_path: Path) -> None:
    (tmp_path / "000000000001-0123abcd.events").write_bytes(content)
    queue = DiskQueue(tmp_path)
    queue.append(events(0, 2))
    assert deliver(queue) == events(0, 2)
    assert len(queue) == 0


def test_events_wait_in_memory_while_the_disk_is_full(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    room = 700
    real_pwrite = os.pwrite

    def pwrite(descriptor: int, content: bytes, offset: int) -> int:
        nonlocal room
        if not room:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        written = real_pwrite(descriptor, content[:room], offset)
        room -= written
        return written

    monkeypatch.setattr(os, "pwrite", pwrite)
    queue = DiskQueue(tmp_path, SMALL)
    queue.append(events(0, 100))
    assert deliver(queue, 50) == events(0, 50)
    queue.save(sync=True)
    assert "No space left on device" in queue.problem
    room = 10**6
    queue.save(sync=True)
    assert queue.problem is None
    assert deliver(DiskQueue(tmp_path)) == events(50, 100)


def test_the_queue_goes_on_after_its_folder_was_deleted(tmp_path: Path) -> None:
    queue = DiskQueue(tmp_path / "queue", SMALL)
    queue.append(events(0, 100))
    shutil.rmtree(tmp_path / "queue")
    queue.append(events(100, 102))
    queue.save(sync=True)
    queue.save(sync=True)
    assert queue.problem is None
    delivered = deliver(queue)
    assert delivered[-2:] == events(100, 102)
    assert len(delivered) + queue.dropped == 102


def test_only_waiting_events_are_synced_and_only_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    syncs: list[int] = []
    monkeypatch.setattr(os, "fsync", syncs.append)
    queue = DiskQueue(tmp_path)
    queue.append(events(0, 10))
    deliver(queue)
    queue.save(sync=True)
    assert syncs == []
    queue.append(events(10, 11))
    queue.save(sync=True)
    queue.save(sync=True)
    assert len(syncs) == 2  # the file and its folder


def test_no_event_is_lost_while_the_process_has_too_many_open_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(path: Path) -> bytes:
        raise OSError(errno.EMFILE, "Too many open files")

    DiskQueue(tmp_path, SMALL).append(events(0, 100))
    queue = DiskQueue(tmp_path, SMALL)
    with monkeypatch.context() as patch:
        patch.setattr(Path, "read_bytes", refuse)
        assert deliver(queue) == []
    assert (deliver(queue), queue.dropped) == (events(0, 100), 0)


@pytest.mark.parametrize("room", [0, 30, 64, 89, 100])
@pytest.mark.parametrize("ending", ["killed", "closed", "delivered", "freed"])
def test_a_restart_counts_the_events_that_a_full_disk_has_lost(
    room: int, ending: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    real_pwrite = os.pwrite

    def pwrite(descriptor: int, content: bytes, offset: int) -> int:
        if offset >= room:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return real_pwrite(descriptor, content[: room - offset], offset)

    monkeypatch.setattr(os, "pwrite", pwrite)
    queue = DiskQueue(tmp_path, SMALL)
    queue.append(events(0, 60))
    queue.append(events(60, 100))
    delivered = deliver(queue) if ending == "delivered" else []
    if ending == "freed":
        room = SMALL
    if ending != "killed":
        queue.close()
    restarted = DiskQueue(tmp_path, SMALL)
    delivered += deliver(restarted)
    assert (restarted.dropped, len(restarted)) == (100 - len(delivered), 0)
    restarted.close()
    assert list(tmp_path.iterdir()) == []


def test_a_read_only_disk_is_no_problem_of_the_events(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def read_only(*_: object) -> None:
        raise OSError(errno.EROFS, "Read-only file system")

    queue = DiskQueue(tmp_path)
    monkeypatch.setattr(os, "pwrite", read_only)
    queue.append([b"1", b"2"])
    queue.save(sync=True)
    assert [event.payload for event in queue.take(9)] == [b"1", b"2"] and queue.problem is None

"""Checkpoints on disk. The store, the simulator's disk and the index keep the same labels for any order of writes."""

from __future__ import annotations

import queue
import random
import shutil
from pathlib import Path
from types import SimpleNamespace

import blake3
import msgspec
import pytest
from msgspec.structs import replace

from fog_agent.worker.checkpoint_queue import RETRY_S, CheckpointQueue
from fog_agent.worker.checkpoint_store import (
    CheckpointInvalid,
    CheckpointStore,
    CheckpointThread,
    CheckpointWriteFailed,
    CheckpointWritten,
)
from fog_common.compat.formats import FormatError
from fog_common.errors import WireError
from fog_common.files.spill_to_disk import RESERVED_BYTES
from fog_common.runtime.checkpoints import record as checkpoints
from fog_common.runtime.checkpoints.index import CheckpointIndex, labels_to_keep
from fog_common.runtime.checkpoints.record import CheckpointRecord, MethodCodec, Program
from fog_common.runtime.effects import Persist
from fog_common.runtime.machine import Blob, Machine
from fog_common.runtime.replicas import deltas
from fog_sim.disk import JobDisk
from support.few import tiered_cases

TASKS = ("server", "trainer-0", "trainer-1")


def digests(index: CheckpointIndex) -> set[str]:
    return {digest for records in index._records.values() for record in records.values() for digest in record.digests()}


def content(name: str) -> bytes:
    return f"the weights of {name}".encode() * 7


def record(
    task: str, label: int, names: tuple[str, ...], safe_label: int | None = None
) -> tuple[CheckpointRecord, dict[str, memoryview]]:
    contents = {blake3.blake3(content(name)).hexdigest(): memoryview(content(name)) for name in names}
    blobs = tuple(Blob(digest, len(view)) for digest, view in sorted(contents.items()))
    return CheckpointRecord(
        task,
        task.split("-", maxsplit=1)[0],
        label,
        abs(float(label)),
        b"machine",
        b"rest",
        b"kept",
        blobs,
        root_safe_label=safe_label,
    ), contents


def shape(index: CheckpointIndex) -> tuple[dict[str, tuple[int, ...]], dict[str, tuple[int, ...]], set[str]]:
    """Return the labels, replicas and digests of an index."""
    return {task: index.labels(task) for task in TASKS}, dict(index.replicas()), digests(index)


def test_the_last_two_labels_are_kept_and_labels_above_the_written_one_are_dropped():
    assert labels_to_keep([], 5) == (5,)
    assert labels_to_keep([3, 4], 5) == (4, 5)
    assert labels_to_keep([8, 9], 5) == (5,)
    assert labels_to_keep([4, 8, 9], 5) == (4, 5)
    assert labels_to_keep([9, 10], 10) == (9, 10)


def test_lockstep_keeps_at_most_16_labels_back_to_the_roots_safe_label():
    assert labels_to_keep([2, 3, 4, 5, 6], 7, root_safe_label=4) == (3, 4, 5, 6, 7), (
        "the root at 4 takes all back to 3 if a task may lack checkpoint 4"
    )
    assert labels_to_keep([2, 5, 6], 7, root_safe_label=4) == (2, 5, 6, 7), (
        "the root at 4 takes a task without checkpoint 4 back to 2"
    )
    assert labels_to_keep([5, 6], 7, root_safe_label=7) == (6, 7), "never less than of other tasks"
    assert labels_to_keep([5, 6], 7, root_safe_label=-1) == (5, 6, 7)
    assert labels_to_keep(range(30), 30, root_safe_label=3) == (2, 3, *range(17, 31))
    assert labels_to_keep([5, 6, 9], 6, root_safe_label=5) == (5, 6)


def test_an_older_label_replaces_the_newer_ones_and_is_on_the_disk(tmp_path: Path):
    store = CheckpointStore(tmp_path, "digits")
    for label in (9, 10, 4):
        store.write(*_write("server", label))
    assert CheckpointStore(tmp_path, "digits").load().labels("server") == (4,)


def _write(task: str, label: int, replica: bool = False):
    made, contents = record(task, label, (f"{task}-{label}",))
    return made, replica, contents.get


@pytest.mark.parametrize("lockstep", [False, True])
@pytest.mark.parametrize("seed", tiered_cases(range(10), 2))
def test_store_simulated_disk_and_index_agree_even_after_a_restart(tmp_path: Path, seed: int, lockstep: bool):
    rng = random.Random(seed)
    index, store, disk = CheckpointIndex(), CheckpointStore(tmp_path, "digits"), JobDisk({}, [])
    for _ in range(40):
        task, label, replica = rng.choice(TASKS), rng.randrange(-1, 14), rng.random() < 0.4
        safe_label = rng.randrange(-1, label + 1) if lockstep else None
        made, contents = record(task, label, tuple(rng.sample(["a", "b", "c", "d", "e"], rng.randrange(4))), safe_label)
        for keeper in (store, disk):
            keeper.write(made, replica, contents.get)
        index.add(made, replica)
        if rng.random() < 0.2:
            store = CheckpointStore(tmp_path, "digits")
            assert shape(store.load()) == shape(index)
        assert shape(disk.load()) == shape(index)
        assert label in index.labels(task), "what was just written is there"
        assert set(disk.blobs) == digests(index)
    loaded = CheckpointStore(tmp_path, "digits").load()
    assert shape(loaded) == shape(index)
    assert {path.name for path in (tmp_path / "jobs" / "digits" / "blobs").iterdir()} == digests(index)
    assert all(loaded.newest(task) == index.newest(task) for task in TASKS)


def test_names_from_another_node_cannot_escape_the_job_folder(tmp_path: Path):
    (tmp_path / "agent.yaml").write_text("password")
    store = CheckpointStore(tmp_path, "digits")
    good, contents = record("server", 1, ("a",))
    for name in ("../../../agent.yaml", str(tmp_path / "agent.yaml"), "", ".", "~once"):
        assert store.read(name) is None
        with pytest.raises(WireError):
            store.write(replace(good, blobs=(Blob(name, 8),)), True, contents.get)
    for task in ("../server", "/tmp/server", ""):
        with pytest.raises(WireError):
            store.write(replace(good, task=task), True, contents.get)
    assert [path.name for path in tmp_path.iterdir() if path.name != "jobs"] == ["agent.yaml"]
    assert store.load().labels("server") == ()


def test_a_stored_blob_is_rewritten_if_its_size_or_for_a_replica_its_hash_is_wrong(tmp_path: Path):
    made, contents = record("server", 1, ("a",))
    path = tmp_path / "jobs" / "digits" / "blobs" / made.blobs[0].digest
    for replica, broken in ((False, b"torn"), (True, b"torn"), (True, b"x" * made.blobs[0].size)):
        store = CheckpointStore(tmp_path, "digits")
        path.write_bytes(broken)
        store.write(made, replica, contents.get)
        assert path.read_bytes() == content("a")


def test_an_invalid_replica_does_not_block_later_checkpoints(tmp_path: Path):
    """A replica with a missing blob must not be retried for ever as if the disk were full."""
    bad, _ = record("trainer-0", 1, ("missing",))
    good, contents = record("server", 1, ("a",))
    ends: queue.SimpleQueue[CheckpointWritten | CheckpointWriteFailed | CheckpointInvalid] = queue.SimpleQueue()
    disk = CheckpointThread(CheckpointStore(tmp_path, "digits"), contents.get, ends.put)
    disk.put(Persist(bad, replica=True))
    disk.put(Persist(good))
    first, second = ends.get(timeout=60), ends.get(timeout=60)
    disk.close()
    assert isinstance(first, CheckpointInvalid) and first.persist.record == bad and "is not in memory" in first.reason
    assert isinstance(second, CheckpointWritten) and second.persist.record == good


def test_local_checkpoints_and_replicas_alternate_and_obsolete_ones_are_skipped():
    local = [Persist(record("server", label, ())[0]) for label in (1, 2)]
    replicas = [Persist(record(task, 1, ())[0], replica=True) for task in ("trainer-0", "trainer-1", "trainer-2")]
    write_queue, written = CheckpointQueue(), []
    for persist in (*replicas, *local):
        write_queue.add(persist)
    write_queue.add(local[0])
    while (persist := write_queue.start_next(lambda each: each is not replicas[1])) is not None:
        assert write_queue.start_next(lambda each: True) is None, "one at a time"
        written.append(persist)
        write_queue.on_write_ended()
    assert written == [local[0], replicas[0], local[1], replicas[2], local[0]]


def test_a_refused_replica_does_not_block_local_checkpoints():
    local, copy = Persist(record("server", 1, ())[0]), Persist(record("trainer-0", 1, ())[0], replica=True)
    write_queue = CheckpointQueue()
    write_queue.add(copy)
    assert write_queue.start_next(lambda each: True) is copy
    write_queue.on_write_refused(0.0, "disk full")
    write_queue.add(local)
    assert write_queue.start_next(lambda each: True) is local
    write_queue.on_write_ended()
    assert write_queue.start_next(lambda each: True) is None and write_queue.disk_error == "disk full"
    write_queue.on_timer(RETRY_S)
    assert write_queue.start_next(lambda each: False) is None and write_queue.disk_error is None, (
        "it is not needed any more"
    )


def test_replicas_do_not_use_the_reserved_disk_space(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    made, contents = record("server", 1, ("a",))
    store = CheckpointStore(tmp_path, "digits")
    monkeypatch.setattr(shutil, "disk_usage", lambda path: SimpleNamespace(total=32 << 30, free=RESERVED_BYTES))
    with pytest.raises(OSError, match="no room for a replica"):
        store.write(made, True, contents.get)
    store.write(made, False, contents.get)
    assert store.load().labels("server") == (1,)


def test_a_replica_does_not_overtake_an_older_local_checkpoint_of_its_task():
    """The task has moved away while the disk stood still; the older checkpoint would remove the replica."""
    waiting = [
        Persist(record("trainer-0", 1, ())[0]),
        Persist(record("server", 1, ())[0]),
        Persist(record("server", 2, ())[0], replica=True),
    ]
    write_queue = CheckpointQueue()
    for persist in waiting:
        write_queue.add(persist)
    for persist in waiting:
        assert write_queue.start_next(lambda each: True) is persist
        write_queue.on_write_ended()


def files_of(store: CheckpointStore) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in store.folder.rglob("*") if path.is_file()}


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"format": 6}, "has format version 6"),
        ({"format": "x", "task": 1}, "has format version 'x'"),
        ({"blobs": {}}, "format version is unknown"),
    ],
)
def test_a_checkpoint_of_an_unknown_version_is_refused_and_nothing_is_deleted(
    tmp_path: Path, change: dict, message: str
):
    store = CheckpointStore(tmp_path, "digits")
    for label in (1, 2):
        store.write(*_write("server", label))
    path = store.folder / "saves" / "server" / "2.save"
    path.write_bytes(msgspec.msgpack.encode(msgspec.msgpack.decode(path.read_bytes()) | change))
    before = files_of(store)
    with pytest.raises(FormatError, match=f"2.save .*{message}, and this foglearn reads versions 1 to 5"):
        CheckpointStore(tmp_path, "digits").load()
    assert files_of(store) == before


def test_a_damaged_checkpoint_is_set_aside_and_the_older_one_is_loaded(tmp_path: Path):
    store = CheckpointStore(tmp_path, "digits")
    for label in (1, 2):
        store.write(*_write("server", label))
    path = store.folder / "saves" / "server" / "2.save"
    path.write_bytes(torn := path.read_bytes()[:-9])
    path.with_name("3.save.part").write_bytes(b"half")
    for _ in range(2):
        assert CheckpointStore(tmp_path, "digits").load().labels("server") == (1,)
        assert sorted(each.name for each in path.parent.iterdir()) == ["1.save", "2.save.damaged"]
        assert path.with_name("2.save.damaged").read_bytes() == torn


def test_a_checkpoint_names_its_version_and_a_replica_of_a_newer_one_is_refused():
    codec = MethodCodec(Program({"server": Machine}, ()))
    made = codec.encode_record("server", "server", 1, 0.0, Machine(), [], [], None)
    assert msgspec.msgpack.decode(checkpoints.encode(made))["format"] == 5
    codec.check(made)
    with pytest.raises(WireError, match="format version 6, and this foglearn reads versions 1 to 5"):
        codec.check(replace(made, format=6))


def test_a_delta_applies_to_a_replica_stored_without_its_format_version():
    base, copy = (replace(record("server", label, ())[0], replica_machine=b"", format=3) for label in (1, 2))
    assert deltas.apply_delta(deltas.build_replica_message(copy, base)[0], replace(base, format=0)) == copy

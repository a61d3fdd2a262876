"""Saves on the disk: the store, the simulator's disk and the shelf keep the same labels, whatever is written in whatever order."""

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


def digests(shelf: CheckpointIndex) -> set[str]:
    return {digest for records in shelf._records.values() for record in records.values() for digest in record.digests()}


def content(name: str) -> bytes:
    return f"the weights of {name}".encode() * 7


def record(
    task: str, label: int, names: tuple[str, ...], covered: int | None = None
) -> tuple[CheckpointRecord, dict[str, memoryview]]:
    held = {blake3.blake3(content(name)).hexdigest(): memoryview(content(name)) for name in names}
    blobs = tuple(Blob(digest, len(view)) for digest, view in sorted(held.items()))
    return CheckpointRecord(
        task,
        task.split("-", maxsplit=1)[0],
        label,
        abs(float(label)),
        b"machine",
        b"rest",
        b"kept",
        blobs,
        root_safe_label=covered,
    ), held


def shape(shelf: CheckpointIndex) -> tuple[dict[str, tuple[int, ...]], dict[str, tuple[int, ...]], set[str]]:
    """What a host sees of a shelf: (labels, replicas, digests)."""
    return {task: shelf.labels(task) for task in TASKS}, dict(shelf.replicas()), digests(shelf)


def test_the_last_two_labels_stay_and_what_is_above_the_written_one_goes():
    assert labels_to_keep([], 5) == (5,)
    assert labels_to_keep([3, 4], 5) == (4, 5)
    assert labels_to_keep([8, 9], 5) == (5,)
    assert labels_to_keep([4, 8, 9], 5) == (4, 5)
    assert labels_to_keep([9, 10], 10) == (9, 10)


def test_in_lockstep_the_labels_since_the_one_that_the_root_has_safe_stay_and_no_more_than_16():
    assert labels_to_keep([2, 3, 4, 5, 6], 7, root_safe_label=4) == (3, 4, 5, 6, 7), (
        "the root at 4 takes all back to 3 if a task may lack Save 4"
    )
    assert labels_to_keep([2, 5, 6], 7, root_safe_label=4) == (2, 5, 6, 7), (
        "the root at 4 takes a task without a Save 4 back to 2"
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
    made, held = record(task, label, (f"{task}-{label}",))
    return made, replica, held.get


@pytest.mark.parametrize("lockstep", [False, True])
@pytest.mark.parametrize("seed", tiered_cases(range(10), 2))
def test_store_simulated_disk_and_shelf_agree_also_after_a_restart(tmp_path: Path, seed: int, lockstep: bool):
    rng = random.Random(seed)
    shelf, store, disk = CheckpointIndex(), CheckpointStore(tmp_path, "digits"), JobDisk({}, [])
    for _ in range(40):
        task, label, replica = rng.choice(TASKS), rng.randrange(-1, 14), rng.random() < 0.4
        covered = rng.randrange(-1, label + 1) if lockstep else None
        made, held = record(task, label, tuple(rng.sample(["a", "b", "c", "d", "e"], rng.randrange(4))), covered)
        for keeper in (store, disk):
            keeper.write(made, replica, held.get)
        shelf.add(made, replica)
        if rng.random() < 0.2:
            store = CheckpointStore(tmp_path, "digits")
            assert shape(store.load()) == shape(shelf)
        assert shape(disk.load()) == shape(shelf)
        assert label in shelf.labels(task), "what was just written is there"
        assert set(disk.blobs) == digests(shelf)
    loaded = CheckpointStore(tmp_path, "digits").load()
    assert shape(loaded) == shape(shelf)
    assert {path.name for path in (tmp_path / "jobs" / "digits" / "blobs").iterdir()} == digests(shelf)
    assert all(loaded.newest(task) == shelf.newest(task) for task in TASKS)


def test_no_name_of_another_node_leads_out_of_the_jobs_folder(tmp_path: Path):
    (tmp_path / "agent.yaml").write_text("password")
    store = CheckpointStore(tmp_path, "digits")
    good, held = record("server", 1, ("a",))
    for name in ("../../../agent.yaml", str(tmp_path / "agent.yaml"), "", ".", "~once"):
        assert store.read(name) is None
        with pytest.raises(WireError):
            store.write(replace(good, blobs=(Blob(name, 8),)), True, held.get)
    for task in ("../server", "/tmp/server", ""):
        with pytest.raises(WireError):
            store.write(replace(good, task=task), True, held.get)
    assert [path.name for path in tmp_path.iterdir() if path.name != "jobs"] == ["agent.yaml"]
    assert store.load().labels("server") == ()


def test_a_blob_on_the_disk_counts_only_with_its_size_and_for_a_copy_with_its_hash(tmp_path: Path):
    made, held = record("server", 1, ("a",))
    path = tmp_path / "jobs" / "digits" / "blobs" / made.blobs[0].digest
    for replica, broken in ((False, b"torn"), (True, b"torn"), (True, b"x" * made.blobs[0].size)):
        store = CheckpointStore(tmp_path, "digits")
        path.write_bytes(broken)
        store.write(made, replica, held.get)
        assert path.read_bytes() == content("a")


def test_a_copy_that_cannot_be_written_does_not_hold_up_the_disk(tmp_path: Path):
    """A copy of a missing blob was tried again for ever, as if the disk were full, and no later Save was written."""
    bad, _ = record("trainer-0", 1, ("missing",))
    good, held = record("server", 1, ("a",))
    ends: queue.SimpleQueue[CheckpointWritten | CheckpointWriteFailed | CheckpointInvalid] = queue.SimpleQueue()
    disk = CheckpointThread(CheckpointStore(tmp_path, "digits"), held.get, ends.put)
    disk.start()
    disk.put(Persist(bad, replica=True))
    disk.put(Persist(good))
    first, second = ends.get(timeout=60), ends.get(timeout=60)
    disk.close()
    assert isinstance(first, CheckpointInvalid) and first.persist.record == bad and "is not in memory" in first.reason
    assert isinstance(second, CheckpointWritten) and second.persist.record == good


def test_own_saves_and_copies_take_turns_and_what_is_not_needed_any_more_is_not_written():
    own = [Persist(record("server", label, ())[0]) for label in (1, 2)]
    copies = [Persist(record(task, 1, ())[0], replica=True) for task in ("trainer-0", "trainer-1", "trainer-2")]
    saving, written = CheckpointQueue(), []
    for persist in (*copies, *own):
        saving.add(persist)
    saving.add(own[0])
    while (persist := saving.start_next(lambda each: each is not copies[1])) is not None:
        assert saving.start_next(lambda each: True) is None, "one at a time"
        written.append(persist)
        saving.on_write_ended()
    assert written == [own[0], copies[0], own[1], copies[2], own[0]]


def test_a_refused_copy_does_not_hold_up_own_saves():
    own, copy = Persist(record("server", 1, ())[0]), Persist(record("trainer-0", 1, ())[0], replica=True)
    saving = CheckpointQueue()
    saving.add(copy)
    assert saving.start_next(lambda each: True) is copy
    saving.on_write_refused(0.0, "disk full")
    saving.add(own)
    assert saving.start_next(lambda each: True) is own
    saving.on_write_ended()
    assert saving.start_next(lambda each: True) is None and saving.disk_error == "disk full"
    saving.on_timer(RETRY_S)
    assert saving.start_next(lambda each: False) is None and saving.disk_error is None, "it is not needed any more"


def test_copies_do_not_fill_the_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    made, held = record("server", 1, ("a",))
    store = CheckpointStore(tmp_path, "digits")
    monkeypatch.setattr(shutil, "disk_usage", lambda path: SimpleNamespace(total=32 << 30, free=RESERVED_BYTES))
    with pytest.raises(OSError, match="no room for a replica"):
        store.write(made, True, held.get)
    store.write(made, False, held.get)
    assert store.load().labels("server") == (1,)


def test_a_copy_does_not_overtake_an_older_own_save_of_its_task():
    """The task has moved away while the disk stood still; the older Save would remove the copy."""
    waiting = [
        Persist(record("trainer-0", 1, ())[0]),
        Persist(record("server", 1, ())[0]),
        Persist(record("server", 2, ())[0], replica=True),
    ]
    saving = CheckpointQueue()
    for persist in waiting:
        saving.add(persist)
    for persist in waiting:
        assert saving.start_next(lambda each: True) is persist
        saving.on_write_ended()


def files_of(store: CheckpointStore) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in store.folder.rglob("*") if path.is_file()}


@pytest.mark.parametrize(
    ("change", "said"),
    [
        ({"format": 5}, "has format version 5"),
        ({"format": "x", "task": 1}, "has format version 'x'"),
        ({"blobs": {}}, "format version is unknown"),
    ],
)
def test_a_checkpoint_of_an_unknown_version_is_refused_and_nothing_is_deleted(tmp_path: Path, change: dict, said: str):
    store = CheckpointStore(tmp_path, "digits")
    for label in (1, 2):
        store.write(*_write("server", label))
    path = store.folder / "saves" / "server" / "2.save"
    path.write_bytes(msgspec.msgpack.encode(msgspec.msgpack.decode(path.read_bytes()) | change))
    before = files_of(store)
    with pytest.raises(FormatError, match=f"2.save .*{said}, and this foglearn reads versions 1 to 4"):
        CheckpointStore(tmp_path, "digits").load()
    assert files_of(store) == before


def test_a_damaged_checkpoint_is_set_aside_and_the_older_one_counts(tmp_path: Path):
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
    codebook = MethodCodec(Program({"server": Machine}, ()))
    made = codebook.encode_record("server", "server", 1, 0.0, Machine(), [], [], None)
    assert msgspec.msgpack.decode(checkpoints.encode(made))["format"] == 3
    codebook.check(made)
    with pytest.raises(WireError, match="format version 5, and this foglearn reads versions 1 to 4"):
        codebook.check(replace(made, format=5))


def test_a_node_that_drops_the_version_from_its_replica_still_reads_the_next_difference():
    base, copy = (replace(record("server", label, ())[0], replica_machine=b"", format=3) for label in (1, 2))
    assert deltas.apply_delta(deltas.build_replica_message(copy, base)[0], replace(base, format=0)) == copy

"""The log of a task, on the live disk and on the simulated one."""

from __future__ import annotations

import errno
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from fog_agent.worker.checkpoint_store import CheckpointStore
from fog_common.errors import WireError
from fog_common.runtime.checkpoints.task_log import TaskLog
from fog_sim.disk import SimDisk


class Disk:
    """log: as a new process opens it."""

    def __init__(self, log: Callable[[str, str], TaskLog], fill: Callable[[], None]) -> None:
        self.log, self.fill = log, fill


def no_space(*_: Any) -> int:
    raise OSError(errno.ENOSPC, "No space left on device")


@pytest.fixture(params=["live", "simulated"])
def disk(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Disk:
    if request.param == "live":
        return Disk(
            lambda job, task: CheckpointStore(tmp_path, job).log(task),
            lambda: monkeypatch.setattr(os, "fdatasync", no_space),
        )
    simulated = SimDisk()
    return Disk(simulated.log, lambda: setattr(simulated, "full", True))


def entries(log: TaskLog) -> list[tuple[int, bytes | None]]:
    return [(number, log.read(number)) for number in log.entry_numbers()]


def test_entries_are_ordered_per_task_and_rewriting_one_drops_later_entries(disk: Disk):
    log = disk.log("uav", "agent-0")
    assert all(log.append(number, bytes([number]) * 3) for number in (0, 2, 9, 10, 11, 12))
    log.trim(9)
    assert log.append(11, b"") and log.append(13, b"new")
    assert entries(disk.log("uav", "agent-0")) == [(9, b"\t\t\t"), (10, b"\n\n\n"), (11, b""), (13, b"new")]
    assert log.read(2) is log.read(12) is None
    assert disk.log("uav", "agent-1").entry_numbers() == disk.log("other", "agent-0").entry_numbers() == []


def test_a_full_disk_refuses_an_entry_and_keeps_the_earlier_ones(disk: Disk):
    log = disk.log("uav", "agent-0")
    assert log.append(1, b"one") and log.append(2, b"two")
    disk.fill()
    assert not log.append(2, b"again") and not log.append(3, b"three")
    assert entries(disk.log("uav", "agent-0")) == [(1, b"one")]


def test_a_damaged_torn_or_misnamed_file_is_no_entry(tmp_path: Path):
    store = CheckpointStore(tmp_path, "uav")
    assert all(store.log("agent-0").append(number, b"content") for number in range(4))
    folder = store.folder / "logs" / "agent-0"
    (folder / "0.entry").write_bytes((folder / "0.entry").read_bytes().replace(b"n", b"m"))
    (folder / "1.entry").write_bytes(b"")
    (folder / "2.entry").write_bytes((folder / "3.entry").read_bytes())
    (folder / "4.entry.part").write_bytes(b"torn")
    assert entries(CheckpointStore(tmp_path, "uav").log("agent-0")) == [
        (0, None),
        (1, None),
        (2, None),
        (3, b"content"),
    ]
    assert not (folder / "4.entry.part").exists()
    with pytest.raises(WireError):
        store.log("../saves")

"""The stored assignments come back as they were written, or not at all."""

from __future__ import annotations

import errno
import os
from pathlib import Path

import pytest
from msgspec.structs import replace

from fog_agent.daemon.assignments import StoredAssignments
from fog_agent.daemon.node import assignment_files
from fog_agent.daemon.node.assignment_files import AssignmentFiles
from fog_common.compat.formats import FORMAT, FormatError
from fog_common.wire.control.retained_jobs import JobEnd
from support.agent_core import desired_job

TABLE = replace(desired_job("a"), spec={"z": {2: 1.0, 1: b"x"}, "a": 1})
ENDS = (JobEnd("b", 3.0),)


@pytest.fixture
def files(tmp_path: Path) -> AssignmentFiles:
    files = AssignmentFiles(tmp_path, "main", "pi-1")
    assert files.read() == StoredAssignments() and files.write_table("a", None) is None
    assert (files.write_table("a", TABLE), files.write_job_ends(ENDS)) == (None, None)
    return files


def test_a_stored_assignment_is_read_back_exactly(files: AssignmentFiles):
    assert repr(files.read()) == repr(StoredAssignments((TABLE,), ENDS))


@pytest.mark.parametrize(
    "damage", [lambda data: b"", lambda data: data[:-1], lambda data: data.replace(b"server", b"serves")]
)
def test_a_damaged_file_is_set_aside_and_the_others_are_read(files: AssignmentFiles, tmp_path: Path, damage):
    path = tmp_path / "assignments" / "a"
    path.write_bytes(damage(path.read_bytes()))
    assert files.read() == files.read() == StoredAssignments((), ENDS)
    assert sorted(os.listdir(path.parent)) == ["a.damaged", "jobs.ended"]


@pytest.mark.parametrize(("fleet", "node"), [("other", "pi-1"), ("main", "pi-2")])
def test_files_of_another_node_name_or_fleet_are_ignored(files: AssignmentFiles, tmp_path: Path, fleet: str, node: str):
    assert AssignmentFiles(tmp_path, fleet, node).read() == StoredAssignments()


def test_a_newer_format_is_refused_and_left_alone(
    files: AssignmentFiles, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(assignment_files, "FORMAT", FORMAT + 1)
    files.write_table("a", TABLE)
    with pytest.raises(FormatError, match=f"assignments/a has format version {FORMAT + 1}"):
        files.read()
    assert (tmp_path / "assignments" / "a").exists()


def test_a_full_disk_keeps_the_old_assignment_and_leaves_no_partial_file(
    files: AssignmentFiles, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    def full(descriptor: int) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(os, "fsync", full)
    assert files.write_table("a", desired_job("a", view=2)) == "No space left on device"
    assert files.read().tables == (TABLE,) and sorted(os.listdir(tmp_path / "assignments")) == ["a", "jobs.ended"]

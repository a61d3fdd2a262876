"""The model checker with its real child process."""

from __future__ import annotations

import os
import queue
import select
import subprocess
import sys
from pathlib import Path

import pytest

from fog_common.files.folder import FolderFileStore
from fog_common.files.store import load_file
from fog_coordinator.registry.export_queue import CheckOutcome
from fog_coordinator.shell.model_checker import ModelChecker
from fog_coordinator.state.effects import CheckModel
from support.exported import small_export, small_result


def check_request(folder: Path, content: bytes = b"junk") -> CheckModel:
    return CheckModel("m", 0, FolderFileStore.in_state_dir(folder).put(content))


def test_a_broken_file_is_named_and_the_next_one_is_exported_with_its_card(tmp_path: Path):
    outcomes = queue.SimpleQueue[CheckOutcome]()
    checker = ModelChecker(tmp_path, outcomes.put)
    for content in (small_result()[:-1], small_result()):
        checker.submit(check_request(tmp_path, content))
    broken, valid = outcomes.get(timeout=120), outcomes.get(timeout=120)
    assert (broken.verdict, "not all of it" in broken.reason) == ("broken", True)
    assert (valid.card.inputs.classes, load_file(FolderFileStore.in_state_dir(tmp_path), valid.export.whole)) == (
        ("a", "b", "c"),
        small_export().full_model_bytes,
    )


def test_without_onnx_the_checker_says_what_to_install_and_where(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    (tmp_path / "onnx.py").write_text("raise ImportError(name='onnx')")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    outcome = ModelChecker(tmp_path, print).run(check_request(tmp_path))
    assert (outcome.verdict, outcome.reason) == (
        "unknown",
        "on the coordinator, the export needs the package onnx: pip install 'foglearn[export]'",
    )


@pytest.mark.parametrize(
    ("script", "limit_s", "why"),
    [
        ("exec sleep 60", 0.1, "more than 0.1 s"),
        ("kill -9 $$", 60, "exit code -9"),
        ("echo junk", 60, "the check failed"),
        ("head -c 5000000 /dev/zero", 60, "takes 5000000 B"),
    ],
)
def test_a_misbehaving_child_process_gives_a_readable_reason(tmp_path: Path, script: str, limit_s: float, why: str):
    assert why in ModelChecker(tmp_path, print, ("sh", "-c", script), limit_s).run(check_request(tmp_path)).reason


def test_weights_that_have_changed_on_the_disk_are_not_exported(tmp_path: Path):
    check = check_request(tmp_path, small_result())
    FolderFileStore.in_state_dir(tmp_path).path(check.source.digest).write_bytes(small_result(1))
    assert "restore it from a backup" in ModelChecker(tmp_path, print).run(check).reason


def test_the_child_dies_with_its_parent(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    (tmp_path / "onnx.py").write_text("import os, time; os.write(2, b'working\\n'); time.sleep(100)")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    program = (
        "from fog_coordinator.shell.model_checker import *; "
        "ModelChecker(Path(), print).run(CheckModel('m', 0, FolderFileStore.in_state_dir(Path()).put(b'x')))"
    )
    with subprocess.Popen([sys.executable, "-c", program], cwd=tmp_path, stderr=subprocess.PIPE) as parent:
        assert parent.stderr.readline() == b"working\n"
        parent.kill()
        assert select.select([parent.stderr], [], [], 60)[0], "the pipe closes with the last process that has it"
        assert parent.stderr.read() == b""

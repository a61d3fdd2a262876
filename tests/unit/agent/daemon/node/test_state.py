"""The agent's folder knows which job of a name its files belong to."""

from __future__ import annotations

import json
from contextlib import closing
from pathlib import Path

import pytest

from fog_agent.daemon.node.state_folder import StateDir
from fog_agent.shared import hardware_probes
from fog_common.compat.formats import FormatError
from fog_common.telemetry.node_speed import NodeSpeed

FILES = ("incarnations.json", "submitted.json", "ports.json", "speed.json")


def test_job_files_are_kept_for_the_same_submission_and_deleted_for_a_new_one(tmp_path: Path):
    checkpoints = tmp_path / "jobs" / "a" / "saves"
    checkpoints.mkdir(parents=True)  # of a version that did not note the time
    for submitted_at, stay in ((1.5, True), (1.5, True), (2.5, False)):
        with closing(StateDir(tmp_path)) as state:
            state.claim_job_folder("a", submitted_at)
        assert checkpoints.exists() == stay
    with closing(StateDir(tmp_path)) as state:
        assert state.submission_times == {"a": 2.5}
        state.delete_job_files("a")
        assert state.submission_times == {}


def test_state_files_name_their_version_and_a_job_may_have_any_name(tmp_path: Path):
    (tmp_path / "incarnations.json").write_text('{"format": 7, "content": 2}')
    with closing(StateDir(tmp_path)) as state:
        assert state.read_incarnations() == {"format": 7, "content": 2}
        state.save_incarnations({"format": 8})
        state.claim_job_folder("format", 1.5)
        state.port_for("format", 8000, ())
        hardware_probes.save_speed(tmp_path, NodeSpeed(flops=1e9))
        assert (state.read_incarnations(), hardware_probes.saved_speed(tmp_path)) == (
            {"format": 8},
            NodeSpeed(flops=1e9),
        )
    assert {
        path.name: json.loads(path.read_text())["format_version"] for path in tmp_path.glob("*.json")
    } == dict.fromkeys(FILES, 3)


@pytest.mark.parametrize("name", FILES)
def test_a_state_file_of_a_newer_version_is_refused_and_left_as_it_is(tmp_path: Path, name: str):
    (tmp_path / name).write_text(newer := '{"format_version": 4, "jobs": []}')
    with (
        pytest.raises(FormatError, match=f"{name} has format version 4, and this foglearn reads versions 1 to 3"),
        closing(StateDir(tmp_path)),
    ):
        hardware_probes.save_speed(tmp_path, NodeSpeed(flops=1e9))
    assert (tmp_path / name).read_text() == newer
    (tmp_path / name).unlink()
    StateDir(tmp_path).close()  # the refusal has released the lock

"""The coordinator's machine is lost while a job runs: another one goes on, with a backup of its state folder or
without.
"""

from __future__ import annotations

import shutil
import signal
import time
from pathlib import Path

import pytest

from e2e.conftest import PATIENCE_S, Fleet
from fog_common.errors import ConfigError, Unreachable
from foglearn.client import Client
from foglearn.result import fetch_result

pytestmark = pytest.mark.slow


def _wait_until_job_is_known(client: Client, job: str) -> None:
    """Ask until the coordinator answers and knows the job."""
    end = time.monotonic() + PATIENCE_S
    while True:
        try:
            client.request("job.status", job=job)
            return
        except (Unreachable, ConfigError):
            assert time.monotonic() < end


@pytest.mark.parametrize("backup", [False, True], ids=["nothing", "backup"])
def test_a_job_goes_on_with_a_new_coordinator(fleet: Fleet, client: Client, tmp_path: Path, backup: bool):
    state, copy = tmp_path / "coordinator", tmp_path / "backup"
    job = fleet.submit(client, train={"rounds": 100_000})
    fleet.in_round(client, job, 3)
    fleet.kill("coordinator", signal.SIGTERM)  # as docs/how-to/upgrade.md says
    shutil.copytree(state, copy)
    fleet.start_coordinator()
    reached = fleet.in_round(client, job, 30)["round"]
    workers = {node: fleet.workers_of(node) for node in fleet.agents}
    fleet.kill("coordinator")
    shutil.rmtree(state)
    if backup:
        shutil.copytree(copy, state)
    fleet.start_coordinator()
    _wait_until_job_is_known(client, job)
    fleet.in_round(client, job, reached + 30)
    assert {node: fleet.workers_of(node) for node in fleet.agents} == workers
    client.request("job.stop", job=job)
    status = fleet.finished(client, job)
    assert status["round"] > reached
    assert Path(fetch_result(client, job, tmp_path / "out")["weights"]).stat().st_size > 0

"""Asynchronous rounds on real processes, whose server is killed."""

from __future__ import annotations

import os
import signal
from pathlib import Path

import pytest

from e2e.conftest import Fleet
from fog_learning.validation.job_reader import job_from
from fog_sim.replay import replay
from fog_testkit.campaigns.oracles.buffered import counting_violations
from fog_testkit.standins.integers import StandinBackend
from foglearn.client import Client
from foglearn.fleet.local_fleet import CLOUD_NODE
from foglearn.job_polling import full_status
from foglearn.result import fetch_result

pytestmark = pytest.mark.slow


def test_replaying_the_history_reproduces_the_model_after_the_server_was_killed(
    fleet: Fleet, client: Client, tmp_path: Path
):
    name = fleet.submit(client, train={"rounds": 100_000}, rounds={"mode": "async", "buffer": 2})
    fleet.in_round(client, name, 10)
    for worker in fleet.workers_of(CLOUD_NODE):
        os.kill(worker, signal.SIGKILL)
    restored = fleet.until(
        client,
        name,
        lambda status: any(task["incarnation"] > 1 and task["role"] == "server" for task in status["tasks"]),
        "restart",
    )
    fleet.in_round(client, name, restored["round"] + 30)
    client.request("job.stop", job=name)
    fleet.finished(client, name)
    status = full_status(client, name)
    job, orders = job_from(status.spec), [entry.order for entry in status.history]
    assert job.rounds is not None and list(counting_violations(job.rounds, orders)) == []
    backend = StandinBackend(job, {}, 3)
    assert Path(fetch_result(client, name, tmp_path / "out")["weights"]).read_bytes() == backend.encode(
        replay(job, backend, orders)
    )

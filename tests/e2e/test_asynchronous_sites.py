"""Asynchronous fog on real processes at two sites, whose root and one of whose heads are killed."""

from __future__ import annotations

import os
import signal
from pathlib import Path

import pytest

from e2e.conftest import Fleet
from foglearn.fleet.broker import find_mosquitto
from foglearn.job_polling import full_status
from support.broker import require_program

pytestmark = pytest.mark.slow


def test_each_training_counts_once_after_the_root_and_a_head_were_killed(tmp_path: Path):
    require_program("mosquitto", find_mosquitto())
    with Fleet(tmp_path, 4, backend="standin", sites=2, log_level="INFO") as fleet, fleet.client() as client:
        fleet.wait_for_nodes(client, 5)
        sections = {
            "rounds": {"mode": "async", "buffer": 1, "server_lr": 0.5},
            "topology": {"layers": [{"on": "member"}]},
        }
        name = fleet.submit(
            client, method={"name": "fog", "mode": "vertical", "period": 2}, train={"rounds": 100_000}, **sections
        )
        status = fleet.in_round(client, name, 10)
        for role in ("aggregator", "server"):
            old = next(task for task in status["tasks"] if task["role"] == role)
            for worker in fleet.workers_of(old["node"]):
                os.kill(worker, signal.SIGKILL)

            def is_back(status: dict, old: dict = old) -> bool:
                return any(
                    task["task"] == old["task"] and task["incarnation"] not in (0, old["incarnation"])
                    for task in status["tasks"]
                )

            restored = fleet.until(client, name, is_back, "restart")["round"]
            status = fleet.until(
                client,
                name,
                lambda status: len({slot for entry in status["history"] for slot, _, _ in entry["order"]}) == 4,
                "all slots",
                after=restored,
            )
        client.request("job.stop", job=name)
        fleet.finished(client, name)
        history = full_status(client, name).history
    trainings = [(slot, base) for entry in history for slot, _, base in entry.order]
    assert len(trainings) == len(set(trainings))
    assert any(base < entry.round - 1 for entry in history for _, _, base in entry.order), "a stale update has counted"

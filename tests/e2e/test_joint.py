"""One model over several sources, live: sources and the junction's node go and come back, and the model is that of one
process.
"""

from __future__ import annotations

import os
import signal
from pathlib import Path
from typing import Any

import pytest

from e2e.conftest import Fleet
from fog_common.wire.api.json_form import reply_to_json
from fog_testkit.campaigns.oracles.base import compare_with_one_process
from foglearn.client import Client
from foglearn.fleet.local_fleet import CLOUD_NODE
from foglearn.job_polling import full_status

SLOTS = range(3)
Status = dict[str, Any]


def submit(fleet: Fleet, client: Client, wait_s: float) -> tuple[str, dict[str, Any]]:
    """Submit a job that runs until it is stopped. Returns its name and its `method` section."""
    method = {"name": "fpl", "junction": {"before": "fc2"}, "round_steps": 3, "sources": {"wait_s": wait_s}}
    nodes = {"select": {"names": fleet.agents}}
    return fleet.submit(
        client, method=method, model={"name": "mlp", "hidden": [8, 8]}, train={"rounds": 100_000}, nodes=nodes
    ), method


def kill_workers(fleet: Fleet, node: str) -> None:
    for pid in fleet.workers_of(node):
        os.kill(pid, signal.SIGKILL)


def stop(fleet: Fleet, client: Client, job: str, method: dict[str, Any]) -> list[list[int]]:
    """Slots that are absent in each round of the ended job. Its losses and its model must be those of one process
    without these slots.
    """
    client.request("job.stop", job=job)
    fleet.finished(client, job)
    status = reply_to_json(full_status(client, job))
    assert [record["round"] for record in status["history"]] == list(range(1, status["round"] + 1))
    assert compare_with_one_process(status["history"], status["digest"], method, SLOTS) == []
    return [record["absent"] for record in status["history"]]


@pytest.mark.slow
def test_the_model_matches_one_process_when_sources_and_the_junction_leave_and_return(fleet: Fleet, client: Client):
    fleet.start_agent("spare-1")
    fleet.wait_for_nodes(client, 5)
    job, method = submit(fleet, client, wait_s=600.0)
    killed = fleet.in_round(client, job, 5)["round"]
    kill_workers(fleet, "agent-2")
    fleet.in_round(client, job, killed + 5)
    client.request("node.drain", node=CLOUD_NODE)

    def moved(status: Status) -> bool:
        return next(task for task in status["tasks"] if task["role"] == "junction")["node"] == "spare-1"

    drained = fleet.until(client, job, moved, "junction on the other node")["round"]
    fleet.in_round(client, job, drained + 5)
    absent = stop(fleet, client, job, method)
    assert not any(absent), "each round has all sources: the job ends as an undisturbed one"
    client.request("node.drain", node=CLOUD_NODE, undo=True)

    job, method = submit(fleet, client, wait_s=1.0)
    fleet.in_round(client, job, 5)
    fleet.kill("agent-2")
    away = fleet.until(
        client, job, lambda status: any(record["absent"] for record in status["history"]), "round without the source"
    )
    assert any("source-1 takes no part" in task["note"] for task in away["tasks"]), away["tasks"]
    fleet.start_agent("agent-2")
    last = away["history"][-1]["round"]
    fleet.until(
        client,
        job,
        lambda status: any(not record["absent"] for record in status["history"]),
        "round with all sources",
        after=last,
    )
    absent = stop(fleet, client, job, method)
    assert [1] in absent and [] in absent[absent.index([1]) :]


@pytest.mark.slow
def test_with_real_tensors_the_losses_are_those_of_an_undisturbed_run(tmp_path: Path):
    spec = {
        "method": {"name": "fpl", "junction": {"before": "fc2"}, "round_steps": 5, "sources": {"wait_s": 600.0}},
        "model": {"name": "mlp", "hidden": [16, 16]},
        "data": {
            "name": "digits",
            "views": {"blurred": "gaussian_blur", "mirrored": "horizontal_flip", "upside-down": "vertical_flip"},
        },
        "train": {"rounds": 60, "optimizer": "adam", "lr": 0.002, "dtype": "float64"},
        "evaluation": {"every": 20},
    }
    losses = []
    with Fleet(tmp_path, 3, broker="mosquitto") as fleet, fleet.client() as client:
        fleet.wait_for_nodes(client, 4)
        for disturbed in (False, True):
            job = fleet.submit(client, **spec)
            if disturbed:
                fleet.in_round(client, job, 20)
                kill_workers(fleet, "agent-2")
            fleet.finished(client, job)
            losses.append([record["loss"] for record in reply_to_json(full_status(client, job))["history"]])
    assert len(losses[0]) == 60
    assert losses[1] == pytest.approx(losses[0], rel=1e-9)

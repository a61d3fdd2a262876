"""A Learner with state on real processes, of which the server's may not run it."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from e2e.conftest import Fleet
from fog_testkit.campaigns import chaos
from fog_testkit.campaigns.oracles import traced_learner
from foglearn.client import Client
from foglearn.fleet.broker import find_mosquitto
from foglearn.fleet.local_fleet import CLOUD_NODE
from support.broker import require_program

pytestmark = pytest.mark.slow
ROUNDS = 100


@pytest.fixture
def fleet(tmp_path: Path) -> Iterator[Fleet]:
    require_program("mosquitto", find_mosquitto())
    with Fleet(tmp_path, 2, broker="mosquitto", start_agents=False, agent_options={"spawner": ""}) as running:
        running.start_agent(CLOUD_NODE)
        for node in running.agents:
            running.start_agent(node, allow_models=[traced_learner.__name__])
        yield running


def run(fleet: Fleet, client: Client, keys: dict[str, Any], killed: tuple[str, ...] = ()) -> dict[str, Any]:
    name = str(
        client.request("job.submit", spec={**chaos.UNEVALUATED_LEARNER_JOB, "train": {"rounds": ROUNDS}, **keys})["job"]
    )
    status = fleet.in_round(client, name, 1)
    for node in killed:
        status = fleet.in_round(client, name, status["round"] + 10)
        for worker in fleet.workers_of(node)[:1]:  # the others are its children
            os.kill(worker, signal.SIGKILL)
        status = fleet.until(
            client,
            name,
            lambda status: any(t["incarnation"] > 1 for t in status["tasks"] if t["node"] == node),  # noqa: B023
            "restart",
        )
    status = fleet.finished(client, name)
    assert [task["node"] for task in status["tasks"] if task["role"] == "server"] == [CLOUD_NODE]
    return status


@pytest.mark.parametrize(
    "keys",
    [{}, chaos.SPARSE_COMPRESSION, {"method": {"name": "fog", "mode": "vertical"}}],
    ids=["star", "compressed", "tree"],
)
def test_killed_workers_of_a_trainer_and_of_the_server_change_no_bit(fleet: Fleet, keys: dict[str, Any]):
    with fleet.client() as client:
        fleet.wait_for_nodes(client, 3)
        undisturbed, disturbed = run(fleet, client, keys), run(fleet, client, keys, ("agent-1", CLOUD_NODE))
    assert disturbed["digest"] == undisturbed["digest"]
    assert disturbed["history"][-1]["train_slot0"] == undisturbed["history"][-1]["train_slot0"], (
        "it is a digest of the slot's whole state"
    )

"""Real agents that declare links: the tree forms anew while the job chooses its steps and values its nodes."""

import signal

import pytest

from e2e.conftest import Fleet
from foglearn.fleet.broker import find_mosquitto
from support.broker import require_program

NEAR = {"latency_s": 0.001, "bytes_per_s": 1e8}


@pytest.mark.slow
def test_a_new_link_gives_a_running_job_a_new_tree(tmp_path):
    require_program("mosquitto", find_mosquitto())
    with Fleet(tmp_path, 3, broker="mosquitto") as fleet, fleet.client() as client:
        fleet.wait_for_nodes(client, 4)
        placement = {"objective": "bytes", "hold_s": 2, "roles": {"server": {"tier": ["cloud"]}}}
        method = {"name": "fog", "local_steps": "auto"}
        job = fleet.submit(
            client,
            method=method,
            train={"rounds": 100_000},
            topology="auto",
            placement=placement,
            contributions="shapley",
        )
        assert fleet.whole_round(client, job, 3)["slots"] == 3
        fleet.kill("agent-1", signal.SIGKILL)
        fleet.start_agent("agent-1", links={"agent-2": NEAR, "agent-3": NEAR})
        fleet.until(client, job, lambda status: any(task["role"] == "aggregator" for task in status["tasks"]), "head")
        assert fleet.whole_round(client, job, 1)["slots"] == 3
        assert any("over direct links" in line for line in client.request("topology", job=job)["explanation"])
        status = fleet.cancel(client, job)
    assert len({record["local_steps"] for record in status["history"]}) > 1
    assert all(
        0 < each["pooled_rounds"] < each["rounds"] and each["gain"] > 0 for each in status["contributions"]["nodes"]
    )

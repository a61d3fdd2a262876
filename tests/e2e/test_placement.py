"""A real fleet measures that its cloud node is slow, and plans around it.

The simulator compares the step times, in integration/coordinator/placement/test_slow_node.py.
"""

from __future__ import annotations

import time
from pathlib import Path
from typing import Any

import pytest

from foglearn.client import Client
from foglearn.fleet.broker import find_mosquitto
from foglearn.fleet.local_fleet import CLOUD_NODE, LocalFleet
from support.broker import require_program

MODEL: dict[str, Any] = {"name": "cnn", "channels": [16, 64]}
"""Enough work after the first block that compute time outweighs timing noise."""


class SlowCloudFleet(LocalFleet):
    """Its cloud node may compute a quarter of the time."""

    def start_agent(self, node: str) -> None:
        self._agent_options = {"duty": 0.25} if node == CLOUD_NODE else {}
        super().start_agent(node)


def train_and_get_plan(
    client: Client, name: str, method: dict[str, Any], placement: dict[str, Any] | None
) -> dict[str, Any]:
    spec = {
        "name": name,
        "model": MODEL,
        "data": {"name": "digits"},
        "train": {"rounds": 4, "batch_size": 64, "lr": 0.05},
    }
    client.request(
        "job.submit",
        spec={
            **spec,
            "method": {"name": "fcddt", "round_steps": 10, **method},
            "placement": placement,
            "evaluation": {"where": "none"},
        },
    )
    end = time.monotonic() + 90
    while (status := client.request("job.status", job=name))["state"] not in {"finished", "failed"}:
        assert time.monotonic() < end, (status["line"], status["problems"])
    assert status["state"] == "finished", status["why"]
    return dict(status["plan"])


@pytest.mark.slow
def test_the_chosen_plan_avoids_a_cloud_node_that_was_measured_as_slow(tmp_path: Path):
    require_program("mosquitto", find_mosquitto())
    with SlowCloudFleet(tmp_path, 3, broker="mosquitto") as fleet, fleet.client() as client:
        fleet.wait_for_nodes(client, 4)
        naive = train_and_get_plan(client, "naive", {"cut": 1}, None)
        speeds = {
            node["node"]: client.request("node.show", node=node["node"])["profile"]
            for node in client.request("node.list")["nodes"]
        }
        assert all(
            profile["flops"] and profile["op_s"] and profile["bandwidth_bytes_s"] for profile in speeds.values()
        ), "everything is measured now"
        chosen = train_and_get_plan(client, "chosen", {"cut": "auto"}, {"objective": "latency"})
    assert naive["predicted"]["places"] == {"trunk": CLOUD_NODE}
    assert chosen["predicted"]["places"]["trunk"] != CLOUD_NODE
    assert chosen["predicted"]["guessed"] == []

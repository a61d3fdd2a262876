"""A large fleet that reconnects all at once."""

from __future__ import annotations

from collections import Counter
from pathlib import Path

import pytest

from fog_common.errors import Unreachable
from foglearn.client import Client
from foglearn.fleet.broker import find_mosquitto
from foglearn.fleet.local_fleet import LocalFleet
from support.agent_swarm import AgentSwarm
from support.broker import require_program

SIZE = 200
TIMEOUT_S = 180.0
"""Reached only when a test fails. Measured: 25 s for both gatherings at a load of 10 on two cores."""


def online(client: Client) -> int:
    try:
        return sum(node["state"] == "online" for node in client.request("node.list")["nodes"])
    except Unreachable:  # it comes back as they do
        return 0


@pytest.mark.slow
def test_two_hundred_agents_reconnect_at_staggered_times_after_a_broker_restart(tmp_path: Path):
    require_program("mosquitto", find_mosquitto())
    with (
        LocalFleet(tmp_path, 0, broker="mosquitto", backend="standin", start_agents=False) as fleet,
        fleet.client(timeout_s=2.0) as client,
        AgentSwarm(fleet.broker_config, fleet.fleet, SIZE) as crowd,
    ):
        crowd.run(lambda: online(client) == SIZE, TIMEOUT_S)
        for member in crowd.members:
            member.announced_at.clear()
        fleet.restart_broker()
        crowd.run(lambda: all(member.announced_at for member in crowd.members) and online(client) == SIZE, TIMEOUT_S)
        known = {node["node"] for node in client.request("node.list")["nodes"]}
    assert known == {member.node for member in crowd.members}
    first = [member.announced_at[0] for member in crowd.members]
    busiest = max(Counter(int(at / 0.25) for at in first).values())
    assert busiest < SIZE / 3, f"{busiest} of {SIZE} announced within a quarter of a second"
    assert max(first) - min(first) > 1.0

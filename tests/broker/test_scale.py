"""More nodes than the usual queues of a broker and of a bus hold messages."""

from __future__ import annotations

import pytest
from bench.scale.live import live_fleet

from foglearn.fleet.broker import find_mosquitto
from support.broker import require_program


@pytest.mark.parametrize("nodes", [20, pytest.param(2500, marks=pytest.mark.slow)])
@pytest.mark.slow
def test_a_swarm_starts_a_job_and_outlives_the_coordinator(nodes: int):
    require_program("mosquitto", find_mosquitto())
    with live_fleet(nodes) as live:
        live.seconds_until(live.all_online)
        live.start_job("fedavg")
        live.fogctl_s("node", "list")
        live.restart()
        assert all(agent.training for agent in live.swarm.agents)
        assert "dropped" not in live.fleet.log("broker")

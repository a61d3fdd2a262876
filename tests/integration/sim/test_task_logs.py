"""Task logs on the disks of a simulated fleet, tested with a MARL team's replay buffers."""

from __future__ import annotations

from typing import Any

import pytest

from fog_sim.costs import torch_backend
from fog_sim.faults import Fault, Schedule
from fog_sim.links import PRESETS
from fog_sim.world import Simulation

SPEC = {
    "name": "team",
    "method": {
        "name": "marl",
        "mix": "team",
        "agents": 2,
        "environment": {"name": "uav", "steps": 2},
        "updates": 1,
        "rated_episodes": 1,
    },
    "model": {"name": "mlp", "hidden": [4]},
    "train": {"rounds": 6, "batch_size": 4},
}


@pytest.mark.parametrize(("kind", "stays"), [("kill_worker", True), ("power_loss", True), ("lose_disk", False)])
def test_a_task_log_survives_restarts_and_is_lost_only_with_its_disk_or_its_job(kind: Any, stays: bool):
    world = Simulation(2, PRESETS["lan"], torch_backend)
    world.submit(SPEC)
    node = world.nodes["node-1"]
    world.kernel.run(60.0, lambda: 3 in node.disk.log("team", "agent-0").entry_numbers())
    first = node.disk.log("team", "agent-0").read(1)
    world.inject(Schedule([Fault(0.0, kind, "node-1", 1.0)]))
    assert world.run("team", 600.0)["state"] == "finished" and node.disk.incarnations["team"] > 1
    log = node.disk.log("team", "agent-0")
    assert first and log.read(1) == (first if stays else None) and log.entry_numbers()[-1] == 6
    assert not world.coordinator.request(
        "job.rm", job="team", discard=world.status("team")["own_models"][0]["digest"]
    ).error
    world.kernel.run(world.kernel.now + 60.0)
    assert not node.disk.logs

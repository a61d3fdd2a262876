"""gossip: the bytes that gradient tracking costs in a simulated fleet."""

from __future__ import annotations

import pytest

from fog_sim.costs import torch_backend
from fog_sim.links import Fleet, LinkModel
from fog_sim.shape import Group, nodes_of_groups
from fog_sim.world import Simulation


@pytest.mark.slow
def test_gradient_tracking_doubles_the_bytes_of_an_exchange():
    def simulated(tracking: bool) -> tuple[float, dict[str, int]]:
        world = Simulation(
            nodes_of_groups([Group("thing", 1, 4)]),
            Fleet(link=LinkModel(up_bytes_s=1e6, down_bytes_s=1e6, latency_s=0.01)),
            torch_backend,
            seed=2,
        )
        spec = {
            "name": "tracking",
            "method": {
                "name": "gossip",
                "local_steps": 10,
                "tracking": tracking,
                "consensus": {"graph": "full", "turns": 1},
            },
            "model": {"name": "mlp", "hidden": [64]},
            "data": {"name": "digits", "partition": {"kind": "shards", "shards_per_node": 3}},
            "train": {"rounds": 30, "lr": 0.1},
            "nodes": {"select": {"tier": ["thing"]}},
            "evaluation": {"every": 10},
        }
        name = world.submit(spec)
        status = world.run(name, 3000.0)
        assert status["state"] == "finished", status["line"]
        return status["history"][-1]["accuracy"], status["bytes"]

    plain, once = simulated(False)
    corrected, twice = simulated(True)
    assert twice["d2d"] / once["d2d"] == pytest.approx(2.0, rel=0.15)
    assert corrected > plain - 0.02

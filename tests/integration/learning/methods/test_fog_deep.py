"""fog: the bytes that layer-wise periods save in a simulated fleet."""

from __future__ import annotations

from typing import Any

import pytest

from fog_sim.costs import torch_backend
from fog_sim.links import Fleet, LinkModel
from fog_sim.shape import Group, nodes_of_groups
from fog_sim.world import Simulation


def simulated(**method: Any) -> tuple[float, dict[str, int], bytes]:
    """(accuracy, bytes by plane, the model) of 12 rounds on digits: 6 things at 2 sites, an edge node each, the cloud."""
    shape = nodes_of_groups([Group("thing", 2, 3), Group("edge", 2)])
    world = Simulation(
        shape, Fleet(link=LinkModel(up_bytes_s=1e5, down_bytes_s=1e5, latency_s=0.1)), torch_backend, seed=2
    )
    spec = {
        "name": "deep",
        "method": {"name": "fog", "mode": "vertical", "local_steps": 20, **method},
        "model": {"name": "mlp", "hidden": [64]},
        "data": {"name": "digits", "partition": {"kind": "dirichlet", "alpha": 0.5}},
        "train": {"rounds": 12, "lr": 0.1},
        "nodes": {"select": {"tier": ["thing"]}},
        "evaluation": {"every": 4},
        "seed": 7,
    }
    name = world.submit(spec)
    status = world.run(name, 3000.0)
    assert status["state"] == "finished", status["line"]
    return status["history"][-1]["accuracy"], status["bytes"], world.coordinator.results[name]


@pytest.mark.slow
def test_averaging_a_large_block_every_fourth_round_saves_the_expected_bytes():
    """fc1 has 4160 of 4810 parameters: per 4 rounds 1 + 3·650/4810 models instead of 4, which is 35 %, and some for the
    protocol.
    """
    ordinary, bytes_, model = simulated()
    same, _, model_of_one = simulated(deep=["fc1"], deep_every=1)
    assert (same, model_of_one) == (ordinary, model)
    seldom, fewer, _ = simulated(deep=["fc1"], deep_every=4)
    share = (1 + 3 * 650 / 4810) / 4
    assert fewer["ideal"] / bytes_["ideal"] == pytest.approx(share, rel=0.03)
    assert fewer["d2d"] < 0.5 * bytes_["d2d"]
    assert fewer["up"] < 0.5 * bytes_["up"]
    assert seldom > ordinary - 0.03

"""A user's Strategy makes the shared model of every method that averages in a star."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from fog_learning.core.arrays import Arrays
from fog_sim.costs import torch_backend
from fog_sim.faults import Fault, Schedule
from fog_sim.world import Simulation
from fog_testkit.campaigns import chaos

pytestmark = pytest.mark.slow

SHRINK = """
import foglearn

class Shrink(foglearn.Strategy):
    def aggregate(self, weights, updates, state):
        state["calls"] = state.get("calls", 0.0) + 1.0
        return {name: mean / (1 + state["calls"]) for name, mean in updates.mean().items()}
"""
PERSONALISED = {"evaluation": {"where": "federated"}}
KEYS: dict[str, dict[str, Any]] = {
    "ditto": PERSONALISED,
    "fedper": PERSONALISED,
    "per_fedavg": PERSONALISED,
    "network_aware": {
        "method": {"name": "network_aware", "local_steps": 1, "movement": "none"},
        "data": {"arrive": {"intervals": 4}},
    },
}


def result(name: str, rounds: int, kill_in: int = 0, **more: Any) -> Arrays:
    job = {
        "name": "shrunk",
        "method": {"name": name, "local_steps": 1},
        "model": {"name": "mlp", "hidden": [4]},
        **KEYS[name],
        **more,
    }
    world, faults = (
        Simulation(3, chaos.SLOW, torch_backend, seed=1),
        [Fault(0.0, "kill_worker", "cloud-1", 1.0)] if kill_in else [],
    )
    submitted = world.submit(
        {**job, "train": {"rounds": rounds, "dtype": "float64"}, "stragglers": {"quorum": 1.0, "deadline_s": None}}
    )

    def look() -> None:
        if faults and world.status(submitted)["round"] >= kill_in:
            world.inject(Schedule([faults.pop()]))

    status = world.run(submitted, 2000.0, look)
    assert (status["state"], faults) == ("finished", []), status["line"]
    return Arrays.decode(world.coordinator.results[submitted])


@pytest.mark.parametrize("name", KEYS)
def test_the_strategy_makes_the_shared_model_and_its_state_outlives_the_server(name, tmp_path):
    (tmp_path / "shrink.py").write_text(SHRINK)
    strategy = {"import": "shrink:Shrink", "project": str(tmp_path)}
    mean, shrunk = result(name, 1), result(name, 1, strategy=strategy)
    assert mean.keys() == shrunk.keys() and all(np.allclose(shrunk[key], mean[key] / 2, rtol=1e-12) for key in mean)
    assert result(name, 4, kill_in=2, strategy=strategy).encode() == result(name, 4, strategy=strategy).encode()

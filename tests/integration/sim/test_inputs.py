"""In the simulator a job's inputs are scaled as on a live fleet: by what its coordinator has fixed."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest
import torch

from fog_learning.core.torch_weights import decode
from fog_sim.costs import torch_backend
from fog_sim.faults import Fault, Schedule
from fog_sim.links import fleet
from fog_sim.world import Simulation

JOB = {
    "name": "far",
    "method": {"name": "fedavg", "local_steps": 10},
    "model": {"name": "mlp", "hidden": [8], "input_shape": [2], "classes": 2},
    "data": {"name": "far"},
    "train": {"rounds": 4, "lr": 0.3},
}


def test_a_simulated_job_has_one_scale_also_after_a_worker_and_the_coordinator_were_restarted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    x = np.random.default_rng(0).normal([1e8, -3.0], [2.0, 0.01], (300, 2))
    y = (x[:, 0] > 1e8).astype(int)
    (tmp_path / "far").mkdir()
    np.savez(tmp_path / "far" / "all.npz", x_train=x, y_train=y, x_test=x, y_test=y)
    monkeypatch.setenv("FOGLEARN_DATA", str(tmp_path))
    world = Simulation(3, fleet("wifi"), torch_backend, seed=0)
    name = world.submit(JOB)
    world.inject(Schedule([Fault(4.0, "kill_worker", "node-1", 0.0), Fault(5.0, "kill_coordinator", "", 1.0)]))
    status = world.run(name, 3600.0)
    assert status["state"] == "finished" and status["metrics"]["accuracy"] > 0.95
    assert world.coordinator.core is not None
    inputs = world.coordinator.core.job_table[name].job.inputs
    assert inputs is not None
    assert (abs(inputs.shift - x.mean(0)) < x.std(0) / 10).all() and inputs.divide == pytest.approx(x.std(0), rel=0.1)
    weights = decode(world.coordinator.results[name])
    scaled = torch.from_numpy((x - inputs.shift) / inputs.divide).float()
    hidden = torch.relu(scaled @ weights["fc1.linear.weight"].T + weights["fc1.linear.bias"])
    scores = hidden @ weights["head.linear.weight"].T + weights["head.linear.bias"]
    assert float((scores.argmax(1).numpy() == y).mean()) == pytest.approx(status["metrics"]["accuracy"])

"""A plug-in method that was written for an earlier release still runs."""

from __future__ import annotations

from pathlib import Path

import pytest

from fog_sim.costs import torch_backend
from fog_sim.faults import Fault, Schedule
from fog_sim.links import PRESETS
from fog_sim.world import Simulation
from support.extension import allow_method, install_method

PLUGIN = Path(__file__).parent / "plugin" / "darts_with_old_names.py"
ROUNDS = 60
JOB = {
    "name": "pi",
    "method": {"name": "darts", "rounds": ROUNDS, "darts": 200},
    "model": {"name": "mlp", "hidden": [4], "input_shape": [1], "classes": 2},
    "nodes": {"select": {"tier": [], "names": ["node-1", "node-2", "node-3"]}},
}


@pytest.mark.filterwarnings("ignore::FutureWarning")
def test_a_method_with_old_names_and_import_paths_finishes_after_a_power_loss(tmp_path, monkeypatch):
    install_method(tmp_path, monkeypatch, "darts", PLUGIN, "DARTS")
    with allow_method("darts"):
        simulation = Simulation(5, PRESETS["lan"], torch_backend, seed=5)
        simulation.submit(JOB)
        simulation.inject(Schedule([Fault(0.3, "power_loss", "cloud-1", 60.0)]))
        status = simulation.run("pi", 600.0)
    assert status["state"] == "finished", status["line"]
    assert [record["round"] for record in status["history"]] == list(range(1, ROUNDS + 1))
    assert status["metrics"]["pi_error"] < 0.05

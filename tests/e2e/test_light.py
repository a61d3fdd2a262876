"""Light workers on a live fleet: a cloud node on which torch cannot be imported, an agent's warm spawner, an evaluating
root that moves.
"""

from __future__ import annotations

import json
import os
import re
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import psutil
import pytest

from fog_sim.costs import torch_backend
from fog_sim.links import PRESETS
from fog_sim.world import Simulation
from fogctl.app import run
from foglearn.client import Client
from foglearn.fleet.local_fleet import CLOUD_NODE, LocalFleet

JOB: dict[str, Any] = {
    "name": "light",
    "method": {"name": "fedavg", "local_steps": 2, "server_optimizer": "adam", "server_lr": 0.01},
    "model": {"name": "mlp", "hidden": [8]},
    "data": {"name": "digits"},
    "train": {"rounds": 3},
    "evaluation": {"by": "data_node"},
}
CUSTOM_MODEL = "support.odd_modules:BatchNormed"
TESTS = str(Path(__file__).parents[1])


def wait_for(condition: Callable[[], Any]) -> Any:
    end = time.monotonic() + 120.0
    while not (value := condition()):
        assert time.monotonic() < end
        time.sleep(0.1)
    return value


def status_after(client: Client, job: str, rounds: float = 1e9) -> dict[str, Any]:
    """The status once the job has finished, or closed so many rounds."""
    status = wait_for(
        lambda: (
            (now := client.request("job.status", job=job))
            and (now["state"] in ("finished", "failed") or now["round"] >= rounds)
            and now
        )
    )
    assert status["state"] != "failed", status["why"]
    return status


def test_a_server_without_torch_and_a_warm_spawned_trainer_match_the_simulation(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    custom, first = {**JOB, "name": "own", "model": {"import": CUSTOM_MODEL}}, str(tmp_path / "first.safetensors")
    (tmp_path / "own.yaml").write_text(json.dumps(custom))
    assert run(["architectures", "init", str(tmp_path / "own.yaml"), first, "--allow-model", CUSTOM_MODEL]) == 0
    (tmp_path / "sitecustomize.py").write_text("import sys\nsys.modules['torch'] = None\n")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    with (
        LocalFleet(tmp_path / "fleet", 1, start_agents=False, agent_options={"weights": {"first": first}}) as fleet,
        fleet.client() as client,
    ):
        fleet.start_agent(CLOUD_NODE)
        monkeypatch.setenv("PYTHONPATH", TESTS)
        fleet.start_agent("agent-1", spawner="", warm_spawner=True, allow_models=[CUSTOM_MODEL], log_level="INFO")
        fleet.wait_for_nodes(client, 2)
        spawner = psutil.Process(int(wait_for(lambda: re.search(r"spawner ready pid=(\d+)", fleet.log("agent-1")))[1]))
        for simulated, live in (
            (JOB, JOB),
            (custom, {**custom, "model": {"import": CUSTOM_MODEL, "weights": "first"}}),
        ):
            job = client.request("job.submit", spec=live)["job"]
            world = Simulation(1, PRESETS["lan"], lambda *job: torch_backend(*job, allow_models=(CUSTOM_MODEL,)))
            expected, status = world.run(world.submit({**simulated, "evaluation": {}}), 60.0), status_after(client, job)
            assert (status["digest"], status["history"][-1]["accuracy"]) == (
                expected["digest"],
                expected["history"][-1]["accuracy"],
            )
            assert {task["task"]: task["node"] for task in status["tasks"]}["server"] == CLOUD_NODE
        wait_for(lambda: spawner.cpu_times().children_user > 0)
        fleet.kill("agent-1")
        wait_for(lambda: not os.path.exists(f"/proc/{spawner.pid}/exe"))


@pytest.mark.slow
def test_a_root_that_evaluates_moves_to_a_light_worker_which_then_loads_torch(tmp_path: Path):
    def has_torch(pid: int) -> bool:
        return "libtorch" in Path(f"/proc/{pid}/maps").read_text()

    with LocalFleet(tmp_path, 2) as fleet, fleet.client() as client:
        fleet.start_agent("fog-1", tier="fog")
        fleet.wait_for_nodes(client, 4)
        tree = {
            "method": {"name": "fog", "mode": "vertical"},
            "topology": {"layers": [{"on": "fog"}]},
            "train": {"rounds": 10_000},
            "evaluation": {},
        }
        job = client.request("job.submit", spec={**JOB, **tree})["job"]
        status_after(client, job, 2)
        (worker,) = fleet.workers_of("fog-1")
        assert not has_torch(worker)
        client.request("node.drain", node=CLOUD_NODE)
        wait_for(lambda: has_torch(worker))
        assert status_after(client, job, status_after(client, job, 0)["round"] + 20)["history"][-1]["accuracy"] > 0.1
        assert fleet.workers_of("fog-1") == [worker]

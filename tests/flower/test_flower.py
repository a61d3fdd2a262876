"""Flower clients as Learners, with the real flwr in the environment that $FOGLEARN_PYTHON names (`make test-flower`)."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
from pathlib import Path

import numpy as np
import pytest

from e2e.conftest import Fleet
from fog_learning.job.sections import job_spec
from fog_learning.training.backends.learner import LearnerBackend
from fog_learning.validation.job_reader import job_from, load_job
from fog_sim.costs import torch_backend
from fog_sim.links import PRESETS
from fog_sim.local import run_local
from fog_sim.world import Simulation

HERE = Path(__file__).parent
EXAMPLE, LEGACY = HERE.parents[1] / "examples" / "flower", HERE / "legacy"
pytestmark = pytest.mark.skipif(not os.environ.get("FOGLEARN_PYTHON"), reason="make test-flower installs Flower")


def run_with_flower(folder, rounds, out):
    command = [os.environ["FOGLEARN_PYTHON"], HERE / "reference.py", folder, "3", str(rounds), out / "flower.npz"]
    subprocess.run(command, check=True, env={**os.environ, "FLWR_TELEMETRY_ENABLED": "0"}, timeout=300)
    return dict(np.load(out / "flower.npz"))


def legacy_job(client="client:app", project=LEGACY, method="fedavg", **learner):
    section = {"flower": client, "project": str(project), **learner}
    where = "federated" if method == "fedavg" else "central"
    return job_from(
        {
            "name": "old",
            "method": {"name": method},
            "learner": section,
            "train": {"rounds": 4},
            "evaluation": {"where": where},
        }
    )


def largest_difference(weights, expected):
    assert weights.keys() == expected.keys() - {"metric"}
    return max(float(abs(weights[name] - expected[name]).max()) for name in weights)


def test_the_example_ends_with_the_weights_of_flowers_own_fedavg(tmp_path, record_property):
    run, expected = run_local(load_job(EXAMPLE / "job.yaml")), run_with_flower(EXAMPLE, 10, tmp_path)
    record_property("difference", difference := largest_difference(run.weights, expected))
    assert difference <= 1e-6
    assert run.numbers["acc"] == pytest.approx(expected["metric"]) and run.numbers["acc"] > 0.8


@pytest.mark.parametrize("client", ["client:app", "client:client_fn"])
def test_a_numpy_client_gets_config_and_state_and_is_weighted_by_each_rounds_examples(tmp_path, client):
    run = run_local(legacy_job(client), 3)
    assert largest_difference(run.weights, run_with_flower(LEGACY, 4, tmp_path)) <= 1e-6
    assert (run.numbers["calls"], run.numbers["rated_loss"], run.numbers["train_error"]) == (4, 0.25, 0.5)
    assert run.numbers["client_examples"] == 5


def test_the_noise_of_local_dp_does_not_follow_from_the_jobs_seed():
    first, second = (run_local(legacy_job("client:noisy_app"), 1).weights["11"] for _ in range(2))
    assert abs(first - second).mean() > 1


def test_a_bare_class_runs_under_gossip_with_the_jobs_config():
    run = run_local(legacy_job("client:Client", method="gossip", config={"step": 1.0}), 2)
    np.testing.assert_allclose(run.weights["11"], np.full(12, np.sin(12)), atol=1e-6)


def test_a_client_without_a_server_app_gets_advice_on_naming_its_initial_weights(tmp_path):
    shutil.copytree(EXAMPLE / "blobs_app", tmp_path / "blobs_app")
    keys = {"client": "blobs_app.client_app:app", "project": tmp_path, "config": {"lr": 0.1}}
    (problem,) = LearnerBackend(legacy_job(**keys), {"trainer-0": 0}, 1, project=tmp_path).preflight()
    assert "initial:" in problem
    job = legacy_job(**keys, arguments={"initial": "os:getcwd"})
    (problem,) = LearnerBackend(job, {"trainer-0": 0}, 1, project=tmp_path).preflight()
    assert "a module in the project folder" in problem
    job = legacy_job(**keys, arguments={"initial": "blobs_app.task:first_weights"})
    (problem,) = LearnerBackend(job, {"trainer-0": 0}, 1, project=tmp_path).preflight()
    assert "KeyError: 'local-steps' (client_app.py:" in problem
    job = legacy_job(**keys, arguments={"initial": "blobs_app.task:first_weights", "run_config": {"local-steps": 1}})
    assert LearnerBackend(job, {"trainer-0": 0}, 1, project=tmp_path).preflight() == []


def test_context_state_outlives_a_killed_worker_on_a_live_fleet(tmp_path):
    from foglearn.submission import submit

    spec = job_spec(load_job(EXAMPLE / "job.yaml")) | {"train": {"rounds": 300}}
    spec["learner"]["config"] = {"lr": 0.001}  # far from converged at the end, so that a lost velocity would show
    world = Simulation(3, PRESETS["lan"], torch_backend)
    expected = world.run(world.submit(spec), 86_400.0)
    with Fleet(tmp_path, 3) as fleet, fleet.client(60.0) as client:
        fleet.wait_for_nodes(client, 4)
        job = submit(client, spec).job
        assert fleet.until(client, job, lambda status: status["round"] >= 3, "third round", 300.0)["state"] == "running"
        os.kill(fleet.workers_of("agent-2")[0], signal.SIGKILL)
        status = fleet.until(client, job, lambda status: status["state"] == "finished", "finished", 300.0)
    assert status["digest"] == expected["digest"]

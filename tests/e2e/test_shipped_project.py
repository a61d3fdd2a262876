"""A project folder and base weights reach nodes that have neither, as docs/how-to/registry.md says."""

from __future__ import annotations

import signal
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from e2e.conftest import Fleet
from fog_common.files.store import stored_file
from fog_common.wire.api.requests import PushWeights, SubmitJob
from fog_learning.core.arrays import Arrays
from fogctl.jobfile import read_job_spec
from foglearn.files import upload
from foglearn.projects import ship_projects
from support.projects import write_project


def test_only_signed_code_runs_and_each_node_fetches_a_base_once(tmp_path: Path):
    def submit(spec: dict[str, Any]) -> str:
        return client.ask(SubmitJob(spec)).job

    def problem(spec: dict[str, Any]) -> str:
        (text,) = fleet.until(client, submit(spec), lambda status: status["state"] == "failed", "failed")["problems"]
        assert text.startswith("agent-1") and not (tmp_path / "ran").exists()
        return str(text)

    file = write_project(tmp_path / "project", {"parts/__init__.py": f"open({str(tmp_path / 'ran')!r}, 'w').close()"})
    spec, base = read_job_spec(file), bytes(Arrays({"goal": np.array([16.0], "f4")}).encode())
    with Fleet(tmp_path / "fleet", 1, log_level="INFO", start_agents=False) as fleet, fleet.client(60.0) as client:
        fleet.start_agent("cloud-1", policy={"modules": {}})  # the server does not evaluate
        fleet.start_agent("agent-1")
        fleet.wait_for_nodes(client, 2, 300.0)
        signed, unsigned = ship_projects(client, spec), ship_projects(client, spec, unsigned=True)
        other = ship_projects(client, read_job_spec(write_project(tmp_path / "other", {"goal.json": "1.0"})))[
            "learner"
        ]["shipped"]
        assert "was not shipped" in problem(spec)
        assert "is unsigned" in problem(unsigned)
        altered = {**signed["learner"]["shipped"], "signature": other["signature"]}
        assert "does not match its signature" in problem(
            {**signed, "learner": {**signed["learner"], "shipped": altered}}
        )

        assert client.ask(PushWeights("base", upload(client, base))).model == "base:1"
        based = ship_projects(
            client, read_job_spec(file, overrides=["learner.weights=base:1", "learner.arguments.base=base"])
        )
        assert [fleet.finished(client, submit(each))["metrics"]["error"] for each in (based, signed, based)] == [
            2.0,
            1.0,
            2.0,
        ]
    for digest in (stored_file(base).digest, signed["learner"]["shipped"]["file"]["digest"]):
        assert [fleet.log(node).count(f"file fetched digest={digest[:12]}") for node in ("agent-1", "cloud-1")] == [
            1,
            0,
        ]


@pytest.mark.slow
@pytest.mark.parametrize("end", [signal.SIGKILL, signal.SIGTERM], ids=["killed", "drained"])
def test_a_server_that_evaluates_gets_the_project_after_it_moves_in_a_sealed_fleet(tmp_path: Path, end: signal.Signals):
    def server(status: dict[str, Any]) -> str:
        return next(str(task["node"]) for task in status["tasks"] if task["task"] == "server")

    spec = read_job_spec(
        write_project(tmp_path / "project"), overrides=["evaluation.where=central", "train.rounds=100000"]
    )
    with Fleet(tmp_path / "fleet", 1, sealed=True) as fleet, fleet.client(60.0) as client:
        fleet.start_agent("cloud-2", tier="cloud", site="cloud")
        fleet.wait_for_nodes(client, 3, 300.0)
        job = client.ask(SubmitJob(ship_projects(client, spec))).job
        fleet.kill(first := server(fleet.in_round(client, job, 3)), end, 60.0)
        moved = fleet.until(client, job, lambda status: server(status) != first, "move")
        status = fleet.until(client, job, lambda status: status["history"], "later round", after=moved["round"] + 2)
        assert server(status).startswith("cloud") and status["history"][-1]["error"] is not None

"""A frozen base on a live fleet whose server has no torch."""

from __future__ import annotations

import json
import time
from pathlib import Path

import pytest

from fog_common.wire.api.requests import ReadJob
from fog_common.wire.api.states import FAILED, FINISHED
from fog_learning.core.arrays import Arrays
from fogctl.app import run
from foglearn.fleet.local_fleet import CLOUD_NODE, LocalFleet
from foglearn.result import fetch_result

MODULE = "support.frozen_modules:Tuned"
JOB = {
    "name": "tuned",
    "method": {"name": "fedavg"},
    "data": {"name": "digits"},
    "train": {"rounds": 3},
    "evaluation": {"where": "none"},
}


@pytest.mark.slow
def test_a_server_without_torch_adds_the_frozen_base_from_its_file_to_the_result(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    first = tmp_path / "first.safetensors"
    (tmp_path / "job.yaml").write_text(json.dumps({**JOB, "model": {"import": MODULE}}))
    assert run(["architectures", "init", str(tmp_path / "job.yaml"), str(first), "--allow-model", MODULE]) == 0
    (tmp_path / "sitecustomize.py").write_text("import sys\nsys.modules['torch'] = None\n")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    with (
        LocalFleet(
            tmp_path / "fleet", 1, start_agents=False, agent_options={"weights": {"first": str(first)}}
        ) as fleet,
        fleet.client(60) as client,
    ):
        fleet.start_agent(CLOUD_NODE)
        monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[1]))
        fleet.start_agent("agent-1", spawner="", allow_models=[MODULE])
        fleet.wait_for_nodes(client, 2)
        job, until = (
            client.request("job.submit", spec={**JOB, "model": {"import": MODULE, "weights": "first"}})["job"],
            time.monotonic() + 180,
        )
        while (status := client.ask(ReadJob(job))).state != FINISHED or not status.byte_parts.saved:
            assert time.monotonic() < until and status.state != FAILED, status.why or status.line
            time.sleep(0.1)
        assert {task.task: task.node for task in status.tasks}["server"] == CLOUD_NODE
        result = Arrays.decode(Path(fetch_result(client, job, tmp_path)["weights"]).read_bytes())
    before = Arrays.decode(first.read_bytes())
    assert result.keys() == before.keys()
    assert {name for name in result if result[name].tobytes() != before[name].tobytes()} == {"head.weight", "head.bias"}
    assert status.byte_parts.payload + status.byte_parts.saved < before.size_bytes

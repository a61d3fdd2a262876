"""A mosquitto with `message_size_limit` drops longer messages silently. Jobs still finish, and `fogctl doctor` warns of
the limit.
"""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from e2e.conftest import Fleet
from fogctl import app as fogctl
from foglearn.fleet.broker import find_mosquitto
from support.broker import require_program


@pytest.mark.parametrize("limit", [200_000, pytest.param(20_000, marks=pytest.mark.slow)])
@pytest.mark.slow
def test_a_job_finishes_behind_a_broker_that_drops_long_messages(
    limit: int, tmp_path: Path, capsys: pytest.CaptureFixture[str]
):
    require_program("mosquitto", find_mosquitto())
    with (
        Fleet(tmp_path, 2, broker="mosquitto", backend="torch", broker_lines=f"message_size_limit {limit}") as fleet,
        fleet.client() as client,
    ):
        fleet.wait_for_nodes(client, 3)
        job = fleet.submit(client, model={"name": "mlp", "hidden": [4000]}, train={"rounds": 3})
        status = fleet.finished(client, job)
        assert status["bytes"]["ideal"] > 3 * 400_000, "no tensor was longer than the limit"
        assert fleet.broker is not None
        address = f"{fleet.broker.host}:{fleet.broker.port}"
        assert fogctl.run(["job", "result", job, "--broker", address, "--out", str(tmp_path / "result")]) == 0, (
            capsys.readouterr().err
        )
        capsys.readouterr()
        code = fogctl.run(["doctor", "--broker", address, "--json"])
        checks = json.loads(capsys.readouterr().out)["data"]["checks"]
        assert code == 0
        (length,) = (check for check in checks if check["name"] == "message size")
        assert length["state"] == "warning" and "message_size_limit" in length["found"]
        (nodes,) = (check for check in checks if check["name"] == "node")
        assert nodes["found"].startswith("agent-1, agent-2 and cloud-1: ") or nodes["found"].startswith(
            "agent-1, agent-2, cloud-1: "
        )
        note = next(node["note"] for node in client.request("node.list")["nodes"] if node["node"] == "agent-1")
        assert "message_size_limit" in note

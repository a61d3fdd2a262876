"""A node's policy against the coordinator's wish, with real processes."""

from __future__ import annotations

from pathlib import Path

import pytest

from e2e.conftest import Fleet
from fogctl import app as fogctl
from foglearn.fleet.broker import find_mosquitto
from support.broker import needs


def test_a_node_runs_what_its_policy_allows_and_says_why_not_otherwise(tmp_path: Path, capsys: pytest.CaptureFixture[str]):
    needs("mosquitto", find_mosquitto())
    policy = {"operators": ["operator"], "jobs": ["gait-*"], "withhold": ["rating"]}
    with (
        Fleet(tmp_path, 2, broker="mosquitto", backend="standin", agent_options={"policy": policy}) as fleet,
        fleet.client() as client,
    ):
        fleet.wait_for_nodes(client, 3)
        end = fleet.finished(client, fleet.submit(client, name="gait-1", train={"rounds": 3}, evaluation={"where": "federated"}))
        assert "accuracy" not in end["metrics"] and [slot["rating"] for slot in end["slots"]] == [None, None]
        job = fleet.submit(client, name="digits")
        why = "accepts only jobs named gait-*"
        status = fleet.until(client, job, lambda status: any(why in line for line in status["problems"]), "failed")
        assert status["round"] == 0
        assert fleet.broker is not None
        fogctl.run(["job", "status", job, "--broker", f"{fleet.broker.host}:{fleet.broker.port}"])
        assert why in capsys.readouterr().out

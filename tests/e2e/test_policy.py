"""A node's policy against the coordinator's wish, with real processes."""

from __future__ import annotations

import signal
from pathlib import Path

import pytest

from e2e.conftest import Fleet
from fogctl import app as fogctl
from foglearn.fleet.broker import find_mosquitto
from support.broker import require_program


def test_a_node_runs_the_jobs_that_its_policy_allows_and_explains_its_refusals(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
):
    require_program("mosquitto", find_mosquitto())
    policy = {"operators": ["operator"], "jobs": ["gait-*"], "withhold": ["rating"]}
    with (
        Fleet(tmp_path, 2, broker="mosquitto", backend="standin", agent_options={"policy": policy}) as fleet,
        fleet.client() as client,
    ):
        fleet.wait_for_nodes(client, 3)
        end = fleet.finished(
            client, fleet.submit(client, name="gait-1", train={"rounds": 3}, evaluation={"where": "federated"})
        )
        assert "accuracy" not in end["metrics"] and [slot["rating"] for slot in end["slots"]] == [None, None]
        job = fleet.submit(client, name="digits")
        reason = "accepts only jobs named gait-*"
        status = fleet.until(client, job, lambda status: any(reason in line for line in status["problems"]), "failed")
        assert status["round"] == 0
        assert fleet.broker is not None
        fogctl.run(["job", "status", job, "--broker", f"{fleet.broker.host}:{fleet.broker.port}"])
        assert reason in capsys.readouterr().out


@pytest.mark.slow
def test_the_monthly_limit_stops_training_and_its_count_survives_a_restart(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
):
    require_program("mosquitto", find_mosquitto())
    with Fleet(tmp_path, 1, broker="mosquitto", backend="standin") as fleet, fleet.client() as client:
        fleet.wait_for_nodes(client, 2)
        job = fleet.submit(client, train={"rounds": 1_000_000})
        fleet.in_round(client, job, 3)
        fleet.kill("agent-1", signal.SIGTERM, wait_s=60.0)
        fleet.start_agent("agent-1", link="metered", policy={"month": {"bytes": 1000}})
        stopped = fleet.until(client, job, lambda status: "monthly limit" in status["line"], "the limit")
        shown = client.request("node.show", node="agent-1")
        assert shown["link"]["month_bytes"] > 100_000 and not fleet.workers_of("agent-1")
        assert fleet.broker is not None
        fogctl.run(["node", "show", "agent-1", "--broker", f"{fleet.broker.host}:{fleet.broker.port}"])
        text = capsys.readouterr().out
        assert (
            "link: metered" in text
            and "last away because its agent restarted\n" in text
            and "raise policy.month.bytes" in text
        )
        fleet.kill("agent-1", signal.SIGTERM, wait_s=60.0)
        fleet.start_agent("agent-1")
        fleet.in_round(client, job, stopped["round"] + 2)

"""A node's budget on a live, sealed fleet: from the missing ledger, through a job with both defences and kills, to the
spent budget.
"""

import os
import signal
import urllib.request

import numpy as np
import pytest

from e2e.conftest import Fleet
from fog_agent.app import main
from fog_common.privacy.ledger import FolderLedgerStore, epsilon_spent
from fog_common.wire.api.requests import FetchResult, ReadJob, ReadModel, ReadNode, SubmitJob
from fog_common.wire.api.states import ENDED_STATES
from foglearn.fleet.broker import find_mosquitto
from foglearn.job_polling import poll
from support.broker import require_program

JOB = {
    "name": "gait",
    "method": {"name": "fedavg", "local_steps": 2},
    "model": {"name": "mlp", "hidden": [], "input_shape": [2], "classes": 2},
    "data": {"name": "gait", "local": True, "scale": "none"},
    "train": {"rounds": 20, "batch_size": 50, "lr": 0.5},
    "privacy": {"secure_aggregation": True, "dp": {"epsilon": 3, "classes": ["walk", "run"]}},
}


@pytest.mark.worker_imports("opacus")
def test_a_privacy_budget_needs_a_ledger_survives_kills_and_refuses_jobs_once_spent(tmp_path, capsys):
    require_program("mosquitto", find_mosquitto())
    rows = np.random.default_rng(0).normal(size=(400, 2))
    (tmp_path / "gait.csv").write_text(
        "a,b,label\n" + "".join(f"{a},{b},{'run' if a > b else 'walk'}\n" for a, b in rows)
    )
    options = {
        "sealed": True,
        "start_agents": False,
        "metrics": True,
        "agent_options": {"datasets": {"gait": str(tmp_path / "gait.csv")}},
    }
    with Fleet(tmp_path / "fleet", 3, broker="mosquitto", **options) as fleet, fleet.client(60.0) as client:
        for node in fleet.tiers_and_sites():
            fleet.start_agent(
                node,
                policy={"secure_aggregation": True, "privacy_budgets": {"gait": {"epsilon": 4}}}
                if node == "agent-1"
                else {},
            )
        fleet.wait_for_nodes(client, 4)

        def ended(job):
            return poll(client, ReadJob(job), lambda status: status.state in ENDED_STATES)

        assert "ledger is missing" in ended(client.ask(SubmitJob(JOB)).job).line
        assert main(["ledger", "--config", str(fleet.folder / "agent-1.yaml"), "--create", "gait"]) == 0
        assert "gait: ε 0 of 4 spent" in capsys.readouterr().out

        job = client.ask(SubmitJob(JOB)).job
        poll(client, ReadJob(job), lambda status: status.round >= 3 or status.state in ENDED_STATES)
        for pid in (*fleet.workers_of("agent-1"), *fleet.workers_of("cloud-1")):
            os.kill(pid, signal.SIGKILL)
        status = ended(job)
        assert status.state == "finished" and status.metrics["accuracy"] > 0.85 and "loss" not in status.metrics
        assert status.privacy.text == "secure aggregation; ε 3 of 3 spent per row (δ 1e-05)"
        assert (
            client.ask(FetchResult(job)).model.privacy
            == client.ask(ReadModel(status.version)).version.card.privacy
            == status.privacy
        )
        assert 2.999 < epsilon_spent(FolderLedgerStore(fleet.folder / "agent-1").read("gait"), 1e-5) <= 3

        assert "has spent ε 3 of its budget of 4" in ended(client.ask(SubmitJob(JOB)).job).line
        node = poll(client, ReadNode("agent-1"), lambda node: node.ledgers[0].epsilon_spent > 2.999)
        assert not any(each.counts or each.classes for each in node.profile.contents)
        with urllib.request.urlopen(fleet.metrics_url) as page:
            text = page.read().decode()
        assert f'fog_job_epsilon_spent{{job="{job}"}} 3' in text and "fog_data_epsilon_budget{" in text

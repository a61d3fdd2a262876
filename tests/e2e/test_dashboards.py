"""The dashboards of a real fleet: a real Prometheus, with the shipped configuration and rules, scrapes a demo that
learns.
"""

from __future__ import annotations

import time
from pathlib import Path
from typing import Any

import pytest
import yaml

from e2e.conftest import Fleet
from fog_agent.app import main as agent
from fog_common.bus.base import Connected
from fog_common.bus.mqtt import MqttBus
from fog_common.config import read
from fog_common.telemetry.metrics import METRICS, SERVING_METRICS
from fog_common.wire import topics
from fogctl.commands.demo import DEFAULT_JOB_FILE
from foglearn.fleet.broker import find_mosquitto
from support.broker import Inbox, require_program
from support.panels import DEPLOY, PanelQuery, load, metric_names, queries
from support.prometheus import Prometheus, run_shipped_config

pytest.importorskip("torch")

SENSORS = {"fog_node_temperature_celsius", "fog_node_battery_ratio"}
"""Metrics of sensors that a machine may lack."""
GOSSIP = {
    "method": {"name": "gossip", "local_steps": 2, "consensus": {"graph": "ring", "turns": 1}},
    "evaluation": {"every": 2},
}
VIEWS = {
    "method": {"name": "fpl", "round_steps": 5, "sources": {"worth_every": 1}},
    "data": {"name": "digits", "views": {"front": "none", "mirrored": "horizontal_flip", "turned": "vertical_flip"}},
}
TEAM = {
    "name": "team",
    "method": {"name": "marl", "agents": 2, "environment": {"name": "uav", "steps": 8}, "updates": 2},
    "model": {"name": "mlp", "hidden": [8]},
    "train": {"rounds": 100_000, "lr": 0.01},
}
TEAM_METRICS = {"fog_job_return", "fog_job_served_ratio"}
BUDGETS = {"time_s": 3600, "bytes": 10**12, "joules": 1e9, "node_cpu_s": 1e6, "node_bytes": 10**12, "node_joules": 1e9}


def job(name: str, **changes: Any) -> dict[str, Any]:
    spec = {**read(DEFAULT_JOB_FILE).root, "name": name, "budgets": BUDGETS, **changes}
    return {**spec, "train": {**spec["train"], "rounds": 100_000}}


def send_malformed_messages(fleet: Fleet) -> None:
    inbox = Inbox()
    stranger = MqttBus(fleet.broker_config, "stranger", inbox)
    stranger.start()
    inbox.next(Connected)
    for _ in range(3):
        stranger.publish(topics.to_coordinator("main", "stranger"), b"nonsense", qos=1)
    stranger.close()


def queries_without_data(server: Prometheus, wanted: list[PanelQuery], timeout_s: float) -> list[PanelQuery]:
    """Return the queries that still have no data after the timeout."""
    deadline = time.monotonic() + timeout_s
    while True:
        wanted = [query for query in wanted if not server.query(query.expression)]
        if not wanted or time.monotonic() >= deadline:
            return wanted
        time.sleep(0.5)  # wait for the next scrape


@pytest.mark.slow
def test_every_panel_has_data_while_a_fleet_trains(tmp_path: Path):
    require_program("mosquitto", find_mosquitto())
    options = {"energy": {"reader": "model", "gco2_per_kwh": 380}}
    policy = {"privacy_budgets": {"gait": {"epsilon": 8}}, "month": {"bytes": 10**12}}
    options |= {"datasets": {"gait": str(tmp_path / "gait")}, "policy": policy}
    with (
        Fleet(tmp_path, 3, broker="mosquitto", backend="torch", agent_options=options) as fleet,
        fleet.client() as client,
        run_shipped_config(tmp_path, fleet.metrics_port) as server,
    ):
        fleet.wait_for_nodes(client, 4)
        assert agent(["ledger", "--config", str(tmp_path / "agent-1.yaml"), "--create", "gait"]) == 0
        send_malformed_messages(fleet)
        panel_queries = [
            query
            for query in queries()
            if query.dashboard != "serving" and not metric_names(query.expression) & SENSORS
        ]
        first = client.request("job.submit", spec=job("digits", compression={"up": "auto"}))["job"]
        fleet.in_round(client, first, 3)
        left = queries_without_data(server, panel_queries, 25.0)
        seen = {series["metric"]["__name__"] for series in server.query('{__name__=~"fog_.*"}')}
        client.request("job.cancel", job=first)
        second = client.request("job.submit", spec=job("ring", **GOSSIP, privacy={"dp": {"epsilon": 1000}}))["job"]
        fleet.in_round(client, second, 3)
        source_queries = [query for query in left if "fog_job_source" in query.expression]
        team_queries = [query for query in left if metric_names(query.expression) & TEAM_METRICS]
        assert not queries_without_data(
            server, [query for query in left if query not in source_queries + team_queries], 25.0
        )
        server.wait_for("fog_job_consensus_error")
        seen |= {series["metric"]["__name__"] for series in server.query('{__name__=~"fog_.*"}')}
        third = client.request("job.submit", spec=job("sources", **VIEWS))["job"]
        client.request("job.cancel", job=second)
        fleet.in_round(client, third, 3)
        assert not queries_without_data(server, source_queries, 25.0)
        seen |= {series["metric"]["__name__"] for series in server.query('{__name__=~"fog_.*"}')}
        fourth = client.request("job.submit", spec=TEAM)["job"]
        client.request("job.cancel", job=third)
        fleet.in_round(client, fourth, 3)
        assert not queries_without_data(server, team_queries, 25.0)
        seen |= {series["metric"]["__name__"] for series in server.query('{__name__=~"fog_.*"}')}
        names = {name.removesuffix("_bucket") for name in seen}
        errors = {"fog_node_stopped", "fog_clock_lead_seconds", "fog_certificate_end_timestamp_seconds"}
        errors.add("fog_broker_alarm")
        assert not {metric.name for metric in METRICS if metric not in SERVING_METRICS} - names - SENSORS - errors
        for group in yaml.safe_load((DEPLOY / "prometheus" / "recording.yml").read_text())["groups"]:
            for rule in group["rules"]:
                server.wait_for(rule["record"])
        planes = {series["metric"]["plane"] for series in server.query('fog_job_bytes_total{job="ring"} > 0')}
        assert "d2d" in planes
        firing = {series["metric"]["alertname"] for series in server.query('ALERTS{alertstate="firing"}')}
        assert not firing & {
            "FogCoordinatorGone",
            "FogBrokerUnreachable",
            "FogNodeGone",
            "FogBatteryLow",
            "FogJournalFailing",
            "FogJobStalled",
        }
        client.request("job.cancel", job=second)


@pytest.mark.slow
def test_stat_panels_show_no_stale_value_while_the_coordinator_is_down(tmp_path: Path):
    require_program("mosquitto", find_mosquitto())
    panels = [panel for panel in load(DEPLOY / "grafana/dashboards/fleet.json")["panels"] if panel["type"] == "stat"]
    targets = {panel["title"]: panel["targets"][0] for panel in panels}

    def shown(title: str) -> list[str]:
        """As Grafana: of a range query it shows the last value within the hour."""
        expression = targets[title]["expr"].replace("$site", ".*")
        return [
            each["value"][1]
            for each in server.query(
                expression if targets[title].get("instant") else f"last_over_time(({expression})[1h:1s])"
            )
        ]

    with (
        Fleet(tmp_path, 0, broker="mosquitto", backend="standin") as fleet,
        run_shipped_config(tmp_path, fleet.metrics_port) as server,
    ):
        server.wait_for("min_over_time(fog_node_up[3s]) == 1 and count_over_time(fog_node_up[1m]) > 2")
        assert [shown(title) for title in ("Broker", "Nodes up")] == [["1"], ["1"]]
        fleet.kill("coordinator")
        server.wait_for("up == 0")
        assert [shown(title) for title in ("Broker", "Nodes up", "Nodes gone", "Jobs running")] == [[]] * 4
        assert shown("Coordinator") == ["0"]
        fleet.start_coordinator()
        server.wait_for("up == 1")
        assert shown("Coordinator") == ["1"]


def test_panels_with_sensor_metrics_use_no_other_metric():
    out = [query for query in queries() if metric_names(query.expression) & SENSORS]
    assert {name for query in out for name in metric_names(query.expression)} == SENSORS

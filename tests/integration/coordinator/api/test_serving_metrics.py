"""The metrics of a simulated fleet that serves and rolls out, and what Prometheus makes of them."""

from __future__ import annotations

from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import yaml
from msgspec.structs import replace

from fog_common.telemetry.exposition import render
from fog_common.telemetry.metrics import SERVING_METRICS, Samples, series_specs
from fog_common.wire.serving.monitoring import CaptureState, DriftState, MonitorState
from fog_coordinator.alarms.machine_states import Condition
from fog_coordinator.api.prometheus import MetricsExporter
from fog_coordinator.state.jobs.serving_reports import serving_state
from fog_learning.serving.inference.messages import InferRequest
from support.fed_fleet import TABLE_MODEL, equip, live_source, report_sources
from support.panels import DEPLOY, queries
from support.prometheus import promtool
from support.rollouts import NODES, RolloutWorld
from support.serving import ServingWorld


def scrape(world: RolloutWorld) -> Samples:
    world.wait(8.0)
    world.core.fleet_state.persist_counters()
    alarms = world.core.alarms
    alarms.notifier.addresses = {"ntfy-1": "1 (ntfy)"}
    alarms.conditions = dict.fromkeys(alarms.conditions, Condition("normal", score=0.5))
    monitor = MonitorState(DriftState("steady", score=0.0), CaptureState(judged=1, accuracy=1.0))  # as of a live worker
    with mock.patch(
        "fog_coordinator.api.prometheus.serving_state",
        lambda *given: (state := serving_state(*given)) and replace(state, monitor=monitor),
    ):
        return MetricsExporter(world.core).collect(world.kernel.now, connected=True, rejected={})


class FedRolloutWorld(RolloutWorld):
    """Each node also feeds the model from a sensor."""

    def add_model(self, content: bytes = b"first", name: str = "m", **fields: Any) -> str:
        return super().add_model(content, name, signature=TABLE_MODEL)

    def serve(self, model: str = "", name: str = "s", **sections: Any) -> ServingWorld:
        for node in NODES:
            equip(self, node, belt="mqtt")
        return super().serve(method={"name": "serve", "sources": ["belt"], "events": "plant"})


@pytest.fixture(scope="module")
def scraped() -> tuple[RolloutWorld, Samples, Samples]:
    """The world, and its samples before and after a rollout and one bad request."""
    with pytest.MonkeyPatch.context() as patch:
        report_sources(patch, {node: (live_source(node),) for node in NODES})
        world = FedRolloutWorld("node-1")
        before = scrape(world)
        world.roll_out().wait_until_settled()
        world.infer("node-2", InferRequest(()))
        world.busy_nodes = ()
        return world, before, scrape(world)


def test_serving_metrics_match_what_the_clients_saw(scraped: tuple[RolloutWorld, Samples, Samples]):
    world, _, samples = scraped
    answered, shown = world.replies.total(), {name: dict(series) for name, series in samples.items()}
    assert all(shown[part.name] for metric in SERVING_METRICS for part in series_specs(metric))
    assert shown["fog_serving_requests_total"] == {("s", "node-1"): answered, ("s", "node-2"): 1, ("s", "node-3"): 0}
    assert {labels: count for labels, count in shown["fog_serving_errors_total"].items() if count} == {
        ("s", "bad_input"): 1
    }
    assert [shown["fog_serving_latency_seconds_bucket"]["s", stage, "+Inf"] for stage in ("queue", "compute")] == [
        answered
    ] * 2
    assert shown["fog_serving_version"] == {("s", node, "m"): 2 for node in NODES}
    assert (shown["fog_rollout_state"], shown["fog_rollout_agreement_ratio"]) == ({("s", "2", "done"): 1}, {("s",): 1})
    joules, computed_j = shown["fog_serving_request_joules"], sum(node.op_joules for node in world.nodes.values())
    assert joules["s", "modelled", "work"] == pytest.approx(computed_j / (answered + 1), rel=0.05)
    assert joules["s", "modelled", "idle"] > joules["s", "modelled", "work"]
    assert promtool("check", "metrics", stdin=render(samples)).returncode == 0


def test_no_counter_falls_with_a_restart(scraped: tuple[RolloutWorld, Samples, Samples]):
    world, _, before = scraped
    world.inject_fault("kill_worker", "node-1")
    world.inject_fault("kill_coordinator")
    after = scrape(world)
    assert all(
        after[part.name] == before[part.name]
        for metric in SERVING_METRICS
        if metric.kind != "gauge"
        for part in series_specs(metric)
    )


def test_every_panel_has_data_and_no_alert_fires(scraped: tuple[RolloutWorld, Samples, Samples], tmp_path: Path):
    first, last = (
        dict(line.rsplit(" ", 1) for line in render(each).decode().splitlines() if line[0] != "#")
        for each in scraped[1:]
    )
    ticking = {"fog_coordinator_clock_timestamp_seconds": "0+10x201"}
    series = [
        {"series": name, "values": ticking.get(name, f"{first.get(name, '_')} {value}x200")}
        for name, value in last.items()
    ]
    one = [{"labels": "{}", "value": 1}]
    panels = [
        {"expr": f"sgn(count(({asked.expression}) >= 0))", "eval_time": "10s"}
        for asked in queries()
        if asked.dashboard == "serving"
    ]
    cases = [{**case, "exp_samples": one} for case in (*panels, {"expr": "absent(ALERTS)", "eval_time": "30m"})]
    tests = [{"interval": "10s", "input_series": series, "promql_expr_test": cases}]
    (file := tmp_path / "test.yml").write_text(
        yaml.safe_dump({"rule_files": [str(DEPLOY / "prometheus" / "alerts.yml")], "tests": tests})
    )
    checked = promtool("test", "rules", str(file))
    assert panels and checked.returncode == 0, (checked.stdout + checked.stderr).decode()

"""The coordinator's metrics: completeness, monotonic counters, nodes that leave, and the cost of 1000 nodes."""

from __future__ import annotations

import gc
import time
import tracemalloc
from typing import Any

import pytest
from msgspec.structs import replace

from fog_common.identity.interfaces import CertificateHolder
from fog_common.telemetry.exposition import render
from fog_common.telemetry.metrics import METRICS, METRICS_BY_NAME, SERVING_METRICS, Samples, add_node_samples
from fog_common.wire.control import messages
from fog_common.wire.control.messages import Announce, Heartbeat, Presence
from fog_coordinator.api.job_status import SHOW_ENDED_FOR_S
from fog_coordinator.api.prometheus import MetricsExporter
from fog_coordinator.core import Core
from fog_coordinator.state.disk_status import DiskStatus
from fog_coordinator.state.timeouts import Rules
from fog_learning.core.method import ACCURACY, LOSS, PrimaryMetric
from fog_learning.core.registry import METHODS
from support.reports import GAUGES, MeasuringNode, full_heartbeat, profile
from support.stand_ins import CoordinatorWorld

PRIVACY = [metric.name for metric in METRICS if "_epsilon_" in metric.name]
"""test_private_jobs.py has a job and a node with these."""
NODE_METRICS = [
    metric.name
    for metric in METRICS
    if metric.labels[:2] == ("node", "site") and metric.name not in ("fog_node_stopped", *PRIVACY)
]


def collected(exporter: MetricsExporter, now: float, **options: Any) -> dict[str, dict[tuple[str, ...], float]]:
    exporter._core.fleet_state.persist_counters()
    samples = exporter.collect(now, **{"connected": True, "rejected": {}, **options})
    render(samples)
    return {name: dict(series) for name, series in samples.items()}


def core_without_jobs(now: float = 1000.0, nodes: int = 1, tables: Any = None) -> Core:
    """A core that has heard of nodes, and no jobs."""
    core = Core("c1", tables, Rules(heartbeat_s=5.0), version="1.2.3")
    core.on_connected(now)
    for number in range(nodes):
        core.on_announce(now, Announce(f"n{number}", "n1", profile()))
        core.on_heartbeat(
            now,
            full_heartbeat(
                f"n{number}", 10.0, energy_j={"measured": 1.0, "modelled": 0.5} if nodes > 1 else {"measured": 33.75}
            ),
        )
    core.take_effects()
    return core


def measured_world() -> CoordinatorWorld:
    """A job that runs; every node and every worker measures everything."""
    world = CoordinatorWorld(MeasuringNode("cloud-1", "cloud", "cloud"), MeasuringNode("pi-1"), MeasuringNode("pi-2"))
    world.run(1.0)
    world.submit(budgets={"time_s": 1000, "bytes": 10**12, "joules": 1e9, "node_joules": 1e9})
    world.run(2.0)
    return world


def add_primary_metrics(world: CoordinatorWorld, *metrics: PrimaryMetric) -> None:
    """The job's method gains these primary metrics, each with the value 12.5 in the last round."""
    assert world.core is not None
    entry = world.core.job_table["digits"]
    entry._parsed = entry.file, replace(entry.method, headline=(*MEASURED, *metrics))
    item = entry.history.rounds[entry.history.newest_round]
    record = replace(item.record, numbers={**item.record.numbers, **{number.name: 12.5 for number in metrics}})
    entry.history.rounds[record.round] = replace(item, record=record)


MEASURED = (ACCURACY, LOSS)

# -- all of the list -----------------------------------------------------------------------


def test_every_metric_of_the_table_is_exported():
    world = measured_world()
    for _ in range(3):
        world.train()
        world.run(1.0)
    assert world.core is not None
    add_primary_metrics(world, PrimaryMetric("examples_s", "examples a second"), *METHODS["marl"].headline[:2])
    for name in ("stopped", "crashed"):
        world.core.on_announce(world.now, Announce(name, "n1", profile("fog")))
        world.core.on_presence(world.now, Presence(name, "n1", online=False, stopped=name == "stopped"))
    samples = collected(
        MetricsExporter(world.core), world.now, rejected={"malformed": 3}, traffic={"sent": 5, "received": 7}
    )
    assert samples["fog_node_stopped"] == {("stopped", "home"): 1.0}
    added = {("digits", name): 12.5 for name in ("examples_s", "return", "served")}
    assert samples["fog_job_headline"] == {("digits", "accuracy"): 0.03, ("digits", "loss"): 1 / 3, **added}
    assert {name for metric in METRICS for name in samples if name.startswith(metric.name)} == samples.keys()
    missing = [
        metric.name for metric in METRICS if not samples.get(metric.name) and not samples.get(f"{metric.name}_bucket")
    ]
    assert missing == [
        "fog_broker_alarm",
        "fog_certificate_end_timestamp_seconds",
        "fog_clock_lead_seconds",
        *PRIVACY,
        *(metric.name for metric in SERVING_METRICS),
    ]
    assert samples["fog_job_stragglers"] == {("digits",): 1.0}
    assert samples["fog_job_staleness_rounds"] == {("digits",): 1.0}  # as the root measured it
    assert samples["fog_job_codec_nodes"] == {("digits", "ternary 0.01", "time"): 2.0}
    awaited = samples["fog_worker_awaited"]
    assert sorted(awaited.values()) == [0.0, 1.0] and {node for _, node in awaited} == {"pi-1", "pi-2"}
    assert samples["fog_job_state"] == {("digits", "running"): 1.0}
    assert samples["fog_job_accuracy"] == {("digits",): 0.03}
    assert samples["fog_link_bandwidth_bytes_per_second"]["pi-1", "home"] == 2.5e6
    assert samples["fog_job_op_seconds_total"].keys() == {
        ("digits", op) for op in ("train", "average", "evaluate", "other")
    }
    rounds = samples["fog_round_duration_seconds_bucket"]
    assert (
        rounds["+Inf",] == samples["fog_round_duration_seconds_count"][()] == 3
        and rounds["1",] == 3
        and rounds["0.5",] == 0
    )


def test_an_idle_agent_has_at_most_26_series():
    samples = collected(MetricsExporter(core_without_jobs()), 1001.0)
    assert sum(len(samples.get(name, {})) for name in NODE_METRICS) <= 26
    assert set(samples) & set(NODE_METRICS) == set(NODE_METRICS) - {"fog_node_disk_written_bytes_total"}


def test_a_report_of_an_idle_agent_is_at_most_one_kilobyte():
    idle = full_heartbeat("n" * 32, 1_234_567.891)
    assert len(messages.encode(idle)) <= 1000


def test_a_gauge_that_a_node_does_not_report_is_absent():
    core = core_without_jobs()
    core.on_heartbeat(1001.0, Heartbeat("n0", "n1", uptime_s=11.0, gauges={"cpu_ratio": 0.0}))
    samples = collected(MetricsExporter(core), 1001.0)
    assert samples["fog_node_cpu_ratio"] == {("n0", "home"): 0.0}
    for name in ("fog_node_battery_ratio", "fog_node_temperature_celsius", "fog_node_power_watts"):
        assert name not in samples


# -- who left ------------------------------------------------------------------------------


def test_a_node_that_left_stays_as_down_and_loses_its_other_series_after_three_reports():
    core = core_without_jobs()
    exporter = MetricsExporter(core)
    core.on_presence(1001.0, Presence("n0", "n1", False))
    at_once = collected(exporter, 1002.0)
    assert at_once["fog_node_up"] == {("n0", "home"): 0.0}
    assert at_once["fog_node_cpu_ratio"]
    later = collected(exporter, 1015.1)
    assert {name for name in NODE_METRICS if later.get(name)} == {"fog_node_up", "fog_node_last_seen_timestamp_seconds"}
    assert later["fog_node_up"] == {("n0", "home"): 0.0}
    assert later["fog_node_last_seen_timestamp_seconds"] == {("n0", "home"): 1000.0}


def test_a_node_that_is_silent_is_down_after_three_reports():
    core = core_without_jobs()
    exporter = MetricsExporter(core)
    assert collected(exporter, 1015.0)["fog_node_up"] == {("n0", "home"): 1.0}
    assert collected(exporter, 1015.1)["fog_node_up"] == {("n0", "home"): 0.0}


# -- sums only grow ------------------------------------------------------------------------


def counter_values(samples: dict[str, dict[tuple[str, ...], float]]) -> dict[tuple[str, ...], float]:
    grows = {metric.name for metric in METRICS if metric.kind == "counter"} | {
        "fog_ack_round_trip_seconds_count",
        "fog_ack_round_trip_seconds_bucket",
    }
    return {(name, *labels): value for name in grows for labels, value in samples.get(name, {}).items()}


def assert_grew(before: dict[tuple[str, ...], float], after: dict[tuple[str, ...], float]) -> None:
    assert before
    assert not {key: (value, after.get(key)) for key, value in before.items() if after.get(key, -1.0) < value}


def test_the_counters_that_only_a_job_raises_begin_at_zero():
    samples = {}
    add_node_samples(samples, "n0", "home", {}, {"ctl_sent_bytes": 5.0, "joules/modelled/idle": 7.0})
    sent = {labels[2:]: value for labels, value in samples["fog_node_bytes_total"]}
    assert sent == {("ctl", "sent"): 5.0, ("data", "sent"): 0.0}
    joules = {labels[-1]: value for labels, value in samples["fog_node_energy_joules_total"]}
    assert joules == {"idle": 7.0, "compute": 0.0, "send": 0.0, "receive": 0.0}


def test_node_counters_do_not_fall_when_an_agent_restarts():
    core = core_without_jobs()
    exporter = MetricsExporter(core)
    core.on_heartbeat(1100.0, full_heartbeat("n0", 100.0))
    before = counter_values(collected(exporter, 1100.0))
    core.on_announce(1101.0, Announce("n0", "n2", profile()))
    core.on_heartbeat(1101.0, full_heartbeat("n0", 1.0, nonce="n2"))
    after = counter_values(collected(exporter, 1101.0))
    assert_grew(before, after)
    assert after["fog_node_energy_joules_total", "n0", "home", "measured", "compute"] == pytest.approx(101 * 2.0)
    assert after["fog_site_carbon_grams_total", "home"] == pytest.approx(1.5)


def test_node_counters_do_not_fall_when_the_coordinator_restarts():
    core = core_without_jobs()
    core.on_announce(1100.0, Announce("n0", "n2", profile()))
    core.on_heartbeat(1100.0, full_heartbeat("n0", 50.0, nonce="n2"))
    before = counter_values(collected(MetricsExporter(core), 1100.0))
    again = core_without_jobs(
        1200.0, 0, {"nodes": [((node.node,), node.row().body or b"") for node in core.node_table]}
    )
    again.on_announce(1200.0, Announce("n0", "n2", profile()))
    again.on_heartbeat(1200.0, full_heartbeat("n0", 150.0, nonce="n2"))
    assert_grew(before, counter_values(collected(MetricsExporter(again), 1200.0)))


def test_refused_updates_are_summed_by_reason():
    """Updates of one method and rows of another are both late; each series stands on the page once."""
    world = measured_world()
    world.run(20.0)
    assert world.core is not None
    counted = collected(MetricsExporter(world.core), world.now)["fog_job_refused_updates_total"]
    late = counted["digits", "late"]
    assert late >= 1e6 and 0 < late % 1e6 < 1e3
    assert counted["digits", "repeated"] == 0, "messages that were repeated are something else"


def test_job_counters_do_not_fall_when_a_worker_restarts():
    world = measured_world()
    world.run(20.0)
    assert world.core is not None
    exporter = MetricsExporter(world.core)
    before = counter_values(collected(exporter, world.now))
    pi = world.nodes["pi-1"]
    assert isinstance(pi, MeasuringNode)
    pi.restart_worker(world.now, "digits")
    pi.counted_from = world.now
    world.run(3.0)
    after = counter_values(collected(exporter, world.now))
    assert_grew({key: value for key, value in before.items() if key[0].startswith(("fog_job", "fog_ack"))}, after)


def test_the_fleets_bytes_begin_at_zero_and_grow_with_those_of_its_jobs():
    world = measured_world()
    world.run(20.0)
    assert world.core is not None
    before = collected(MetricsExporter(world.core), world.now)["fog_job_bytes_total"]["digits", "up", "sent"]
    exporter = MetricsExporter(world.core)
    assert set(collected(exporter, world.now)["fog_fleet_bytes_total"].values()) == {0.0}
    world.run(20.0)
    after = collected(exporter, world.now)
    assert after["fog_fleet_bytes_total"]["up",] == after["fog_job_bytes_total"]["digits", "up", "sent"] - before > 0


def scrape_persisted(world: CoordinatorWorld) -> dict[str, dict[tuple[str, ...], float]]:
    """Collect the samples as the service does, which persists counters before it shows them."""
    assert world.core is not None
    world.core.fleet_state.persist_counters()
    world.perform_effects()
    return collected(MetricsExporter(world.core), world.now)


def test_exported_counters_do_not_fall_when_the_coordinator_is_killed():
    """This holds right after the restart, while nodes report again, and for workers that ended meanwhile."""
    world = measured_world()
    world.train()
    pi = world.nodes["pi-1"]
    assert isinstance(pi, MeasuringNode)
    pi.restart_worker(world.now, "digits")
    pi.counted_from = world.now
    world.run(7.0)
    before = counter_values(scrape_persisted(world))
    assert {
        "fog_job_energy_joules_total",
        "fog_job_bytes_total",
        "fog_job_op_seconds_total",
        "fog_site_carbon_grams_total",
    } <= {key[0] for key in before}
    world.kill_core()
    world.nodes["pi-2"].restart_worker(world.now, "digits")  # and its last report was heard by nobody
    world.run(10.0)
    world.start_core()
    for _ in range(20):
        after = counter_values(scrape_persisted(world))
        there = {key: value for key, value in before.items() if not key[0].startswith("fog_node") or key in after}
        assert_grew(there, after)
        before |= after
        world.run(0.25)
    assert {key for key in before if key[0].startswith("fog_node")} <= after.keys()


def test_energy_used_while_the_coordinator_was_down_counts_for_the_job():
    world = measured_world()
    world.run(5.0)

    def joules() -> float:
        return sum(
            value
            for key, value in counter_values(scrape_persisted(world)).items()
            if key[0] == "fog_job_energy_joules_total"
        )

    before, began = joules(), world.now
    world.kill_core()
    world.run(30.0)
    world.start_core()
    world.run(6.0)
    nodes, watts, beat_s = 3, 3.375, 5.5
    assert joules() - before == pytest.approx(nodes * watts * (world.now - began), abs=nodes * watts * beat_s)


def test_a_nodes_last_seen_time_survives_a_coordinator_restart():
    world = measured_world()
    world.run(5.0)
    world.kill("pi-1")
    world.run(2.0)
    last_seen = scrape_persisted(world)["fog_node_last_seen_timestamp_seconds"]["pi-1", "home"]
    assert last_seen < world.now - 1.0
    world.run(60.0)
    world.kill_core()
    world.run(100.0)
    world.start_core()
    for _ in range(5):
        assert world.core is not None
        world.core.on_disconnected(world.now)
        world.core.on_connected(world.now)
        world.run(5.0)
        assert scrape_persisted(world)["fog_node_last_seen_timestamp_seconds"]["pi-1", "home"] == last_seen


def test_a_finished_job_is_shown_for_a_while_and_its_acknowledgements_for_ever():
    world = measured_world()
    assert world.core is not None
    exporter = MetricsExporter(world.core)
    while world.status()["state"] == "running":
        world.train()
        world.run(1.0)
    ended = collected(exporter, world.now)
    assert ended["fog_job_state"] == {("digits", "finished"): 1.0}
    later = collected(exporter, world.now + SHOW_ENDED_FOR_S)
    assert not [name for name in later if name.startswith(("fog_job_", "fog_task", "fog_worker"))]
    assert later["fog_ack_round_trip_seconds_count"] == ended["fog_ack_round_trip_seconds_count"]
    world.core.job_table.remove("digits")
    assert (
        collected(exporter, world.now)["fog_ack_round_trip_seconds_count"] == ended["fog_ack_round_trip_seconds_count"]
    )


def test_invalid_values_from_a_node_do_not_break_the_metrics_page():
    core = core_without_jobs()
    invalid = {
        "joules/measured/idle": -5.0,
        "ctl_sent_bytes": float("nan"),
        "ctl_received_bytes": float("inf"),
        **{f"c{n}": 1.0 for n in range(1000)},
    }
    invalid["joules/magic/idle"] = 3.0
    core.on_heartbeat(
        1001.0,
        full_heartbeat(
            "n0", 11.0, counters=invalid, gauges={"cpu_ratio": float("nan"), "mood": 1.0}, energy_j={"magic": 3.0}
        ),
    )
    samples = collected(MetricsExporter(core), 1001.0)
    assert samples["fog_node_bytes_total"]["n0", "home", "ctl", "sent"] == 1000.0
    node = core.node_table.get("n0")
    assert node is not None and len(node.totals.last_values) < 250


# -- a thousand nodes ----------------------------------------------------------------------


class Scrapes:
    """Scrapes of a core with `nodes` nodes, timed in CPU seconds of this thread."""

    def __init__(self, nodes: int) -> None:
        self.nodes, self.now = nodes, 1000.5
        core = core_without_jobs(nodes=nodes)
        core.fleet_state.persist_counters()
        self.exporter = MetricsExporter(core)
        self.text, self.samples = b"", Samples()

    def once(self) -> float:
        self.now += 0.1  # no node is silent for so long that it counts as offline
        began = time.thread_time()
        self.samples = self.exporter.collect(self.now, connected=True, rejected={})
        self.text = render(self.samples)
        return time.thread_time() - began


def formatted(lines: int) -> float:
    """CPU seconds to format so many lines of a page: the reference, measured on the same machine in the same minute."""
    began = time.thread_time()
    "".join(f'fog_node_gauge{{node="n{line % 1000}",site="home"}} {float(line)!r}\n' for line in range(lines))
    return time.thread_time() - began


@pytest.mark.thorough
def test_a_scrape_of_a_thousand_nodes_costs_time_linear_in_its_lines():
    few, many = Scrapes(125), Scrapes(1000)
    timings = [(few.once(), many.once(), formatted(many.text.count(b"\n"))) for _ in range(6)]
    to_lines, to_few = (
        min(timing[1] / timing[column] for timing in timings) for column in (2, 0)
    )  # within a turn the machine is equally fast
    assert sum(len(series) for name, series in many.samples.items() if name in METRICS_BY_NAME) >= 20 * 1000
    assert to_lines <= 20, f"a page takes {to_lines:.0f} times as long as its lines alone"
    assert to_few <= 2.5 * 8, (
        f"1000 nodes take {to_few:.0f} times as long as 125: the cost of a node grows with the fleet"
    )
    assert len(many.text) < 3_000_000


@pytest.mark.slow
def test_scrapes_leak_no_memory():
    scrapes = Scrapes(125)

    def traced_bytes() -> int:
        scrapes.once()
        gc.collect()
        return tracemalloc.get_traced_memory()[0]

    tracemalloc.start()
    sizes = [traced_bytes() for _ in range(8)]
    tracemalloc.stop()
    assert sizes[-1] - sizes[2] < 5 * 125, "less than a byte of each node and scrape"


def test_exported_node_gauges_are_those_that_agents_report():
    from fog_common.telemetry.metrics import NODE_GAUGES

    assert set(NODE_GAUGES) - set(GAUGES) == {"bandwidth_bytes_per_second"}


def test_counters_of_a_job_are_shown_as_the_journal_has_them():
    def counters(core: Core) -> dict[str, Any]:
        samples = MetricsExporter(core).collect(world.now, connected=True, rejected={})
        return {
            name: series for name, series in samples.items() if name.startswith("fog_job") and name.endswith("_total")
        }

    world = measured_world()
    assert world.core is not None
    world.core.fleet_state.persist_some_counters(world.now)
    world.run(3.0)
    assert "fog_job_bytes_total" in counters(world.core)
    assert counters(world.core) == counters(Core("again", world.tables))


def test_metrics_show_a_wrong_clock_an_overdue_certificate_and_a_failing_journal():
    core = core_without_jobs(nodes=2)
    for name, lead_s, days in (("n0", 5.0, 200), ("n1", -400.0, 20)):
        core.on_heartbeat(1000.0, replace(full_heartbeat(name, 11.0), clock=1000.0 + lead_s))
        core.node_table.get(name).certificate_holder = CertificateHolder(name, "node", b"", 1, days * 86_400.0)
    samples = collected(MetricsExporter(core), 1000.0)
    assert samples["fog_clock_lead_seconds"] == {("n1",): -400.0}
    assert samples["fog_certificate_end_timestamp_seconds"] == {("n1",): 20 * 86_400.0}
    assert samples["fog_coordinator_clock_timestamp_seconds"] == {(): 1000.0} and samples[
        "fog_coordinator_storage_up"
    ] == {(): 1.0}
    core.disk_status = DiskStatus("the disk is full", writable=False)
    assert collected(MetricsExporter(core), 1000.0)["fog_coordinator_storage_up"] == {(): 0.0}

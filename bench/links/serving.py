"""The scenarios without training: the monthly traffic of an idle or a serving node, and requests through a NAT.

The node is behind a shaper, which emulates an LTE link and counts its packets. Each scenario checks its measurements
against bounds, and returns a row of the results table.
"""

from __future__ import annotations

import sys
import time
from dataclasses import replace
from typing import Final

import msgspec
import numpy as np
import psutil

from bench.alarms import hall
from bench.links import local_requests
from bench.links.fleet import NODE, START_TIMEOUT_S, ShapedFleet
from bench.links.link import LTE, MONTH_S
from bench.links.row import Row, missed_bounds
from bench.links.shaper import namespace_prefix
from fog_common.errors import TimedOut
from fog_common.wire.api.requests import ReadNode

MODEL: Final = "digits"
SETTLE_S: Final = 60.0
MEASURE_S: Final = 900.0
COUNT_TOLERANCE: Final = 0.1
"""How far the node's own count of its bytes may differ from the shaper's, as a fraction."""
NAT_PAUSES_S: Final = (70, 100, 130)
"""The seconds of silence before each request. All are longer than the NAT's idle timeout."""


def measure_monthly_bytes(max_mb: int, fleet: ShapedFleet, *, serves: bool, metered: bool) -> Row:
    """Measure a node's IP bytes, scaled to 30 days, and compare the node's own count with the shaper's.

    If it `serves`, the node answers one local request a second. A `metered` node is configured to save traffic.
    """
    shaper = fleet.add_node(NODE, LTE, {"link": "metered"} if metered else {})
    if serves:
        _serve(fleet)
        fleet.deployment.start(
            NODE, "requests", *namespace_prefix(NODE), sys.executable, "-m", local_requests.__name__, MODEL
        )
    fleet.pause(SETTLE_S)

    # The node reports its count only now and then, so each new report is paired with the shaper's current count.
    reports: dict[int | None, int] = {}
    started_at, bytes_before = time.monotonic(), shaper.ip_bytes
    while time.monotonic() < started_at + MEASURE_S:
        reports.setdefault(_reported_month_bytes(fleet), shaper.ip_bytes)
        fleet.pause(1.0)
    month_mb = (shaper.ip_bytes - bytes_before) / (time.monotonic() - started_at) * MONTH_S / 1e6
    metrics = {"month_mb": month_mb}
    text = f"{month_mb:.0f} MB in 30 days"
    bounds = {f"{max_mb} MB": month_mb <= max_mb}

    new_reports = [
        (reported_bytes, shaper_bytes)
        for reported_bytes, shaper_bytes in list(reports.items())[1:]
        if reported_bytes is not None
    ]
    if len(new_reports) >= 2:
        first_reported, first_counted = new_reports[0]
        last_reported, last_counted = new_reports[-1]
        metrics["own_share"] = (last_reported - first_reported) / (last_counted - first_counted)
        text += f"; its own count is {metrics['own_share']:.2f} of that"
    bounds[f"its own count within {COUNT_TOLERANCE:.0%}"] = abs(metrics.get("own_share", 0.0) - 1) <= COUNT_TOLERANCE
    if serves:
        metrics["answers"] = (fleet.folder / "requests.log").read_text().count("status 200")
        bounds["an answer each second"] = metrics["answers"] >= MEASURE_S
    return Row(text, "", metrics, missed_bounds(bounds))


def measure_watching(fleet: ShapedFleet) -> Row:
    """Measure the IP bytes and the disk writes of a metered node with ten quiet machines, each a source of its own."""
    port, topics = 1884, {f"m{index}": f"hall/m{index}" for index in range(10)}
    shaper = fleet.add_node(NODE, LTE, hall.agent_keys(fleet.folder, port, topics) | {"link": "metered"})
    fleet.deployment.start(
        "hall", "hall", *namespace_prefix(NODE), sys.executable, "-m", hall.__name__, str(port), "10"
    )
    fleet.api.train(hall.MODEL, task="anomalies", timeout=START_TIMEOUT_S)
    fleet.api.serve(hall.MODEL, sources=topics, events="plant", hold=2, timeout=START_TIMEOUT_S)
    fleet.pause(2 * SETTLE_S)
    agent = psutil.Process(fleet.deployment.daemon(NODE, NODE).pid)

    def totals() -> np.ndarray:
        written = sum(process.io_counters().write_bytes for process in (agent, *agent.children(recursive=True)))
        return np.array([time.monotonic(), shaper.ip_bytes, written])

    before = totals()
    fleet.pause(MEASURE_S)
    seconds, ip_bytes, written_bytes = (totals() - before).tolist()
    metrics = {"month_mb": ip_bytes / seconds * MONTH_S / 1e6, "written_mb": written_bytes / seconds * 86_400 / 1e6}
    scored = sum(machine.score is not None for machine in fleet.api.alarms.machines())
    bounds = {
        "50 MB a month": metrics["month_mb"] <= 50,
        "50 MB written a day": 0 < metrics["written_mb"] <= 50,
        "ten quiet machines": scored == len(topics) and not fleet.api.alarms.list("all"),
    }
    text = f"{metrics['month_mb']:.0f} MB in 30 days; it writes {metrics['written_mb']:.0f} MB a day to its disk"
    return Row(text, "", metrics, missed_bounds(bounds))


def measure_behind_nat(fleet: ShapedFleet) -> Row:
    """Send requests through the broker to a node whose MQTT keepalive is longer than its NAT's idle timeout."""
    shaper = fleet.add_node(NODE, replace(LTE, nat_idle_s=60), {"broker": {"keepalive_s": 120}})
    _serve(fleet)
    connections = len(shaper.connected_at)
    answers = 0
    for pause_s in NAT_PAUSES_S:
        fleet.pause(pause_s)
        try:
            fleet.api.infer(MODEL, np.zeros((1, 1, 8, 8), np.float32), node=NODE)
        except TimedOut:
            continue
        answers += 1
    reconnections = len(shaper.connected_at) - connections
    text = f"{answers} of {len(NAT_PAUSES_S)} remote requests answered, {reconnections} reconnections"
    return Row(
        text,
        "",
        {"answers": answers, "reconnections": reconnections},
        missed_bounds({"all answered": answers == len(NAT_PAUSES_S)}),
    )


def _serve(fleet: ShapedFleet) -> None:
    """Train a small classifier on the node, and serve it there."""
    job = {
        "name": MODEL,
        "method": {"name": "fedavg"},
        "model": {"name": "mlp", "hidden": [64]},
        "data": {"name": "digits"},
        "train": {"rounds": 2},
    }
    fleet.api.submit(job).wait(timeout=START_TIMEOUT_S)
    fleet.api.serve(MODEL, nodes=NODE, timeout=START_TIMEOUT_S)


def _reported_month_bytes(fleet: ShapedFleet) -> int | None:
    """Return the bytes that the node has reported for this month, as `fogctl node show` displays them."""
    link = msgspec.to_builtins(fleet.client.ask(ReadNode(NODE))).get("link") or {}
    count: int | None = link.get("month_bytes")
    return count

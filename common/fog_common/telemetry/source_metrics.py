"""Turns what a node reports about its sources, the cameras and sensors that feed a model, into Prometheus samples.

The counts of a report become counters like the worker's own, so that the coordinator sums them over restarts. This
module does no I/O.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

from fog_common.telemetry.metrics import Samples, add_sample
from fog_common.wire.serving.sources import SourceState
from fog_common.wire.types import MAX_SAFE_INTEGER

SOURCE_COUNTER_PREFIX: Final = "source/"
"""A source's counters are named `source/NAME/COUNT`, where COUNT is a key of METRIC_BY_COUNT."""
METRIC_BY_COUNT: Final = {
    "answers": "fog_serving_source_answers_total",
    "dropped": "fog_serving_source_dropped_total",
    "faults": "fog_serving_source_faults_total",
    "events_sent": "fog_serving_events_sent_total",
    "events_dropped": "fog_serving_events_dropped_total",
}


def source_counters(reports: Iterable[SourceState]) -> dict[str, float]:
    """Return the counts of the reports as a worker's counters."""
    counters: dict[str, float] = {}
    for report in reports:
        counts = {"answers": report.answers, "dropped": report.dropped, "faults": sum(report.faults.values())}
        if report.events is not None:
            counts |= {"events_sent": report.events.sent, "events_dropped": report.events.dropped}
        counters |= {
            f"{SOURCE_COUNTER_PREFIX}{report.name}/{name}": float(min(count, MAX_SAFE_INTEGER))
            for name, count in counts.items()
        }
    return counters


def add_source_counter_samples(samples: Samples, job: str, node: str, counters: Mapping[str, float]) -> None:
    """Add the samples for counters that `source_counters` has named."""
    for name, value in counters.items():
        _, source, count = name.split("/")
        add_sample(samples, METRIC_BY_COUNT[count], value, job, node, source)


def add_source_gauge_samples(
    samples: Samples, job: str, node: str, reports: Iterable[SourceState], unreported: Iterable[str] = ()
) -> None:
    """Add the present state of a node's sources. One that is `unreported`, because no worker reads it, is not live."""

    def add(metric: str, source: str, value: float) -> None:
        add_sample(samples, metric, value, job, node, source)

    for name in unreported:
        add("fog_serving_source_live", name, False)
    for report in reports:
        is_live = report.state == "live"
        add("fog_serving_source_live", report.name, is_live)
        if is_live and report.lag_s is not None:
            add("fog_serving_source_lag_seconds", report.name, report.lag_s)
        if report.events is not None:
            add("fog_serving_events_connected", report.name, report.events.connected)
            add("fog_serving_events_queued", report.name, report.events.queued)

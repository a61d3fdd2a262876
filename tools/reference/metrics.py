"""Generates docs/reference/metrics.md, which lists the metrics that Prometheus can scrape, grouped by name prefix."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from fog_common.telemetry.metrics import METRICS, Metric
from tools.reference import markdown

INTRODUCTION: Final = """# Prometheus metrics

Every metric that the coordinator exports. An agent exports those of its own node and workers. [Monitor a \
fleet](../how-to/monitor.md) shows how
to scrape them. Units are seconds, bytes, joules, watts, and ratios from 0 to 1. A value that is not known is absent, \
never 0."""

PREFIXES_BY_GROUP: Final = {
    "Nodes": ("fog_node_", "fog_link_"),
    "Jobs": ("fog_job_", "fog_round_"),
    "Workers": ("fog_worker_",),
    "Serving": ("fog_serving_", "fog_rollout_"),
    "Machines": ("fog_machine", "fog_open_alarms", "fog_notifications_"),
}
DEFAULT_GROUP: Final = "The fleet"


def page() -> Iterator[str]:
    yield INTRODUCTION
    for group in (DEFAULT_GROUP, *PREFIXES_BY_GROUP):
        rows = [
            (f"`{metric.name}`", metric.kind, ", ".join(metric.labels), markdown.escape_text(metric.help))
            for metric in METRICS
            if _group_of(metric) == group
        ]
        yield from (f"## {group}", markdown.table(("Metric", "Type", "Labels", "Description"), rows))


def _group_of(metric: Metric) -> str:
    return next(
        (group for group, prefixes in PREFIXES_BY_GROUP.items() if metric.name.startswith(prefixes)), DEFAULT_GROUP
    )

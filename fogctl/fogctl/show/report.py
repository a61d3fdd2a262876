"""Formats the report on a model for the terminal. The coordinator has made its sentences."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from fog_common.wire.api.reports import ModelReport
from fogctl.show.classes import class_metric_lines, confusion_matrix_lines, detection_metric_lines
from fogctl.show.output import format_table

MAX_CLASSES_IN_BRIEF: Final = 12
"""A larger confusion matrix is shown only with the details."""
MAX_NODES_IN_BRIEF: Final = 4
"""The report's sentence names this many nodes. The details have a table if there are more."""


def with_plain_loss_names(metrics: Mapping[str, float]) -> dict[str, float]:
    """Return the metrics with the two losses named for a person, as those on the training and on the test examples."""
    plain_names = {"loss": "training loss", "rated_loss": "test loss"}
    return {plain_names.get(name, name): value for name, value in metrics.items()}


def report_lines(report: ModelReport, details: bool = False) -> list[str]:
    """Return the sentences and the confusion matrix. `details` adds the tables of all classes and nodes."""
    lines = [report.summary, *report.findings, *report.notes]
    if details:
        lines += class_metric_lines(report.class_metrics)
        lines += detection_metric_lines(report.detection_metrics)
        if len(report.nodes) > MAX_NODES_IN_BRIEF:
            lines += ["", *format_table(("node", report.metric), [(node.node, node.text) for node in report.nodes])]
    elif report.class_metrics and len(report.class_metrics.classes) <= MAX_CLASSES_IN_BRIEF:
        lines += confusion_matrix_lines(report.class_metrics)
    return lines

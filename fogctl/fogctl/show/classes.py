"""Formats the per-class metrics of a classifier or a detector, and a confusion matrix, for the summary of a training job."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from operator import attrgetter
from typing import Any, Final

import msgspec
from msgspec import UnsetType

from fog_common.wire.api.class_metrics import ClassMetrics, DetectionMetrics
from fogctl.show.output import align_columns, format_number, format_table, screen_width

MAX_CLASSES_SHOWN: Final = 30
"""The most classes in the table. If there are more, those with the lowest recall are shown."""
MARGIN: Final = 2
"""The characters that are kept free beside the matrix, so that the caller can indent it."""


def class_metric_lines(metrics: ClassMetrics | Mapping[str, Any] | UnsetType | None) -> list[str]:
    """Return both tables for a job's `class_metrics` or their JSON form, or no lines if there are no metrics."""
    if not metrics:
        return []
    class_metrics = msgspec.convert(metrics, ClassMetrics)
    classes, heading = _shown_classes(class_metrics, "recall")
    rows = [
        (
            class_info.name,
            str(class_info.examples),
            format_number(class_info.recall),
            format_number(class_info.precision),
            format_number(class_info.f1),
        )
        for class_info in classes
    ]
    return [
        "",
        f"{heading}:",
        *format_table(("class", "examples", "recall", "precision", "f1"), rows),
        *confusion_matrix_lines(class_metrics),
    ]


def _shown_classes(metrics: ClassMetrics | DetectionMetrics, figure: str) -> tuple[Sequence[Any], str]:
    """Return the classes to list, which are those with the lowest `figure` if there are many, and their heading."""
    heading = f"classes in the evaluation of round {metrics.round}"
    if len(metrics.classes) <= MAX_CLASSES_SHOWN:
        return metrics.classes, heading
    value = attrgetter(figure.lower())
    lowest = sorted(metrics.classes, key=lambda info: (value(info) is None, value(info)))[:MAX_CLASSES_SHOWN]
    heading += f", the {MAX_CLASSES_SHOWN} of {len(metrics.classes)} with the lowest {figure} (--json has all)"
    return lowest, heading


def confusion_matrix_lines(metrics: ClassMetrics) -> list[str]:
    """Format the matrix. Columns are headed by class names if the screen has room, and otherwise by class numbers."""
    if not metrics.confusion:
        return []
    names = [class_info.name for class_info in metrics.classes]
    class_numbers = [str(class_info.label) for class_info in metrics.classes]
    numbered_names = [
        label if label == name else f"{label} {name}" for label, name in zip(class_numbers, names, strict=True)
    ]
    for column_titles, row_titles in ((names, names), (class_numbers, numbered_names)):
        # Zipping the titles with the rows of the matrix gives each column with its title.
        widths = [
            max(len(title), *(len(str(count)) for count in column))
            for title, *column in zip(column_titles, *metrics.confusion, strict=True)
        ]
        table = [
            (title, *(str(cell).rjust(width) for cell, width in zip(cells, widths, strict=True)))
            for title, cells in (("", column_titles), *zip(row_titles, metrics.confusion, strict=True))
        ]
        lines = align_columns(table)
        if len(lines[0]) + MARGIN <= screen_width():  # a pipe has no width limit, hence the advice `| cat` below
            return ["", "confusion matrix (rows: true class, columns: predicted):", *lines]
    return ["", "confusion matrix: too wide for this screen; `| cat` or --json shows it"]


def detection_metric_lines(metrics: DetectionMetrics | Mapping[str, Any] | UnsetType | None) -> list[str]:
    """Return the table for a job's `detection_metrics` or their JSON form, or no lines if there are no metrics."""
    if not metrics:
        return []
    detection = msgspec.convert(metrics, DetectionMetrics)
    classes, heading = _shown_classes(detection, "AP50")
    rows = [
        (
            info.name,
            str(info.objects),
            "not rated" if info.ap50 is None else format_number(info.ap50),
            format_number(info.recall),
            format_number(info.precision),
        )
        for info in classes
    ]
    legend = [
        ("objects", "labelled in the held-out photos; a class without any is not rated"),
        ("AP50", "1 if all are found and outscore every wrong box; map50 is its mean"),
        ("recall", f"share of the objects that are found with a score of {detection.min_score:g} or more"),
        ("precision", "share of the boxes with such a score that are right"),
    ]
    return [
        "",
        f"{heading}:",
        *format_table(("class", "objects", "AP50", "recall", "precision"), rows),
        "",
        *(f"{term}: {meaning}" for term, meaning in legend),
    ]

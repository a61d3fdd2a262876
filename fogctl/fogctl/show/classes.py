"""The metrics of each class and the confusion matrix, for a person. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

import msgspec
from msgspec import UnsetType

from fog_common.wire.api.class_metrics import ClassMetrics
from fogctl.show.output import aligned, listing, number, screen_width

MOST_ROWS: Final = 30
"""Classes in the table; of more, those with the lowest recall are shown."""
MARGIN: Final = 2


def class_lines(metrics: ClassMetrics | Mapping[str, Any] | UnsetType | None) -> list[str]:
    """Return both tables for a status's `class_metrics` or its JSON; [] without any."""
    if not metrics:
        return []
    known = metrics if isinstance(metrics, ClassMetrics) else msgspec.convert(metrics, ClassMetrics)
    classes, head = known.classes, f"classes in the evaluation of round {known.round}"
    if len(classes) > MOST_ROWS:
        classes = tuple(sorted(classes, key=lambda each: (each.recall is None, each.recall))[:MOST_ROWS])
        head += f", the {MOST_ROWS} of {len(known.classes)} with the lowest recall (--json has all)"
    rows = [(each.name, str(each.examples), number(each.recall), number(each.precision), number(each.f1)) for each in classes]
    return ["", f"{head}:", *listing(("class", "examples", "recall", "precision", "f1"), rows), *_matrix_lines(known)]


def _matrix_lines(metrics: ClassMetrics) -> list[str]:
    """Columns have the names of the classes if the screen has room, otherwise their numbers."""
    if not metrics.confusion:
        return []
    names, labels = [each.name for each in metrics.classes], [str(each.label) for each in metrics.classes]
    numbered = [label if label == name else f"{label} {name}" for label, name in zip(labels, names, strict=True)]
    for columns, rows in ((names, names), (labels, numbered)):
        widths = [max(len(title), *(len(str(count)) for count in column)) for title, *column in zip(columns, *metrics.confusion, strict=True)]
        table = [
            (title, *(str(cell).rjust(width) for cell, width in zip(cells, widths, strict=True)))
            for title, cells in (("", columns), *zip(rows, metrics.confusion, strict=True))
        ]
        if len((lines := aligned(table))[0]) + MARGIN <= screen_width():
            return ["", "confusion matrix (rows: true class, columns: predicted):", *lines]
    return ["", "confusion matrix: too wide for this screen; `| cat` or --json shows it"]

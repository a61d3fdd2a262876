"""Formats the statistics of a data set that is spread over many nodes, for `fogctl data stats`.

There are statistics for each column, both over all nodes and on each. A node's distance says how far its values are
from those of the other nodes, from 0 (alike) to 1 (no overlap), and `farthest` is the column in which they differ most.
A finding is a ready-made sentence about something suspicious in the data.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from math import ceil, floor, log10
from typing import Final

from fog_common.config import unknown_name_message
from fog_common.errors import ConfigError
from fog_common.wire.api.data_stats import ColumnStats, DataFinding, DataStats
from fog_common.wire.clocks import format_utc
from fog_common.wire.data.data_stats import MIN_REPORTED_COUNT
from fog_common.wire.text import format_list
from fogctl.show.output import SPARKLINE_BARS, format_table

MAX_COLUMNS_SHOWN: Final = 40
MAX_FINDINGS_PER_KIND: Final = 10
BAR_WIDTH: Final = 40
_MAX_TIMESTAMP_S: Final = 1e11
"""A larger Unix time is shown as a number, not as a date."""


def stats_lines(stats: DataStats) -> list[str]:
    """Return the overview: a table of the columns, a table of the nodes, and the findings."""
    reporting_nodes = sum(bool(node.columns) for node in stats.nodes)
    total_text = f" of {len(stats.nodes)}" if reporting_nodes < len(stats.nodes) else ""
    node_word = "node" if len(stats.nodes) == 1 else "nodes"
    lines = [
        f"{stats.data}: {stats.rows} {'photos' if stats.objects else 'rows'} on {reporting_nodes}{total_text} {node_word}"
    ]
    if stats.objects:
        rows = [[entry.name, str(entry.photos), str(entry.boxes)] for entry in stats.objects]
        lines += ["", *format_table(("CLASS", "PHOTOS", "BOXES"), rows)]
    shown_columns = [
        column for index, column in enumerate(stats.columns) if index < MAX_COLUMNS_SHOWN or column.name == stats.label
    ]
    if shown_columns:
        rows = [
            [
                column.name,
                "label" if column.name == stats.label else column.kind,
                *_statistic_cells(column),
                _distribution_text(column),
            ]
            for column in shown_columns
        ]
        titles = ("COLUMN", "KIND", "MISSING", "MEAN", "DEVIATION", "MEDIAN", "VALUES")
        lines += ["", *format_table(titles, rows, optional_columns=("MEDIAN", "KIND"))]
        if hidden_count := len(stats.columns) - len(shown_columns):
            lines.append(f"and {hidden_count} more columns; --column or --json shows them")
    rows = [
        [node.node, str(node.rows or "-"), _format_distance(node.distance), node.farthest or "-"]
        for node in stats.nodes
    ]
    return [
        *lines,
        "",
        *format_table(("NODE", "ROWS", "DISTANCE", "FARTHEST IN"), rows),
        "",
        *_finding_lines(stats.findings),
    ]


def column_lines(stats: DataStats, name: str) -> list[str]:
    """Describe one column in detail. Raises ConfigError if no node has it."""
    if not stats.columns:
        return stats_lines(stats)
    names = [column.name for column in stats.columns]
    if name not in names:
        raise ConfigError(f"--column: {name!r}: {unknown_name_message(name, names, 'column')}")
    column = stats.columns[names.index(name)]
    bars = list(column.counts.items())
    if column.histogram is not None:
        edges = [_format_value(column, edge) for edge in column.histogram.edges]
        bin_titles = (f"below {edges[0]}", *(f"from {edge}" for edge in edges))
        bars = list(zip(bin_titles, column.histogram.counts, strict=True))
        nonempty_bins = [index for index, (_, count) in enumerate(bars) if count] or [0]
        bars = bars[nonempty_bins[0] : nonempty_bins[-1] + 1]
    max_count = max((count for _, count in bars), default=0) or 1
    bar_rows = [[text, str(count), "█" * ceil(BAR_WIDTH * count / max_count)] for text, count in bars]
    lines = format_table((name, "COUNT", ""), bar_rows) if bars else [name]
    rows = [
        [node.node, *_statistic_cells(each), _format_distance(each.distance), _distribution_text(each)]
        for node in stats.nodes
        for each in node.columns
        if each.name == name
    ]
    findings = [finding for finding in stats.findings if finding.column in ("", name)]
    return [
        *lines,
        "",
        *format_table(("NODE", "MISSING", "MEAN", "DEVIATION", "MEDIAN", "DISTANCE", "VALUES"), rows),
        "",
        *_finding_lines(findings),
    ]


def _finding_lines(findings: Sequence[DataFinding]) -> list[str]:
    count_by_kind = Counter[str]()
    lines = []
    for finding in findings:
        count_by_kind[finding.kind] += 1
        if count_by_kind[finding.kind] <= MAX_FINDINGS_PER_KIND:
            lines.append(finding.text)
    if hidden_count := len(findings) - len(lines):
        lines.append(f"and {hidden_count} more findings of these kinds; --json shows them")
    return lines or ["nothing stands out"]


def _statistic_cells(column: ColumnStats) -> list[str]:
    """Return the cells for missing values, mean, standard deviation and median.

    Nodes do not disclose counts below MIN_REPORTED_COUNT, so the number of missing values may be shown as a bound.
    `few_missing` is the number of nodes that withheld such a count, and `missing` is the sum over the others.
    """
    if not column.few_missing:
        missing = str(column.missing)
    elif column.missing:
        missing = f">{column.missing}"
    else:
        max_withheld = (MIN_REPORTED_COUNT - 1) * column.few_missing
        missing = f"<{max_withheld + 1}"
    if column.deviation is None:
        deviation = "-"
    elif column.kind == "time":
        deviation = f"{column.deviation / 3600:.3g} h"
    else:
        deviation = f"{column.deviation:.4g}"
    return [
        missing,
        _format_value(column, column.mean),
        deviation,
        _format_value(column, column.quartiles[1] if column.quartiles else None),
    ]


def _format_value(column: ColumnStats, value: float | None) -> str:
    if value is None:
        return "-"
    if column.kind == "time" and 0 <= value < _MAX_TIMESTAMP_S:
        return format_utc(value).removesuffix(" UTC")
    magnitude = floor(log10(abs(value))) if value else 0
    # Show enough digits for the deviation to be visible: 101325 ± 8 needs more than 20 ± 8.
    extra_digits = magnitude - floor(log10(column.deviation)) if column.deviation else 0
    integer_digits = magnitude + 1 if magnitude < 9 else 0  # from a billion on, an exponent is easier to read
    significant_digits = min(12, max(4, integer_digits, extra_digits + 2))
    return f"{value:.{significant_digits}g}"


def _distribution_text(column: ColumnStats) -> str:
    """Return the most frequent values of a categorical column, or a histogram with two bins to each character."""
    if column.histogram is None:
        return format_list([f"{word} {count}" for word, count in column.counts.items()]) or "-"
    counts = column.histogram.counts
    # The first and the last bin hold everything beyond the edges, and are not merged.
    merged_counts = [counts[0], *(sum(counts[index : index + 2]) for index in range(1, len(counts) - 1, 2)), counts[-1]]
    return "".join(
        SPARKLINE_BARS[ceil(len(SPARKLINE_BARS) * count / max(merged_counts)) - 1] if count else "·"
        for count in merged_counts
    )


def _format_distance(distance: float | None) -> str:
    return "-" if distance is None else f"{distance:.2f}"

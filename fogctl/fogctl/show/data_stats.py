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
from fogctl.show.output import format_table

MAX_COLUMNS_SHOWN: Final = 40
MAX_FINDINGS_PER_KIND: Final = 10
BARS: Final = "▁▂▃▄▅▆▇█"
BAR_WIDTH: Final = 40


def stats_lines(stats: DataStats) -> list[str]:
    """Return the overview: a table of the columns, a table of the nodes, and the findings."""
    reporting_nodes = sum(bool(node.columns) for node in stats.nodes)
    total_text = f" of {len(stats.nodes)}" if reporting_nodes < len(stats.nodes) else ""
    lines = [
        (
            f"{stats.data}: "
            f"{stats.rows} rows on {reporting_nodes}{total_text} {'node' if len(stats.nodes) == 1 else 'nodes'}"
        )
    ]
    if shown_columns := [
        each for index, each in enumerate(stats.columns) if index < MAX_COLUMNS_SHOWN or each.name == stats.label
    ]:
        rows = [
            [
                each.name,
                "label" if each.name == stats.label else each.kind,
                *_statistic_cells(each),
                _distribution_text(each),
            ]
            for each in shown_columns
        ]
        lines += [
            "",
            *format_table(
                ("COLUMN", "KIND", "MISSING", "MEAN", "DEVIATION", "MEDIAN", "VALUES"), rows, ("MEDIAN", "KIND")
            ),
        ]
        lines += (
            [f"and {more} more columns; --column or --json shows them"]
            if (more := len(stats.columns) - len(shown_columns))
            else []
        )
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
    column = next((each for each in stats.columns if each.name == name), None)
    if column is None:
        raise ConfigError(
            f"--column: {name!r}: {unknown_name_message(name, [each.name for each in stats.columns], 'column')}"
        )
    bars = list(column.counts.items())
    if column.histogram is not None:
        edges = [_format_value(column, edge) for edge in column.histogram.edges]
        bars = list(
            zip((f"below {edges[0]}", *(f"from {edge}" for edge in edges)), column.histogram.counts, strict=True)
        )
        nonempty_bins = [index for index, (_, count) in enumerate(bars) if count] or [0]
        bars = bars[nonempty_bins[0] : nonempty_bins[-1] + 1]
    max_count = max((count for _, count in bars), default=0) or 1
    lines = (
        format_table(
            (name, "COUNT", ""), [[text, str(count), "█" * ceil(BAR_WIDTH * count / max_count)] for text, count in bars]
        )
        if bars
        else [name]
    )
    node_columns = [(node.node, each) for node in stats.nodes for each in node.columns if each.name == name]
    rows = [
        [node, *_statistic_cells(each), _format_distance(each.distance), _distribution_text(each)]
        for node, each in node_columns
    ]
    findings = [each for each in stats.findings if each.column in ("", name)]
    return [
        *lines,
        "",
        *format_table(("NODE", "MISSING", "MEAN", "DEVIATION", "MEDIAN", "DISTANCE", "VALUES"), rows),
        "",
        *_finding_lines(findings),
    ]


def _finding_lines(findings: Sequence[DataFinding]) -> list[str]:
    count_by_kind, lines = Counter[str](), []
    for finding in findings:
        count_by_kind[finding.kind] += 1
        lines += [finding.text] if count_by_kind[finding.kind] <= MAX_FINDINGS_PER_KIND else []
    more = (
        [f"and {len(findings) - len(lines)} more findings of these kinds; --json shows them"]
        if len(lines) < len(findings)
        else []
    )
    return [*lines, *more] or ["nothing stands out"]


def _statistic_cells(column: ColumnStats) -> list[str]:
    """Return the cells for missing values, mean, standard deviation and median.

    Nodes do not disclose counts below MIN_REPORTED_COUNT, so the number of missing values may be shown as a bound.
    `few_missing` is the number of nodes that withheld such a count, and `missing` is the sum over the others.
    """
    missing = (
        f"<{column.missing + (MIN_REPORTED_COUNT - 1) * column.few_missing + 1}"
        if column.few_missing
        else str(column.missing)
    )
    if column.missing and column.few_missing:
        missing = f">{column.missing}"
    deviation = (
        "-"
        if column.deviation is None
        else f"{column.deviation / 3600:.3g} h"
        if column.kind == "time"
        else f"{column.deviation:.4g}"
    )
    return [
        missing,
        _format_value(column, column.mean),
        deviation,
        _format_value(column, column.quartiles[1] if column.quartiles else None),
    ]


def _format_value(column: ColumnStats, value: float | None) -> str:
    if value is None:
        return "-"
    if column.kind == "time" and 0 <= value < 1e11:
        return format_utc(value).removesuffix(" UTC")
    magnitude = floor(log10(abs(value))) if value else 0
    # Show enough digits for the deviation to be visible: 101325 ± 8 needs more than 20 ± 8.
    extra_digits = magnitude - floor(log10(column.deviation)) if column.deviation else 0
    return f"{value:.{min(12, max(4, magnitude + 1 if magnitude < 9 else 0, extra_digits + 2))}g}"


def _distribution_text(column: ColumnStats) -> str:
    """Return the most frequent values of a categorical column, or a histogram with two bins to each character."""
    if column.histogram is None:
        return format_list([f"{word} {count}" for word, count in column.counts.items()]) or "-"
    counts = column.histogram.counts
    # The first and the last bin hold everything beyond the edges, and are not merged.
    merged_counts = [counts[0], *(sum(counts[index : index + 2]) for index in range(1, len(counts) - 1, 2)), counts[-1]]
    return "".join(BARS[ceil(len(BARS) * count / max(merged_counts)) - 1] if count else "·" for count in merged_counts)


def _format_distance(distance: float | None) -> str:
    return "-" if distance is None else f"{distance:.2f}"

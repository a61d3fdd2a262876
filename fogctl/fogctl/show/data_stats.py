"""Statistics of a data set, for a person."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from math import ceil, floor, log10
from typing import Final

from fog_common.config import suggest
from fog_common.errors import ConfigError
from fog_common.wire.api.data_stats import ColumnStats, DataFinding, DataStats
from fog_common.wire.clocks import utc
from fog_common.wire.data.data_stats import LEAST_COUNT
from fog_common.wire.text import listed
from fogctl.show.output import listing

MOST_COLUMNS: Final = 40
MOST_FINDINGS: Final = 10
"""Of one kind."""
BARS: Final = "▁▂▃▄▅▆▇█"
BAR_WIDTH: Final = 40


def stats_lines(stats: DataStats) -> list[str]:
    giving = sum(bool(node.columns) for node in stats.nodes)
    of = f" of {len(stats.nodes)}" if giving < len(stats.nodes) else ""
    lines = [f"{stats.data}: {stats.rows} rows on {giving}{of} {'node' if len(stats.nodes) == 1 else 'nodes'}"]
    if shown := [each for at, each in enumerate(stats.columns) if at < MOST_COLUMNS or each.name == stats.label]:
        rows = [[each.name, "label" if each.name == stats.label else each.kind, *_figures(each), _values(each)] for each in shown]
        lines += ["", *listing(("COLUMN", "KIND", "MISSING", "MEAN", "DEVIATION", "MEDIAN", "VALUES"), rows, ("MEDIAN", "KIND"))]
        lines += [f"and {more} more columns; --column or --json shows them"] if (more := len(stats.columns) - len(shown)) else []
    rows = [[node.node, str(node.rows or "-"), _distance(node.distance), node.farthest or "-"] for node in stats.nodes]
    return [*lines, "", *listing(("NODE", "ROWS", "DISTANCE", "FARTHEST IN"), rows), "", *_findings(stats.findings)]


def column_lines(stats: DataStats, name: str) -> list[str]:
    """One column in detail. ConfigError if no node has it."""
    if not stats.columns:
        return stats_lines(stats)
    column = next((each for each in stats.columns if each.name == name), None)
    if column is None:
        raise ConfigError(f"--column: {name!r}: {suggest(name, [each.name for each in stats.columns], 'column')}")
    bars = list(column.counts.items())
    if column.histogram is not None:
        edges = [_value(column, edge) for edge in column.histogram.edges]
        bars = list(zip((f"below {edges[0]}", *(f"from {edge}" for edge in edges)), column.histogram.counts, strict=True))
        filled = [at for at, (_, count) in enumerate(bars) if count] or [0]
        bars = bars[filled[0] : filled[-1] + 1]
    most = max((count for _, count in bars), default=0) or 1
    lines = listing((name, "COUNT", ""), [[text, str(count), "█" * ceil(BAR_WIDTH * count / most)] for text, count in bars]) if bars else [name]
    own = [(node.node, each) for node in stats.nodes for each in node.columns if each.name == name]
    rows = [[node, *_figures(each), _distance(each.distance), _values(each)] for node, each in own]
    findings = [each for each in stats.findings if each.column in ("", name)]
    return [*lines, "", *listing(("NODE", "MISSING", "MEAN", "DEVIATION", "MEDIAN", "DISTANCE", "VALUES"), rows), "", *_findings(findings)]


def _findings(findings: Sequence[DataFinding]) -> list[str]:
    seen, lines = Counter[str](), []
    for finding in findings:
        seen[finding.kind] += 1
        lines += [finding.text] if seen[finding.kind] <= MOST_FINDINGS else []
    more = [f"and {len(findings) - len(lines)} more findings of these kinds; --json shows them"] if len(lines) < len(findings) else []
    return [*lines, *more] or ["nothing stands out"]


def _figures(column: ColumnStats) -> list[str]:
    """Missing values, mean, deviation and median."""
    missing = f"<{column.missing + (LEAST_COUNT - 1) * column.few_missing + 1}" if column.few_missing else str(column.missing)
    if column.missing and column.few_missing:
        missing = f">{column.missing}"
    deviation = "-" if column.deviation is None else f"{column.deviation / 3600:.3g} h" if column.kind == "time" else f"{column.deviation:.4g}"
    return [missing, _value(column, column.mean), deviation, _value(column, column.quartiles[1] if column.quartiles else None)]


def _value(column: ColumnStats, value: float | None) -> str:
    if value is None:
        return "-"
    if column.kind == "time" and 0 <= value < 1e11:
        return utc(value).removesuffix(" UTC")
    size = floor(log10(abs(value))) if value else 0
    finer = size - floor(log10(column.deviation)) if column.deviation else 0  # 101325 ± 8 needs more digits than 20 ± 8
    return f"{value:.{min(12, max(4, size + 1 if size < 9 else 0, finer + 2))}g}"


def _values(column: ColumnStats) -> str:
    """The most frequent words, or the histogram with two bins for each character."""
    if column.histogram is None:
        return listed([f"{word} {count}" for word, count in column.counts.items()]) or "-"
    counts = column.histogram.counts
    pairs = [counts[0], *(sum(counts[at : at + 2]) for at in range(1, len(counts) - 1, 2)), counts[-1]]
    return "".join(BARS[ceil(len(BARS) * count / max(pairs)) - 1] if count else "·" for count in pairs)


def _distance(distance: float | None) -> str:
    return "-" if distance is None else f"{distance:.2f}"

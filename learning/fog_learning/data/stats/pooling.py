"""Combines the statistics of all nodes, and measures how far each node is from the others. Does no I/O.

For privacy, nodes omit rare words and merge sparse bins, so some counts are estimated.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate
from math import exp, sqrt
from typing import Final

from msgspec.structs import replace

from fog_common.wire.api.data_stats import ColumnStats, Histogram
from fog_common.wire.data.data_stats import HISTOGRAM_BINS, ColumnSummary, DatasetSummary
from fog_common.wire.data.inputs import ColumnKind

BIN_RANGE_DEVIATIONS: Final = 4.0
"""Standard deviations on each side of the mean over all nodes that the equal-width bins cover."""
MAX_BIN_LIMIT: Final = 1e100
"""The largest magnitude of a histogram limit in a query."""

SummariesByNode = Mapping[str, DatasetSummary]


@dataclass(frozen=True, slots=True)
class PooledColumn:
    """The statistics of one column across all nodes."""

    overall: ColumnStats
    """The combined statistics of the nodes on which the column has its most common kind."""
    nodes: dict[str, ColumnStats]
    """The statistics of each node that has the column."""


def bin_limits(summaries: SummariesByNode) -> dict[str, tuple[float, float]]:
    """Return the range of the equal-width histogram bins for each column whose values vary."""
    limits = {}
    for name in _column_names(summaries):
        _, matching_nodes = _majority_kind(name, summaries)
        moments = _pooled_moments(name, matching_nodes)
        if moments is None:
            continue
        mean, deviation = moments
        if deviation > 0:
            limits[name] = (
                max(-MAX_BIN_LIMIT, mean - BIN_RANGE_DEVIATIONS * deviation),
                min(MAX_BIN_LIMIT, mean + BIN_RANGE_DEVIATIONS * deviation),
            )
    return limits


def pool_columns(summaries: SummariesByNode, limits: Mapping[str, tuple[float, float]]) -> list[PooledColumn]:
    """Combine the nodes' statistics for each column. `limits` are the histogram ranges that the query requested."""
    return [_pool_column(name, summaries, limits.get(name)) for name in _column_names(summaries)]


def is_comparable(column: ColumnStats) -> bool:
    """Whether nodes are expected to have similar values in this column, which is not so for times and ids."""
    return column.kind != "time" and column.name.lower() != "id"


def _column_names(summaries: SummariesByNode) -> list[str]:
    return list(dict.fromkeys(name for summary in summaries.values() for name in summary.columns))


def _majority_kind(name: str, summaries: SummariesByNode) -> tuple[ColumnKind, SummariesByNode]:
    """Return the column's most common kind, and the nodes on which it has that kind or is empty."""
    nodes_with_column = {node: summary for node, summary in summaries.items() if name in summary.columns}
    summaries_with_values = [summary for summary in nodes_with_column.values() if summary.value_count(name)]
    kinds = Counter(summary.columns[name].kind for summary in summaries_with_values or nodes_with_column.values())
    kind = kinds.most_common(1)[0][0]
    return kind, {
        node: summary
        for node, summary in nodes_with_column.items()
        if summary.columns[name].kind == kind or not summary.value_count(name)
    }


def _pooled_moments(name: str, summaries: SummariesByNode) -> tuple[float, float] | None:
    """Return the mean and standard deviation over all nodes, or None if no node reported them."""
    node_moments = [
        (summary.value_count(name), *moments)
        for summary in summaries.values()
        if (moments := summary.columns[name].moments) is not None
    ]
    if not node_moments:
        return None
    total = sum(count for count, _, _ in node_moments)
    _, first_mean, _ = node_moments[0]  # summing relative to this keeps a constant column's deviation at exactly 0
    mean = first_mean + sum(count / total * (node_mean - first_mean) for count, node_mean, _ in node_moments)
    variance = sum(
        count / total * (deviation**2 + (node_mean - mean) ** 2) for count, node_mean, deviation in node_moments
    )
    return mean, sqrt(variance)


def _pool_column(name: str, summaries: SummariesByNode, limits: tuple[float, float] | None) -> PooledColumn:
    kind, matching_nodes = _majority_kind(name, summaries)
    nodes = {
        node: _column_stats(name, summary.columns[name])
        for node, summary in summaries.items()
        if name in summary.columns
    }
    word_counts = Counter[str]()
    for node in matching_nodes:
        word_counts.update(nodes[node].counts)
    missing = sum(nodes[node].missing for node in matching_nodes)
    pooled = ColumnSummary(kind, missing, _pooled_moments(name, matching_nodes), dict(word_counts.most_common()))
    few_missing = sum(nodes[node].few_missing for node in matching_nodes)
    overall = replace(_column_stats(name, pooled), few_missing=few_missing)
    counts_by_node: dict[str, Sequence[float]] = {}
    if word_counts:
        word_counts_by_node = {node: nodes[node].counts for node in matching_nodes if nodes[node].counts}
        # One count per word, and a last one for the words that the node did not report.
        counts_by_node = {
            node: [
                *(node_counts.get(word, 0) for word in word_counts),
                matching_nodes[node].value_count(name) - sum(node_counts.values()),
            ]
            for node, node_counts in word_counts_by_node.items()
        }
    elif limits is not None:
        low, high = limits
        edges = tuple(low + (high - low) * index / HISTOGRAM_BINS for index in range(HISTOGRAM_BINS + 1))
        counts_by_node = {
            node: _estimate_bin_counts(summary.columns[name], summary.value_count(name), edges)
            for node, summary in matching_nodes.items()
            if summary.columns[name].bin_runs
        }
        nodes |= {
            node: replace(nodes[node], quartiles=_quartiles(node_counts, edges))
            for node, node_counts in counts_by_node.items()
            if nodes[node].deviation
        }
    total_counts = [sum(bin_counts) for bin_counts in zip(*counts_by_node.values(), strict=True)]
    if counts_by_node and not word_counts:
        overall = replace(
            overall,
            histogram=Histogram(edges=edges, counts=tuple(map(round, total_counts))),
            quartiles=_quartiles(total_counts, edges),
        )
    if len(counts_by_node) > 1 and is_comparable(overall):
        nodes |= {
            node: replace(nodes[node], distance=_distance(node_counts, total_counts, ordered=not word_counts))
            for node, node_counts in counts_by_node.items()
        }
    return PooledColumn(overall, nodes)


def _column_stats(name: str, column: ColumnSummary) -> ColumnStats:
    mean, deviation = column.moments or (None, None)
    few_missing = int(column.missing is None)
    return ColumnStats(
        name=name,
        kind=column.kind,
        missing=column.missing or 0,
        few_missing=few_missing,
        mean=mean,
        deviation=deviation,
        counts=column.category_counts,
    )


def _estimate_bin_counts(column: ColumnSummary, values: int, edges: Sequence[float]) -> list[float]:
    """Estimate how many of a node's `values` (their total number) fall into each bin.

    The counts of merged and unreported bins are divided among them by a normal distribution with the node's moments.
    """
    width = edges[1] - edges[0]
    mean, deviation = column.moments or (edges[HISTOGRAM_BINS // 2], 0.0)
    scale = max(deviation, width / 2) or 1.0
    bin_centres = [edges[0] + (index - 0.5) * width for index in range(HISTOGRAM_BINS + 2)]
    # The z-score is capped, so that no weight underflows to 0.
    weights = [exp(-(min(abs(centre - mean) / scale, 30.0) ** 2) / 2) for centre in bin_centres]
    runs: list[tuple[Sequence[int], int]] = [(range(first, end), count) for first, end, count in column.bin_runs]
    unreported_bins = sorted(set(range(HISTOGRAM_BINS + 2)).difference(*(bins for bins, _ in runs)))
    counts = [0.0] * (HISTOGRAM_BINS + 2)
    unreported_count = values - sum(count for _, count in runs)
    for bins, count in (*runs, (unreported_bins, unreported_count)):
        total_weight = sum(weights[index] for index in bins)
        for index in bins:
            counts[index] = count * (weights[index] / total_weight)
    return counts


def _quartiles(counts: Sequence[float], edges: Sequence[float]) -> tuple[float, ...]:
    """Interpolate the quartiles from a histogram. Return () if one lies outside the edges."""
    cumulative = list(accumulate(counts))
    quartiles = []
    for quantile in (0.25, 0.5, 0.75):
        target_count = quantile * cumulative[-1]
        index = next(index for index, count in enumerate(cumulative) if count >= target_count)
        if not 1 <= index <= HISTOGRAM_BINS:
            return ()
        low, high = edges[index - 1], edges[index]
        quartiles.append(low + (high - low) * (target_count - cumulative[index - 1]) / counts[index])
    return tuple(quartiles)


def _distance(node_counts: Sequence[float], total: Sequence[float], ordered: bool) -> float:
    """Return a node's distance from the others: Kolmogorov-Smirnov for ordered bins, total variation for words."""
    node_total = sum(node_counts)
    others_total = max(1.0, sum(total) - node_total)
    differences = [
        count / node_total - (total_count - count) / others_total
        for count, total_count in zip(node_counts, total, strict=True)
    ]
    distance = max(map(abs, accumulate(differences))) if ordered else sum(map(abs, differences)) / 2
    return round(min(1.0, distance), 4)

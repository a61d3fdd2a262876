"""The figures of all nodes as one table, and each node's distance from the others. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate
from math import exp, sqrt
from typing import Final

from msgspec.structs import replace

from fog_common.wire.api.data_stats import ColumnStats, Histogram
from fog_common.wire.data.data_stats import BINS, ColumnFigures, NodeFigures
from fog_common.wire.data.inputs import ColumnKind

SPAN: Final = 4.0
"""Standard deviations on each side of the fleet's mean that the equal bins cover."""
WIDEST: Final = 1e100
"""Of a limit in a query."""

Fleet = Mapping[str, NodeFigures]


@dataclass(frozen=True, slots=True)
class PooledColumn:
    fleet: ColumnStats
    """Of the nodes on which the column has its usual kind."""
    nodes: dict[str, ColumnStats]
    """Of all nodes that have the column."""


def bin_limits(fleet: Fleet) -> dict[str, tuple[float, float]]:
    """Column -> the ends of its equal bins, for those whose values vary."""
    found = {name: _moments(name, _usual(name, fleet)[1]) for name in _names(fleet)}
    return {
        name: (max(-WIDEST, both[0] - SPAN * both[1]), min(WIDEST, both[0] + SPAN * both[1])) for name, both in found.items() if both and both[1] > 0
    }


def pooled(fleet: Fleet, limits: Mapping[str, tuple[float, float]]) -> list[PooledColumn]:
    """Join the nodes' figures. limits: those with which the histograms were asked for."""
    return [_column(name, fleet, limits.get(name)) for name in _names(fleet)]


def is_compared(column: ColumnStats) -> bool:
    """Whether nodes are expected to have like values in it, which they are not in times and ids."""
    return column.kind != "time" and column.name.lower() != "id"


def _names(fleet: Fleet) -> list[str]:
    return list(dict.fromkeys(name for figures in fleet.values() for name in figures.columns))


def _usual(name: str, fleet: Fleet) -> tuple[ColumnKind, Fleet]:
    """(the kind that the column has on most nodes with values, the nodes on which it has that kind or is empty)."""
    having = {node: figures for node, figures in fleet.items() if name in figures.columns}
    kinds = Counter(figures.columns[name].kind for figures in [each for each in having.values() if each.values(name)] or having.values())
    kind = kinds.most_common(1)[0][0]
    return kind, {node: figures for node, figures in having.items() if figures.columns[name].kind == kind or not figures.values(name)}


def _moments(name: str, fleet: Fleet) -> tuple[float, float] | None:
    """(mean, standard deviation) of all values."""
    parts = [(figures.values(name), *both) for figures in fleet.values() if (both := figures.columns[name].moments) is not None]
    if not parts:
        return None
    total, origin = sum(part[0] for part in parts), parts[0][1]
    mean = origin + sum(count / total * (own - origin) for count, own, _ in parts)
    return mean, sqrt(sum(count / total * (deviation**2 + (own - mean) ** 2) for count, own, deviation in parts))


def _column(name: str, fleet: Fleet, limits: tuple[float, float] | None) -> PooledColumn:
    kind, alike = _usual(name, fleet)
    nodes = {node: _own(name, figures.columns[name]) for node, figures in fleet.items() if name in figures.columns}
    mean, deviation = _moments(name, alike) or (None, None)
    counts = Counter[str]()
    for node in alike:
        counts.update(nodes[node].counts)
    missing, few = sum(nodes[node].missing for node in alike), sum(nodes[node].few_missing for node in alike)
    whole = ColumnStats(name=name, kind=kind, missing=missing, few_missing=few, mean=mean, deviation=deviation, counts=dict(counts.most_common()))
    shares: dict[str, Sequence[float]] = {}
    if counts:
        told = {node: nodes[node].counts for node in alike if nodes[node].counts}
        shares = {node: [*(own.get(word, 0) for word in counts), alike[node].values(name) - sum(own.values())] for node, own in told.items()}
    elif limits is not None:
        edges = tuple(limits[0] + (limits[1] - limits[0]) * at / BINS for at in range(BINS + 1))
        shares = {node: _spread(each.columns[name], each.values(name), edges) for node, each in alike.items() if each.columns[name].runs}
        nodes |= {node: replace(nodes[node], quartiles=_quartiles(own, edges)) for node, own in shares.items() if nodes[node].deviation}
    total = [sum(each) for each in zip(*shares.values(), strict=True)]
    if shares and not counts:
        whole = replace(whole, histogram=Histogram(edges=edges, counts=tuple(map(round, total))), quartiles=_quartiles(total, edges))
    if len(shares) > 1 and is_compared(whole):
        nodes |= {node: replace(nodes[node], distance=_distance(own, total, ordered=not counts)) for node, own in shares.items()}
    return PooledColumn(whole, nodes)


def _own(name: str, column: ColumnFigures) -> ColumnStats:
    mean, deviation = column.moments or (None, None)
    few = int(column.missing is None)
    return ColumnStats(name=name, kind=column.kind, missing=column.missing or 0, few_missing=few, mean=mean, deviation=deviation, counts=column.words)


def _spread(column: ColumnFigures, values: int, edges: Sequence[float]) -> list[float]:
    """A count for each bin. Values in joined bins, and those that are left out, are spread as a normal distribution with the node's moments."""
    width = edges[1] - edges[0]
    mean, deviation = column.moments or (edges[BINS // 2], 0.0)
    scale = max(deviation, width / 2) or 1.0
    weights = [exp(-(min(abs(edges[0] + (at - 0.5) * width - mean) / scale, 30.0) ** 2) / 2) for at in range(BINS + 2)]
    parts: list[tuple[Sequence[int], int]] = [(range(first, end), count) for first, end, count in column.runs]
    untold = sorted(set(range(BINS + 2)).difference(*(bins for bins, _ in parts)))
    counts = [0.0] * (BINS + 2)
    for bins, count in (*parts, (untold, values - sum(count for _, count in parts))):
        total = sum(weights[at] for at in bins)
        for at in bins:
            counts[at] = count * (weights[at] / total)
    return counts


def _quartiles(counts: Sequence[float], edges: Sequence[float]) -> tuple[float, ...]:
    """() if one of them lies in an outer bin."""
    below, found = list(accumulate(counts)), []
    for share in (0.25, 0.5, 0.75):
        wanted = share * below[-1]
        at = next(at for at, count in enumerate(below) if count >= wanted)
        if not 1 <= at <= BINS:
            return ()
        found.append(edges[at - 1] + (edges[at] - edges[at - 1]) * (wanted - below[at - 1]) / counts[at])
    return tuple(found)


def _distance(own: Sequence[float], total: Sequence[float], ordered: bool) -> float:
    """Between a node and the others: that of Kolmogorov and Smirnov for bins, and the total variation for words."""
    ours, theirs = sum(own), max(1.0, sum(total) - sum(own))
    gaps = [count / ours - (both - count) / theirs for count, both in zip(own, total, strict=True)]
    return round(min(1.0, max(map(abs, accumulate(gaps))) if ordered else sum(map(abs, gaps)) / 2), 4)

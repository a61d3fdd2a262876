"""The heat map of a number for each pair of nodes: its order, and its picture. The caller brings matplotlib."""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from fog_common.wire.api.slots import PairsShown

if TYPE_CHECKING:
    from matplotlib.axes import Axes


def grouped(pairs: PairsShown) -> PairsShown:
    """The same with nodes of high numbers side by side: the leaves of a clustering by average linkage."""
    groups = {slot: [slot] for slot in range(len(pairs.nodes))}
    sums = {(a, b): pairs.values[a][b] for b in groups for a in range(b)}
    while sums:
        a, b = max(sums, key=lambda two: sums[two] / (len(groups[two[0]]) * len(groups[two[1]])))
        groups[a] += groups.pop(b)
        del sums[a, b]
        for other in groups.keys() - {a}:
            sums[min(a, other), max(a, other)] += sums.pop((min(b, other), max(b, other)))
    order = groups[0]
    return replace(pairs, nodes=tuple(pairs.nodes[a] for a in order), values=tuple(tuple(pairs.values[a][b] for b in order) for a in order))


def value_range(pairs: PairsShown) -> tuple[float, float]:
    """Lowest and highest number of two different nodes."""
    values = [value for slot, row in enumerate(pairs.values) for value in row[:slot]]
    return min(values), max(values)


def draw_pairs(axes: Axes, pairs: PairsShown) -> None:
    """The diagonal stays empty, so that the colours span the other numbers."""
    shown = grouped(pairs)
    cells = [[float("nan") if a == b else value for b, value in enumerate(row)] for a, row in enumerate(shown.values)]
    image = axes.imshow(cells, aspect="auto")
    places, size = range(len(shown.nodes)), min(9.0, 360 / len(shown.nodes))
    axes.set_xticks(places, shown.nodes, rotation=90, fontsize=size)
    axes.set_yticks(places, shown.nodes, fontsize=size)
    axes.set_title(f"{pairs.title}, round {pairs.round}")
    axes.figure.colorbar(image, ax=axes, shrink=0.7)

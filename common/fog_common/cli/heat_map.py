"""Orders and draws the heat map of a symmetric matrix with a value from -1 to 1 for each pair of a job's nodes.

The caller imports matplotlib and passes in the axes.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from fog_common.wire.api.slots import PairMatrixInfo

if TYPE_CHECKING:
    from matplotlib.axes import Axes


def order_by_clustering(pairs: PairMatrixInfo) -> PairMatrixInfo:
    """Reorder the matrix so that nodes with high mutual values are adjacent.

    The new order is that of the leaves of an agglomerative clustering with average linkage.
    """
    # A group is keyed by its lowest node index. `linkage_sums[a, b]`, with a < b, sums the values between two groups.
    groups = {index: [index] for index in range(len(pairs.nodes))}
    linkage_sums = {(a, b): pairs.values[a][b] for b in groups for a in range(b)}

    def mean_linkage(pair: tuple[int, int]) -> float:
        first, second = pair
        return linkage_sums[pair] / (len(groups[first]) * len(groups[second]))

    # Merge the two groups with the highest mean value between their members, until one group is left.
    while linkage_sums:
        a, b = max(linkage_sums, key=mean_linkage)
        groups[a] += groups.pop(b)
        del linkage_sums[a, b]
        for other in groups.keys() - {a}:
            linkage_sums[min(a, other), max(a, other)] += linkage_sums.pop((min(b, other), max(b, other)))
    order = groups[0]
    return replace(
        pairs,
        nodes=tuple(pairs.nodes[a] for a in order),
        values=tuple(tuple(pairs.values[a][b] for b in order) for a in order),
    )


def value_range(pairs: PairMatrixInfo) -> tuple[float, float]:
    """Return the lowest and the highest value off the diagonal."""
    values = [value for index, row in enumerate(pairs.values) for value in row[:index]]
    return min(values), max(values)


def draw_pairs(axes: Axes, pairs: PairMatrixInfo) -> None:
    """Draw the heat map. The diagonal stays empty, so that the colour scale spans the other values."""
    ordered = order_by_clustering(pairs)
    cells = [[float("nan") if a == b else value for b, value in enumerate(row)] for a, row in enumerate(ordered.values)]
    image = axes.imshow(cells, aspect="auto")
    ticks = range(len(ordered.nodes))
    font_size = min(9.0, 360 / len(ordered.nodes))  # the labels of an axis share at most 360 points
    axes.set_xticks(ticks, ordered.nodes, rotation=90, fontsize=font_size)
    axes.set_yticks(ticks, ordered.nodes, fontsize=font_size)
    axes.set_title(f"{pairs.title}, round {pairs.round}")
    axes.figure.colorbar(image, ax=axes, shrink=0.7)

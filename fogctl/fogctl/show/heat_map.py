"""Draws a heat map of characters for a job's summary in the terminal.

Some learning methods report a matrix with a value for each pair of nodes, such as how alike they are. The nodes are
reordered so that similar ones are adjacent, and the diagonal is drawn as backslashes.
"""

from __future__ import annotations

from typing import Final

from fog_common.cli.heat_map import order_by_clustering, value_range
from fog_common.wire.api.slots import PairMatrixInfo
from fogctl.show.output import screen_width

SHADES: Final = "·░▒▓█"
MAX_ROWS: Final = 64
MARGIN: Final = 4
"""The characters that a line needs besides the node's name and the cells."""


def heat_map_lines(pairs: PairMatrixInfo | None) -> list[str]:
    """Draw the matrix, or return no lines if there is none. The shades divide the range of the values evenly."""
    if pairs is None:
        return []
    heading = f"{pairs.title}, round {pairs.round}"
    name_width = max(map(len, pairs.nodes))
    cell_width = min(2, (screen_width() - name_width - MARGIN) // len(pairs.nodes))
    if cell_width < 1 or len(pairs.nodes) > MAX_ROWS:
        return [f"{heading}: too many for this screen; see `fogctl job plot`, or --json"]
    grouped_pairs = order_by_clustering(pairs)
    low, high = value_range(pairs)

    def shade(value: float) -> str:
        if high > low:
            level = int(len(SHADES) * (value - low) / (high - low))
            return SHADES[min(len(SHADES) - 1, level)]
        return SHADES[len(SHADES) // 2]

    cells = [
        "".join(("\\" if i == j else shade(value)) * cell_width for j, value in enumerate(row))
        for i, row in enumerate(grouped_pairs.values)
    ]
    rows = [f"{node.ljust(name_width)}  {line}" for node, line in zip(grouped_pairs.nodes, cells, strict=True)]
    return [f"{heading}:", *rows, f"{low:.2f} {SHADES} {high:.2f}; columns in the order of the rows"]

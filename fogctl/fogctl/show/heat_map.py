"""A number for each pair of a job's nodes, as a heat map of characters."""

from __future__ import annotations

from typing import Final

from fog_common.cli.heat_map import grouped, value_range
from fog_common.wire.api.slots import PairsShown
from fogctl.show.output import screen_width

SHADES: Final = "·░▒▓█"
MOST_ROWS: Final = 64
MARGIN: Final = 4
"""Characters of a line beside name and cells."""


def heat_map_lines(pairs: PairsShown | None) -> list[str]:
    """[] for a job without pairs. The shades divide the range of the numbers evenly."""
    if pairs is None:
        return []
    head, named = f"{pairs.title}, round {pairs.round}", max(map(len, pairs.nodes))
    width = min(2, (screen_width() - named - MARGIN) // len(pairs.nodes))
    if width < 1 or len(pairs.nodes) > MOST_ROWS:
        return [f"{head}: too many for this screen; see `fogctl job plot`, or --json"]
    shown, (low, high) = grouped(pairs), value_range(pairs)

    def shade(value: float) -> str:
        return SHADES[min(len(SHADES) - 1, int(len(SHADES) * (value - low) / (high - low)))] if high > low else SHADES[len(SHADES) // 2]

    cells = ["".join(("\\" if a == b else shade(value)) * width for b, value in enumerate(row)) for a, row in enumerate(shown.values)]
    rows = [f"{node.ljust(named)}  {line}" for node, line in zip(shown.nodes, cells, strict=True)]
    return [f"{head}:", *rows, f"{low:.2f} {SHADES} {high:.2f}; columns in the order of the rows"]

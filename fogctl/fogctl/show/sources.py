"""What each source of a model is worth, as text."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from fog_common.wire.api.jobs import Figure, SourceShown
from fogctl.show.output import figure_text, label

SHOWN: Final = 12
"""Sources in a table; of more, those that add most and those that add least."""


def gain(adds: float, figure: Figure) -> str:
    """'adds 0.3 points' to a ratio, 'improves rmse by 0.0123' for any other number."""
    if figure.most == 1 and not figure.unit:
        return f"adds {round(100 * adds, 1) + 0.0:.1f} points"  # + 0.0: not -0.0
    return f"improves {label(figure)} by {figure_text(adds, figure.unit) if figure.unit else f'{adds:.4g}'}"


def source_rows(sources: Sequence[SourceShown], headline: Sequence[Figure], details: bool = True) -> list[tuple[str, str]]:
    """('source camera-4', 'adds 0.3 points, costs 21 % of the bytes'), the one that adds most first. details: include weight, node and round."""
    order = sorted(sources, key=lambda source: (source.adds is None, -(source.adds or 0.0)))
    rows = [(f"source {source.name}", _worth(source, headline, details)) for source in order]
    if (more := len(rows) - SHOWN) > 0:
        half = SHOWN // 2
        return [*rows[:half], (f"{more} more sources", "--json names them"), *rows[-half:]]
    return rows


def _worth(source: SourceShown, headline: Sequence[Figure], details: bool) -> str:
    parts = [gain(source.adds, headline[0]) if source.adds is not None and headline else "contribution unknown"]
    if source.bytes_ratio is not None:
        parts.append(f"costs {'at most ' if source.serves else ''}{100 * source.bytes_ratio:.0f} % of the bytes")
    if source.share is not None and details:
        parts.append(f"has {100 * source.share:.0f} % of the weights")
    if source.present is False:
        parts.append("not in the last round")
    if not details:
        return ", ".join(parts)
    where = f"{source.node}, which serves {', '.join(source.serves)}, too" if source.serves else source.node
    return f"{', '.join(parts)} ({where}{f'; round {source.round}' if source.round is not None else ''})"


def extremes_text(sources: Sequence[SourceShown], headline: Sequence[Figure]) -> str:
    """'blurred adds 4.2 points, cropped adds 0.3 points'; '' without sources."""
    return ", ".join(f"{source.name} {gain(source.adds, headline[0])}" for source in sources if source.adds is not None and headline)

"""Prints the chain of a cut model."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from fog_common.wire.api.plans import Chain
from fog_common.wire.text import format_list
from fogctl.show.output import format_bytes, format_step_time, format_table

MEASURED_COLUMNS: Final[tuple[tuple[str, str, Callable[[Any], str]], ...]] = (
    ("busy", "busy_ratio", "{:.0%}".format),
    ("sent", "sent_bytes", format_bytes),
    ("round trip", "rtt_s", format_step_time),
)


def chain_lines(chain: Chain) -> list[str]:
    """Return a table of the parts. For a part on several nodes, each measurement is the largest."""
    columns = ["part", "nodes", "layers", "needs"]
    rows = [
        [part.name, format_list([each.node for each in part.nodes], 3), part.span, f"{part.memory_bytes / 1e6:.0f} MB"]
        for part in chain.parts
    ]
    for title, name, text in MEASURED_COLUMNS:
        values = [[value for each in part.nodes if (value := getattr(each, name)) is not None] for part in chain.parts]
        if any(values):
            columns.append(title)
            rows = [[*row, text(max(known)) if known else "-"] for row, known in zip(rows, values, strict=True)]
    return [*format_table(columns, rows), chain.text]

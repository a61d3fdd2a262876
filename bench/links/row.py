"""The result of one scenario of the benchmark of bad links, and the Markdown table of all results.

The table compares foglearn with a baseline, the plain copy, which transfers the same bytes over an equal link.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import msgspec

HEADER: Final = "| Scenario | foglearn | Plain copy |\n|---|---|---|"


class Row(msgspec.Struct, frozen=True):
    """The result of one scenario."""

    ours: str
    """foglearn's result in words."""
    plain: str = ""
    """The plain copy's result in words, if the scenario has one."""
    figures: dict[str, float] = {}
    """The measured values by name."""
    missed: list[str] = []
    """A description of each bound (a limit that the benchmark sets) that foglearn missed."""

    def markdown(self, scenario: str) -> str:
        missed_text = f". **Missed:** {'; '.join(self.missed)}" if self.missed else ""
        return f"| `{scenario}` | {self.ours}{missed_text} | {self.plain} |"


def missed_bounds(bounds: dict[str, bool]) -> list[str]:
    """Return the bounds that do not hold, given each bound's description and whether it holds."""
    return [bound for bound, is_met in bounds.items() if not is_met]


def format_table(rows: Mapping[str, Row]) -> str:
    return "\n".join([HEADER, *(row.markdown(scenario) for scenario, row in rows.items())])

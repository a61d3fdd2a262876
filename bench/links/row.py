"""The result of a scenario, and the table of all of them."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import msgspec

HEADER: Final = "| Scenario | foglearn | Plain copy |\n|---|---|---|"


class Row(msgspec.Struct, frozen=True):
    """A scenario's outcome: in words for foglearn and for the plain copy, as figures, and the bounds that it missed."""

    ours: str
    plain: str = ""
    figures: dict[str, float] = {}
    missed: list[str] = []

    def markdown(self, scenario: str) -> str:
        missed_text = f". **Missed:** {'; '.join(self.missed)}" if self.missed else ""
        return f"| `{scenario}` | {self.ours}{missed_text} | {self.plain} |"


def missed_bounds(bounds: dict[str, bool]) -> list[str]:
    """Return the bounds that do not hold."""
    return [bound for bound, is_met in bounds.items() if not is_met]


def format_table(rows: Mapping[str, Row]) -> str:
    return "\n".join([HEADER, *(row.markdown(scenario) for scenario, row in rows.items())])

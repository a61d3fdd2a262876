"""Formats the trivial baseline that is shown beside a result."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

import msgspec
from msgspec import UnsetType

from fog_common.wire.api.baselines import Baseline
from fogctl.show.output import format_number

NOT_BEATEN_WARNING: Final = "the model is no better than that; try another model or more data"


def baseline_rows(baseline: Baseline | Mapping[str, Any] | UnsetType | None) -> list[tuple[str, str]]:
    """Return a row with the best baseline of a comparison or its JSON form, and a warning unless the model beats it."""
    if not baseline:
        return []
    comparison = msgspec.convert(baseline, Baseline)
    best = comparison.predictions[0]
    rows = [("baseline", f"{comparison.metric} {format_number(best.value)} with {best.title}")]
    return rows if comparison.beaten else [*rows, ("warning", NOT_BEATEN_WARNING)]


def baseline_lines(baseline: Baseline | Mapping[str, Any] | UnsetType | None) -> list[str]:
    return [f"{title}: {text}" for title, text in baseline_rows(baseline)]

"""What a protocol reports beside its results: counts of the updates that it does not use, and notes for the user."""

from __future__ import annotations

from typing import Final

from fog_common.runtime.machine import ReportMetric

BAD_UPDATE: Final = ReportMetric("updates", 1, "bad")
"""Counts a message that is invalid, or that its sender may not send."""
LATE_UPDATE: Final = ReportMetric("updates", 1, "late")
REPEATED_UPDATE: Final = ReportMetric("updates", 1, "repeated")
TROUBLED_UPDATE: Final = ReportMetric("updates", 1, "troubled")
"""Counts an update that is missing because its trainer had an error."""


def join_notes(*notes: str | None) -> str:
    """Return one status note made of those that are not empty."""
    return "; ".join(filter(None, notes))

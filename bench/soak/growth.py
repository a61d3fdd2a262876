"""Decides whether something has grown during a soak run.

Only quiet samples count, and of a process only those of its last life. The median of the last quarter of that time is
compared with that of the second quarter. The first is left out, because caches and stores fill in it. What is still filling
in the second has `settled` if it no longer rises at the tolerated rate from the third to the last.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from statistics import median
from typing import Final, Literal

from msgspec import Struct

from bench.soak.records import Record, Sample
from bench.soak.retention import BOUNDS

MIN_LIFE_S: Final = 1800.0
"""A shorter life says too little, and is not judged."""
MEMORY_TOLERANCE_MB: Final = 2.0
DISK_TOLERANCE_MB: Final = 0.05
COUNT_TOLERANCE: Final = 1.0
STATE_TOLERANCE: Final = 0.2
"""The fraction by which a state folder may differ, since the jobs that it keeps are not always of the same kinds."""


class Trend(Struct, frozen=True):
    subject: str
    quantity: str
    minutes: float
    """How long the subject has lived."""
    early: float | None
    late: float | None
    verdict: Literal["level", "settled", "bounded", "grows", "too short", "never quiet"]
    bound: str = ""


def find_trends(records: Sequence[Record]) -> list[Trend]:
    samples_by_subject: dict[str, list[Sample]] = defaultdict(list)
    for record in records:
        if isinstance(record, Sample):
            samples_by_subject[record.subject].append(record)
    trends = []
    for samples in samples_by_subject.values():
        last_life = [sample for sample in samples if sample.pid == samples[-1].pid]
        quantities = {quantity for sample in last_life for quantity in sample.values} - {"cpu_s"}
        trends += [_trend(last_life, quantity) for quantity in sorted(quantities)]
    return trends


def _trend(samples: Sequence[Sample], quantity: str) -> Trend:
    subject, born_at = samples[0].subject, samples[0].at
    life_s = samples[-1].at - born_at

    def median_between(start: float, end: float) -> float | None:
        window = [s for s in samples if s.is_quiet and start * life_s <= s.at - born_at <= end * life_s]
        return median(sample.values.get(quantity, 0.0) for sample in window) if window else None

    early, late = median_between(0.25, 0.5), median_between(0.75, 1.0)
    measured = (subject, quantity, life_s / 60, early, late)
    if life_s < MIN_LIFE_S:
        return Trend(*measured, "too short")
    if early is None or late is None:
        return Trend(*measured, "never quiet")
    tolerance = _tolerance(subject, quantity, early)
    if late - early <= tolerance:
        return Trend(*measured, "level")
    bound = BOUNDS.get(quantity)
    if bound is not None and late <= bound.limit:
        return Trend(*measured, "bounded", f"{bound.limit:g}: {bound.reason}")
    if (middle := median_between(0.5, 0.75)) is not None and late - middle <= tolerance / 2:
        return Trend(*measured, "settled")
    return Trend(*measured, "grows")


def _tolerance(subject: str, quantity: str, early: float) -> float:
    if quantity == "memory MB":
        return MEMORY_TOLERANCE_MB
    absolute = DISK_TOLERANCE_MB if quantity.endswith(" MB") else COUNT_TOLERANCE
    return max(absolute, STATE_TOLERANCE * early) if subject.endswith(" state") else absolute

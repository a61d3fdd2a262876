"""What must hold of a job with `participation`, beside its book: exactly the chosen slots train, and they are counted."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import Any

from fog_learning.job.participation import lot
from fog_learning.job.sections import JobFile


def unlike_the_draw(job: JobFile, slots: int, trainings: Collection[tuple[int, int]], rounds: Iterable[Mapping[str, Any]]) -> list[str]:
    """Violations in rounds during which all tasks were live. trainings: (slot, round) of all that ran; rounds: as fogctl prints them."""
    assert job.participation is not None
    violations = []
    for record in rounds:
        number = record["round"]
        lots = sorted((lot(job.seed, number, slot), slot) for slot in range(slots))
        everyone = job.data.arrive is not None and number == job.train.rounds  # rows must not be left waiting
        drawn = sorted(slot for _, slot in lots[: slots if everyone else job.participation.among(slots)])
        if (trained := [slot for slot in range(slots) if (slot, number) in trainings]) != drawn:
            violations.append(f"round {number}: slots {trained} trained, the seed chooses {drawn}")
        if record["absent"]:
            violations.append(f"round {number}: slots {record['absent']} are shown as absent, though all were live")
    return violations

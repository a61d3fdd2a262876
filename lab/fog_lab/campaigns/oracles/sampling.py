"""An additional check for jobs with client sampling: exactly the sampled slots train, and they are counted."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import Any

from fog_learning.job.participation import random_draw
from fog_learning.job.sections import JobFile


def sampling_violations(
    job: JobFile, slots: int, trainings: Collection[tuple[int, int]], rounds: Iterable[Mapping[str, Any]]
) -> list[str]:
    """Check rounds during which all tasks were live.

    `trainings` holds the (slot, round) of every training that ran, and `rounds` holds the records as fogctl prints
    them.
    """
    assert job.participation is not None
    violations = []
    for record in rounds:
        round_number = record["round"]
        draws = sorted((random_draw(job.seed, round_number, slot), slot) for slot in range(slots))
        all_must_train = (
            job.data.arrive is not None and round_number == job.train.rounds
        )  # rows must not be left waiting
        sampled_slots = sorted(
            slot for _, slot in draws[: slots if all_must_train else job.participation.sample_size(slots)]
        )
        if (trained := [slot for slot in range(slots) if (slot, round_number) in trainings]) != sampled_slots:
            violations.append(f"round {round_number}: slots {trained} trained, the seed chooses {sampled_slots}")
        if record["absent"]:
            violations.append(
                f"round {round_number}: slots {record['absent']} are shown as absent, though all were live"
            )
    return violations

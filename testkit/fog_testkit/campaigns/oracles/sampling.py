"""An additional check of a simulated job with client sampling: exactly the sampled slots train, and they are counted.

A slot is one node's numbered part of the training data. Each round samples the slots with the lowest seeded draws.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import Any

from fog_learning.job.participation import random_draw
from fog_learning.job.sections import JobFile


def sampling_violations(
    job: JobFile, slots: int, trainings: Collection[tuple[int, int]], rounds: Iterable[Mapping[str, Any]]
) -> list[str]:
    """Check rounds during which the coordinator considered no node to be gone.

    `slots` is the number of slots, and `trainings` holds the (slot, round) of every training that ran. `rounds` holds
    the rounds' records from the job's status.
    """
    assert job.participation is not None
    violations = []
    for record in rounds:
        round_number = record["round"]
        draws = sorted((random_draw(job.seed, round_number, slot), slot) for slot in range(slots))
        # If examples arrive over time, all slots train in the last round, so that no example is left unused.
        all_must_train = job.data.arrive is not None and round_number == job.train.rounds
        sample_size = slots if all_must_train else job.participation.sample_size(slots)
        sampled_slots = sorted(slot for _, slot in draws[:sample_size])
        trained = [slot for slot in range(slots) if (slot, round_number) in trainings]
        if trained != sampled_slots:
            violations.append(f"round {round_number}: slots {trained} trained, the seed chooses {sampled_slots}")
        # A slot that was merely not sampled must not be listed as absent.
        if record["absent"]:
            violations.append(
                f"round {round_number}: slots {record['absent']} are shown as absent, though all were live"
            )
    return violations

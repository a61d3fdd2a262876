"""fedavg with compression: random schedules of all its machines, with the real ops."""

from __future__ import annotations

from typing import Any, Final

import pytest

from support.coded_schedules import REAL_OPS, CodedSchedule, job
from support.few import tiered_cases
from support.schedules import FaultRates

SPARSE: Final = {"up": {"ternary": 0.2}}
QUORUM: Final = {"quorum": 0.5, "grace_s": 0.1}
JOBS: Final[list[dict[str, Any]]] = [
    {"compression": SPARSE},
    {"compression": {"up": {"quantize": 2}}, "stragglers": QUORUM},
    {
        "compression": {"up": {"topk": 0.1}, "down": "union"},
        "stragglers": {**QUORUM, "late": "accept", "late_rounds": 2},
    },
    {"compression": SPARSE, "participation": {"count": 2}},
    {"compression": {"up": {"tcs": 0.4}, "down": "union"}, "stragglers": QUORUM, "evaluation": {"where": "federated"}},
    {
        "compression": {"up": {"lowrank": 1}, "down": "none"},
        "method": {"server_optimizer": "momentum"},
        "stragglers": QUORUM,
    },
]


@pytest.mark.thorough
@pytest.mark.parametrize("seed", tiered_cases(range(1200), 2, 6))
def test_no_update_is_lost_or_counted_twice_through_crashes_lost_disks_and_rollbacks(seed: int):
    schedule = CodedSchedule(
        job(rounds=12, **JOBS[seed % len(JOBS)]),
        4,
        REAL_OPS,
        seed,
        FaultRates(crashes=seed // len(JOBS) % 4 * 3 + 2, leaves=seed % 5 == 4),
    )
    assert schedule.run(10_000).why == ""
    assert [record.round for record in schedule.hosts["server"].history] == list(range(1, 13))
    assert max(schedule.imbalances().values(), default=0.0) <= 1e-6
    assert not [name for name in schedule.measured if "bad" in name]
